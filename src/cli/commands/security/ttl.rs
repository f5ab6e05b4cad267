//! The value of `--ttl` for tokens.

use std::time::Duration;

use crate::cli::period_above_zero;

/// The longest lifetime of a token that expires.
const TTL_MAX: Duration = Duration::from_secs(36_525 * 24 * 60 * 60);

/// A token's lifetime; `None` if it has no end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ttl(pub(crate) Option<Duration>);

pub(super) fn ttl(text: &str) -> Result<Ttl, String> {
    if text.eq_ignore_ascii_case("never") {
        Ok(Ttl(None))
    } else {
        match period_above_zero(text)?.0 {
            ttl if ttl <= TTL_MAX => Ok(Ttl(Some(ttl))),
            _ => Err("must be at most 100 years, or `never`".to_owned()),
        }
    }
}
