//! Commands that send and receive messages.

pub(crate) mod call;
pub(crate) mod publish;
mod recipients;
pub(crate) mod request;
pub(crate) mod subscribe;
pub(crate) mod tick;
