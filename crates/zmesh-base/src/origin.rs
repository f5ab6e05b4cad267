//! Web origins and public URLs in settings, in the form in which browsers send them.
//!
//! Pure.

use std::str::FromStr;

/// The first path segments of the gateway's own routes, which would make a prefix ambiguous.
const RESERVED: [&str; 4] = ["livez", "metrics", "readyz", "v1"];

/// A scheme, a host and a port: in lower case, and without the scheme's default port.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct WebOrigin(String);

/// The URL at which clients reach a gateway.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PublicUrl {
    /// The part before the path.
    pub origin: WebOrigin,
    /// The path without a trailing slash. It may be empty.
    pub path: String,
}

impl WebOrigin {
    /// Returns the value of a browser's `WebOrigin` header.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the host, with the port if it has one.
    pub fn authority(&self) -> &str {
        self.0.split_once("://").map_or("", |(_, authority)| authority)
    }
}

impl FromStr for WebOrigin {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("{text:?} is not an origin (example: https://app.example:8443)");
        let lower = text.trim().trim_end_matches('/').to_ascii_lowercase();
        let (scheme, authority) = lower.split_once("://").ok_or_else(invalid)?;
        // The web view of an app has a scheme of its own, such as `capacitor`.
        let default_port = match scheme {
            "http" => ":80",
            "https" => ":443",
            "" | "ws" | "wss" => return Err(invalid()),
            _ if scheme.bytes().all(|it| it.is_ascii_alphanumeric() || b"+-.".contains(&it)) => "",
            _ => return Err(invalid()),
        };
        let authority = authority.strip_suffix(default_port).unwrap_or(authority);
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
        if !authority.is_empty() && authority.bytes().all(is_valid) {
            Ok(Self(format!("{scheme}://{authority}")))
        } else {
            Err(invalid())
        }
    }
}

impl FromStr for PublicUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("{text:?} is not a URL (example: https://ops.example/zmesh/)");
        let url = text.trim().trim_end_matches('/');
        let start = url.match_indices('/').nth(2).map_or(url.len(), |(at, _)| at);
        let (origin, path) = url.split_at(start);
        let origin = origin.parse::<WebOrigin>().ok();
        let is_http = |it: &WebOrigin| it.0.starts_with("http:") || it.0.starts_with("https:");
        let origin = origin.filter(is_http).ok_or_else(invalid)?;
        if !path.is_empty() && !is_path_prefix(path) {
            return Err(format!(
                "the path {path:?} must consist of letters, digits and - . _ ~, and must not \
                 start with {}",
                RESERVED.map(|name| format!("/{name}")).join(", ")
            ));
        }
        Ok(Self { origin, path: path.to_owned() })
    }
}

/// Returns whether a gateway can be served below this path, which has no trailing slash.
pub fn is_path_prefix(path: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    let is_segment = |it: &str| !matches!(it, "" | "." | "..") && it.bytes().all(is_plain);
    path.strip_prefix('/').is_some_and(|rest| {
        rest.split('/').all(is_segment) && !rest.split('/').take(1).any(|it| RESERVED.contains(&it))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_normalized_as_browsers_do() {
        for (text, origin, path) in [
            ("HTTPS://Ops.Example:443/a/B/", "https://ops.example", "/a/B"),
            ("http://[::1]:8080", "http://[::1]:8080", ""),
            ("http://localhost:443/", "http://localhost:443", ""),
        ] {
            let url: PublicUrl = text.parse().unwrap();
            assert_eq!((url.origin.as_str(), url.path.as_str()), (origin, path));
        }
        for text in ["ops.example", "/zmesh", "ftp://a", "http://a/v1", "http://a/b?c", "http://*"]
        {
            text.parse::<PublicUrl>().unwrap_err();
        }
        "https://a/path".parse::<WebOrigin>().unwrap_err();
        "capacitor://localhost".parse::<WebOrigin>().unwrap();
    }
}
