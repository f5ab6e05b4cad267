//! Web origins and public URLs in settings, in the form in which browsers send them.
//!
//! Pure.

use std::str::FromStr;

use url::{Position, Url};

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
    /// Returns the value of a browser's `Origin` header.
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
        match split(text) {
            Some((origin, path)) if path.is_empty() => Ok(origin),
            Some(_) | None => {
                Err(format!("{text:?} is not an origin (example: https://app.example:8443)"))
            }
        }
    }
}

impl FromStr for PublicUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_http = |origin: &str| origin.starts_with("http:") || origin.starts_with("https:");
        let Some((origin, path)) = split(text).filter(|(origin, _)| is_http(origin.as_str()))
        else {
            return Err(format!("{text:?} is not a URL (example: https://ops.example/zmesh/)"));
        };
        if !path.is_empty() && !is_path_prefix(&path) {
            return Err(format!(
                "the path {path:?} must consist of letters, digits and - . _ ~, and must not \
                 start with {}",
                RESERVED.map(|name| format!("/{name}")).join(", ")
            ));
        }
        Ok(Self { origin, path })
    }
}

/// Splits the URL of a page into its origin and the rest, without a trailing slash.
fn split(text: &str) -> Option<(WebOrigin, String)> {
    let url = Url::parse(text).ok()?;
    let has_user = !url[Position::BeforeUsername..Position::BeforeHost].is_empty();
    // No browser sends any of these, so the setting would silently allow nothing.
    if has_user || url.host_str()?.contains('*') || matches!(url.scheme(), "ws" | "wss") {
        return None;
    }
    // `Url::origin` is opaque for the scheme of an app's web view, such as `capacitor`.
    let origin = WebOrigin(url[..Position::BeforePath].to_ascii_lowercase());
    let rest = url[Position::BeforePath..].trim_end_matches('/');
    Some((origin, rest.to_owned()))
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
        for text in ["https://a/path", "https://a?b", "https://me@a", "wss://a", "localhost:3000"] {
            text.parse::<WebOrigin>().unwrap_err();
        }
        "capacitor://localhost".parse::<WebOrigin>().unwrap();
    }
}
