//! The web pages that may use a port. Any page can make a browser connect to this machine.
//!
//! Pure.

use std::net::IpAddr;

use zmesh_base::origin::WebOrigin;

/// The origins that a setting allows.
#[derive(Debug, Default)]
pub(crate) struct AllowedOrigins {
    origins: Vec<WebOrigin>,
    allows_any: bool,
}

impl AllowedOrigins {
    /// Parses the setting. Any origin may only be allowed if clients need a token, because every
    /// web page could otherwise read and write.
    pub(crate) fn new(origins: &[String], needs_token: bool) -> Result<Self, String> {
        let allows_any = origins.iter().any(|it| it == "*");
        if allows_any && !needs_token {
            return Err("any origin (*) can only be allowed if clients need a token".to_owned());
        }
        let origins = origins.iter().filter(|it| *it != "*").map(|it| it.parse());
        Ok(Self { origins: origins.collect::<Result<_, _>>()?, allows_any })
    }

    pub(crate) fn contains(&self, origin: &str) -> bool {
        self.allows_any || self.origins.iter().any(|it| it.as_str() == origin)
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.allows_any && self.origins.is_empty()
    }
}

/// Returns whether `host` is immune to DNS rebinding: an IP address or a `localhost` name.
pub(crate) fn is_safe_host(host: &str) -> bool {
    let name = host_name(host).to_ascii_lowercase();
    let address = name.trim_start_matches('[').trim_end_matches(']');
    address.parse::<IpAddr>().is_ok() || name == "localhost" || name.ends_with(".localhost")
}

/// Returns `host` without its port and a trailing dot.
pub(crate) fn host_name(host: &str) -> &str {
    let name = match host.rsplit_once(':') {
        // An IPv6 address without brackets also contains colons.
        Some((name, port))
            if port.bytes().all(|byte| byte.is_ascii_digit())
                && host.parse::<IpAddr>().is_err() =>
        {
            name
        }
        Some(_) | None => host,
    };
    name.trim_end_matches('.')
}
