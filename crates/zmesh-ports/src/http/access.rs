//! Access control: bearer tokens, and protection from cross-site requests and DNS rebinding.
//!
//! Any web page can make a browser send requests to this machine. `Origin` and `Sec-Fetch-Site`
//! reveal a cross-site request, and `Host` reveals DNS rebinding. `Host` is only checked when no
//! token is required: a page without the token is rejected whatever its host name.
//!
//! Pure.

use hyper::header::{AUTHORIZATION, HOST, HeaderMap, ORIGIN};
use hyper::{Method, StatusCode, Version};

use super::problem::HttpProblem;
use super::site::PublicSite;
use crate::error::{Effect, ErrorCode};
use crate::port::origins::{host_name, is_safe_host};

/// Rejects a request whose `Host` a proxy could read differently. HTTP/1.0 may omit the header.
pub(super) fn check_host(version: Version, headers: &HeaderMap) -> Result<(), HttpProblem> {
    match headers.get_all(HOST).iter().count() {
        1 => Ok(()),
        0 if version < Version::HTTP_11 => Ok(()),
        count => Err(HttpProblem::invalid(format!("the request has {count} Host headers"))
            .next("send the header Host once")),
    }
}

/// Rejects cross-site requests, except from the origins that `site` allows. `is_open` means that no
/// token is required.
pub(super) fn check_site(
    site: &PublicSite,
    method: &Method,
    headers: &HeaderMap,
    is_open: bool,
) -> Result<(), HttpProblem> {
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let host = header(HOST.as_str());
    let public = site.public.as_ref();
    // A proxy may drop the port.
    let is_public = |host: &str| {
        public.is_some_and(|it| host_name(it.authority()).eq_ignore_ascii_case(host_name(host)))
    };
    if let Some(host) = host.filter(|host| is_open && !is_safe_host(host) && !is_public(host)) {
        let message = format!("host name {host:?} is not allowed: possible DNS rebinding");
        return Err(refused(message).next(
            "use localhost or an IP address; behind a proxy, set ports.http_public_url \
             (--http-public-url)",
        ));
    }
    if let Some(origin) = header(ORIGIN.as_str()) {
        if site.allows(origin) {
            return Ok(());
        }
        // A proxy may rewrite `Host`. Only the browser itself sets `Sec-Fetch-Site`.
        let is_own = origin.split_once("://").map(|(_, authority)| authority) == host
            || public.is_some_and(|it| it.as_str() == origin)
            || header("sec-fetch-site") == Some("same-origin");
        if !is_own {
            let message = format!("cross-origin requests from {origin} are not allowed");
            return Err(refused(message).next(
                "add the origin to ports.http_origins (--http-origin); behind a proxy, set \
                 ports.http_public_url (--http-public-url)",
            ));
        }
    }
    // Following a link is allowed: the linking page cannot read the response.
    let is_link = *method == Method::GET
        && header("sec-fetch-mode") == Some("navigate")
        && header("sec-fetch-dest") == Some("document");
    match header("sec-fetch-site") {
        None | Some("none" | "same-origin") => Ok(()),
        Some(_) if is_link => Ok(()),
        Some(_) => Err(refused("cross-site requests are not allowed".to_owned())),
    }
}

/// Returns the request's bearer token.
pub(super) fn token(headers: &HeaderMap) -> Option<&[u8]> {
    let value = headers.get(AUTHORIZATION)?.as_bytes();
    let (scheme, token) = value.split_at_checked(7)?;
    scheme.eq_ignore_ascii_case(b"bearer ").then(|| token.trim_ascii())
}

/// Returns the error for a missing or invalid token.
pub(super) fn unauthorized(was_presented: bool) -> HttpProblem {
    let message = if was_presented { "the token is not valid" } else { "a token is required" };
    refused(message.to_owned()).status(StatusCode::UNAUTHORIZED).next(
        "send the header `Authorization: Bearer TOKEN`, with the token of an identity or one from \
         gateway.token_file",
    )
}

fn refused(message: String) -> HttpProblem {
    HttpProblem::new(ErrorCode::Refused, Effect::None, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(method: Method, headers: &[(&'static str, &str)], is_open: bool) -> bool {
        let headers = headers.iter().map(|(name, value)| {
            (hyper::header::HeaderName::from_static(name), value.parse().unwrap())
        });
        let origins = ["https://app.example".to_owned()];
        let site =
            PublicSite::new(Some("https://ops.example:8443/zmesh"), &origins, !is_open).unwrap();
        check_site(&site, &method, &headers.collect(), is_open).is_ok()
    }

    #[test]
    fn public_and_allowed_origins_pass_whatever_a_proxy_does_to_the_host() {
        for host in ["127.0.0.1:7780", "ops.example", "OPS.example:8443"] {
            for (origin, fetch_site, allowed) in [
                ("https://ops.example:8443", "none", true),
                ("https://alias.example", "same-origin", true),
                ("https://app.example", "cross-site", true),
                ("http://app.example", "cross-site", false),
                ("https://ops.example:9443", "same-site", false),
            ] {
                let headers = [("host", host), ("origin", origin), ("sec-fetch-site", fetch_site)];
                assert_eq!(check(Method::PUT, &headers, true), allowed, "{headers:?}");
            }
        }
    }

    #[test]
    fn cross_site_requests_are_rejected() {
        let here = ("host", "localhost:7780");
        for (method, headers, allowed) in [
            (Method::GET, vec![here], true),
            (Method::GET, vec![], true),
            (Method::PUT, vec![here, ("origin", "http://localhost:7780")], true),
            (Method::PUT, vec![here, ("origin", "http://localhost:8080")], false),
            (Method::PUT, vec![here, ("origin", "https://site.example")], false),
            (Method::GET, vec![here, ("origin", "null")], false),
            (Method::GET, vec![here, ("sec-fetch-site", "same-site")], false),
            (Method::GET, vec![here, ("sec-fetch-site", "same-origin")], true),
        ] {
            assert_eq!(check(method.clone(), &headers, true), allowed, "{method} {headers:?}");
            assert_eq!(check(method.clone(), &headers, false), allowed, "{method} {headers:?}");
        }
        let link = [
            here,
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-mode", "navigate"),
            ("sec-fetch-dest", "document"),
        ];
        assert!(check(Method::GET, &link, true));
        assert!(!check(Method::POST, &link, true));
    }

    /// A page from `site.example` can rebind its host name to 127.0.0.1 after it has loaded.
    #[test]
    fn rebindable_host_names_require_a_token() {
        for (host, allowed) in [
            ("127.0.0.1:7780", true),
            ("[::1]:7780", true),
            ("::1", true),
            ("LOCALHOST", true),
            ("a.localhost:80", true),
            ("site.example:7780", false),
            ("localhost.site.example", false),
            ("127.0.0.1.site.example:7780", false),
        ] {
            assert_eq!(check(Method::GET, &[("host", host)], true), allowed, "{host}");
            assert!(check(Method::GET, &[("host", host)], false), "{host}");
        }
    }

    #[test]
    fn token_is_parsed_from_the_header() {
        let parse = |value: &str| {
            let headers: HeaderMap =
                [(AUTHORIZATION, value.parse().unwrap())].into_iter().collect();
            token(&headers).map(<[u8]>::to_vec)
        };
        assert_eq!(parse("Bearer abc"), Some(b"abc".to_vec()));
        assert_eq!(parse("bearer  abc"), Some(b"abc".to_vec()));
        assert_eq!((parse("Basic abc"), parse("Bear")), (None, None));
    }
}
