//! Chooses the proxy of a request from the usual variables, as curl and Go do.
//!
//! `ureq` would use one proxy for every scheme and for loopback, and knows no ranges in `NO_PROXY`.
//!
//! Pure: the variables are passed in.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ureq::http::Uri;
use ureq::{Proxy, ProxyProtocol};

/// The proxies of the environment.
#[derive(Clone, Debug, Default)]
pub struct Proxies {
    http: Option<Proxy>,
    https: Option<Proxy>,
    /// The entries of `NO_PROXY`, in lower case.
    exceptions: Vec<String>,
}

impl Proxies {
    /// Reads the variables, in upper or lower case.
    pub fn new(variables: &BTreeMap<String, String>) -> Self {
        let given = |name: &str| variables.get(name).filter(|value| !value.is_empty());
        let get = |name: &str| given(&name.to_lowercase()).or_else(|| given(name));
        let proxy = |name: &str| {
            let (name, url) =
                [name, "ALL_PROXY"].into_iter().find_map(|it| Some((it, get(it)?)))?;
            let is_supported =
                |it: &Proxy| matches!(it.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
            let proxy = Proxy::new(url).ok().filter(is_supported);
            if proxy.is_none() {
                tracing::warn!("{name} is not the URL of an HTTP proxy, and is ignored");
            }
            proxy
        };
        let exceptions = get("NO_PROXY").map(|it| it.to_lowercase()).unwrap_or_default();
        let exceptions = exceptions.split([',', ' ']).filter(|it| !it.is_empty());
        Self {
            http: proxy("HTTP_PROXY"),
            https: proxy("HTTPS_PROXY"),
            exceptions: exceptions.map(str::to_owned).collect(),
        }
    }

    /// The proxy for a request, or `None` for a direct connection.
    pub fn of(&self, uri: &Uri) -> Option<&Proxy> {
        let authority = uri.authority()?.as_str().to_lowercase();
        let host = uri.host()?.trim_matches(['[', ']']).to_lowercase();
        let is_exception = |entry: &String| *entry == authority || covers(entry, &host);
        if is_local(&host) || self.exceptions.iter().any(is_exception) {
            return None;
        }
        if uri.scheme_str() == Some("https") { self.https.as_ref() } else { self.http.as_ref() }
    }
}

/// Whether the host would mean another machine to a proxy. The credentials of a role come from a
/// link-local address.
fn is_local(host: &str) -> bool {
    match host.parse::<IpAddr>().map(|it| it.to_canonical()) {
        Ok(IpAddr::V4(address)) => address.is_loopback() || address.is_link_local(),
        Ok(IpAddr::V6(address)) => address.is_loopback(),
        Err(_) => covers("localhost", host),
    }
}

/// Whether an entry of `NO_PROXY` is `*`, the host, one of its domains, or a range with its address.
fn covers(entry: &str, host: &str) -> bool {
    if let Some((network, bits)) = entry.split_once('/') {
        return is_in_range(host, network, bits).unwrap_or(false);
    }
    let domain = entry.trim_start_matches(['*', '.']).trim_matches(['[', ']']);
    entry == "*" || host.strip_suffix(domain).is_some_and(|it| it.is_empty() || it.ends_with('.'))
}

/// `None` if the host is a name, or the range is invalid.
fn is_in_range(host: &str, network: &str, bits: &str) -> Option<bool> {
    let common_bits = match (host.parse().ok()?, network.parse().ok()?) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        _ => return None,
    };
    Some(common_bits >= bits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_follows_the_scheme_and_spares_loopback_and_the_exceptions() {
        let variables = [
            ("HTTPS_PROXY", "http://secure.test:1"),
            ("all_proxy", "http://other.test:1"),
            ("NO_PROXY", "inner.test, 192.0.2.0/25 , .corp.test,port.test:9000,2001:db8::/32"),
        ];
        let proxies = Proxies::new(&variables.map(|(name, it)| (name.into(), it.into())).into());
        let proxy = |url: &str| proxies.of(&url.parse().unwrap()).map(Proxy::host);
        for url in ["https://s3.test", "https://winner.test", "https://192.0.2.128"] {
            assert_eq!(proxy(url), Some("secure.test"), "{url}");
        }
        assert_eq!(proxy("http://port.test:9001"), Some("other.test"));
        let local = ["127.0.0.2:1", "LOCALHOST", "[::1]:1"];
        let excepted =
            ["a.inner.test", "192.0.2.7", "corp.test", "port.test:9000", "[2001:db8::1]"];
        for host in local.into_iter().chain(excepted) {
            assert_eq!(proxy(&format!("https://{host}")), None, "{host}");
        }
    }
}
