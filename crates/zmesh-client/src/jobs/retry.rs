//! How often, and after which delays, a failed job runs again by default.

use std::time::Duration;

use zmesh_base::limit::JOB_ATTEMPTS;
use zmesh_commands::log::consumers::{Backoff, GroupOptions, GroupPolicy};

/// The delay after the first attempt. It doubles with each further one.
const BACKOFF_FIRST: Duration = Duration::from_secs(1);
/// All jobs run within three minutes after an outage.
const BACKOFF_MAX: Duration = Duration::from_secs(180);
/// Jobs that have failed together, as in a crash of their process, soon run at different times.
const JITTER: f64 = 1.0;

pub(super) fn options() -> GroupOptions {
    GroupOptions { tries_max: JOB_ATTEMPTS, ..GroupOptions::default() }
}

pub(super) fn policy() -> GroupPolicy {
    GroupPolicy::default().backoff(Backoff::new(BACKOFF_FIRST).maximum(BACKOFF_MAX).jitter(JITTER))
}
