//! Which nodes want which subjects. Calls and publications both keep such lists, and share these parts.

pub mod index;
pub mod journal;
