//! Where browsers reach the gateway, and which other sites may use it.
//!
//! Behind a proxy, the address in the browser is not the one that the gateway listens on. The
//! public URL supplies its origin and its path. A proxy may strip that path or pass it on.
//!
//! Pure.

use std::sync::Arc;

use hyper::Uri;
use hyper::header::HeaderMap;
use zmesh_base::origin::{PublicUrl, WebOrigin, is_path_prefix};

use crate::port::origins::AllowedOrigins;

/// The header in which a proxy names the path that it has stripped.
const FORWARDED_PREFIX: &str = "x-forwarded-prefix";

/// The gateway's public address, and the origins of the pages that may call it.
#[derive(Debug, Default)]
pub(super) struct PublicSite {
    pub(super) public: Option<WebOrigin>,
    /// The path of the public URL, without a trailing slash.
    prefix: Option<Arc<str>>,
    origins: AllowedOrigins,
    /// Whether the monitoring routes of NATS need no token.
    pub(super) has_open_monitoring: bool,
}

impl PublicSite {
    /// Parses the settings.
    pub(super) fn new(
        public_url: Option<&str>,
        origins: &[String],
        needs_token: bool,
    ) -> Result<Self, String> {
        let url = public_url.map(str::parse::<PublicUrl>).transpose()?;
        let prefix = url.as_ref().map(|url| url.path.as_str()).filter(|it| !it.is_empty());
        let prefix = prefix.map(Arc::from);
        let origins = AllowedOrigins::new(origins, needs_token)?;
        Ok(Self { public: url.map(|url| url.origin), prefix, origins, has_open_monitoring: false })
    }

    /// Returns whether the pages of another origin may call the gateway.
    pub(super) fn allows(&self, origin: &str) -> bool {
        self.origins.contains(origin)
    }

    /// Returns whether responses depend on the request's origin.
    pub(super) fn has_origins(&self) -> bool {
        !self.origins.is_empty()
    }

    /// Returns the path that the links for a client start with, if any. The client's own header
    /// changes only its own links, and cannot lead to another host.
    pub(super) fn prefix(&self, headers: &HeaderMap) -> Option<Arc<str>> {
        let forwarded = headers.get(FORWARDED_PREFIX).and_then(|it| it.to_str().ok());
        let forwarded = forwarded.map(|it| it.trim_end_matches('/'));
        forwarded.filter(|it| is_path_prefix(it)).map(Arc::from).or_else(|| self.prefix.clone())
    }
}

/// Where a request's URI leads, once the prefix of the gateway is removed.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum UriTarget {
    /// To a route.
    Below(Uri),
    /// To the prefix without its slash, from where the console's relative links would be wrong.
    Prefix,
}

impl UriTarget {
    pub(super) fn of(uri: &Uri, prefix: &str) -> Option<Self> {
        if uri.path() == prefix {
            return Some(Self::Prefix);
        }
        let rest = uri.path_and_query()?.as_str().strip_prefix(prefix)?;
        rest.starts_with('/').then(|| rest.parse().ok().map(Self::Below))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_prefix_is_removed() {
        let target = |uri: &str| UriTarget::of(&uri.parse().unwrap(), "/a/b");
        assert_eq!(target("/a/b/v1/keys?x"), Some(UriTarget::Below("/v1/keys?x".parse().unwrap())));
        assert_eq!(target("/a/b?x"), Some(UriTarget::Prefix));
        assert_eq!((target("/a/bc"), target("/v1/keys/a/b/c")), (None, None));
    }

    #[test]
    fn forwarded_prefix_cannot_lead_to_another_host() {
        let site = PublicSite::new(Some("https://ops.example/own/"), &[], true).unwrap();
        for (given, prefix) in [
            ("/zmesh/", "/zmesh"),
            ("//other.example", "/own"),
            ("/\\other.example", "/own"),
            ("https://other.example", "/own"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(FORWARDED_PREFIX, given.parse().unwrap());
            assert_eq!(site.prefix(&headers).as_deref(), Some(prefix), "{given}");
        }
    }

    #[test]
    fn any_origin_requires_tokens() {
        let any = ["*".to_owned()];
        assert!(PublicSite::new(None, &any, true).unwrap().allows("https://site.example"));
        PublicSite::new(None, &any, false).unwrap_err();
    }
}
