//! Who may ask: whoever shows a token, if one is needed, and no page of another site in any case.
//!
//! A browser sends requests to this machine for any page that it shows. Such a page gives itself away by its
//! `Origin` or `Sec-Fetch-Site`; and one whose name was made to lead here, by the name in `Host`. Names are only
//! looked at where no token is needed: a page that has none gets nowhere, whatever its name.
//!
//! Pure.

use std::net::IpAddr;

use hyper::header::{AUTHORIZATION, HOST, HeaderMap, ORIGIN};
use hyper::{Method, StatusCode};

use super::problem::Problem;
use crate::error::{Effect, ErrorCode};

/// Refuses what a page of another site asks for. `is_open` says that no token is needed.
pub(super) fn check_site(
    method: &Method,
    headers: &HeaderMap,
    is_open: bool,
) -> Result<(), Problem> {
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let host = header(HOST.as_str());
    if let Some(host) = host.filter(|host| is_open && !is_of_this_machine(host)) {
        let message = format!("the name {host:?} may have been made to lead here");
        return Err(refused(message).next("use localhost, or an address such as 127.0.0.1"));
    }
    if let Some(origin) = header(ORIGIN.as_str())
        && origin.split_once("://").map(|(_, route)| route) != host
    {
        let message = format!("pages of {origin} may not use this");
        return Err(refused(message).next("open the page that this address has itself"));
    }
    // A link may lead here: the page with the link does not see what comes.
    let is_link = *method == Method::GET
        && header("sec-fetch-mode") == Some("navigate")
        && header("sec-fetch-dest") == Some("document");
    match header("sec-fetch-site") {
        None | Some("none" | "same-origin") => Ok(()),
        Some(_) if is_link => Ok(()),
        Some(_) => Err(refused("pages of other sites may not use this".to_owned())),
    }
}

/// The token that a client shows.
pub(super) fn token(headers: &HeaderMap) -> Option<&[u8]> {
    let value = headers.get(AUTHORIZATION)?.as_bytes();
    let (scheme, token) = value.split_at_checked(7)?;
    scheme.eq_ignore_ascii_case(b"bearer ").then(|| token.trim_ascii())
}

/// A client without a token that is good.
pub(super) fn no_token(was_shown: bool) -> Problem {
    let message = match was_shown {
        true => "the token is not one of those that are let in",
        false => "a token is needed",
    };
    refused(message.to_owned())
        .status(StatusCode::UNAUTHORIZED)
        .next("send the header `Authorization: Bearer TOKEN`, with one of gateway.token_file")
}

fn refused(message: String) -> Problem {
    Problem::new(ErrorCode::Refused, Effect::None, message)
}

/// Whether a name leads here without anybody's help: an address, or a name that is always this machine's.
fn is_of_this_machine(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        // An address of IPv6 without brackets has colons of its own.
        Some((name, port))
            if port.bytes().all(|byte| byte.is_ascii_digit())
                && host.parse::<IpAddr>().is_err() =>
        {
            name
        }
        Some(_) | None => host,
    };
    let address = name.trim_start_matches('[').trim_end_matches(']');
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    address.parse::<IpAddr>().is_ok() || name == "localhost" || name.ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(method: Method, headers: &[(&'static str, &str)], is_open: bool) -> bool {
        let headers = headers.iter().map(|(name, value)| {
            (hyper::header::HeaderName::from_static(name), value.parse().unwrap())
        });
        check_site(&method, &headers.collect(), is_open).is_ok()
    }

    #[test]
    fn other_sites_are_kept_out() {
        let here = ("host", "localhost:7780");
        for (method, headers, fine) in [
            (Method::GET, vec![here], true),
            (Method::GET, vec![], true),
            (Method::PUT, vec![here, ("origin", "http://localhost:7780")], true),
            (Method::PUT, vec![here, ("origin", "http://localhost:8080")], false),
            (Method::PUT, vec![here, ("origin", "https://site.example")], false),
            (Method::GET, vec![here, ("origin", "null")], false),
            (Method::GET, vec![here, ("sec-fetch-site", "same-site")], false),
            (Method::GET, vec![here, ("sec-fetch-site", "same-origin")], true),
        ] {
            assert_eq!(check(method.clone(), &headers, true), fine, "{method} {headers:?}");
            assert_eq!(check(method.clone(), &headers, false), fine, "{method} {headers:?}");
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

    /// A page of `site.example` may have its name lead to 127.0.0.1 after it was loaded.
    #[test]
    fn names_that_lead_here_need_a_token() {
        for (host, fine) in [
            ("127.0.0.1:7780", true),
            ("[::1]:7780", true),
            ("::1", true),
            ("LOCALHOST", true),
            ("a.localhost:80", true),
            ("site.example:7780", false),
            ("localhost.site.example", false),
            ("127.0.0.1.site.example:7780", false),
        ] {
            assert_eq!(check(Method::GET, &[("host", host)], true), fine, "{host}");
            assert!(check(Method::GET, &[("host", host)], false), "{host}");
        }
    }

    #[test]
    fn tokens_are_taken_from_the_header() {
        let shown = |value: &str| {
            let headers: HeaderMap =
                [(AUTHORIZATION, value.parse().unwrap())].into_iter().collect();
            token(&headers).map(<[u8]>::to_vec)
        };
        assert_eq!(shown("Bearer abc"), Some(b"abc".to_vec()));
        assert_eq!(shown("bearer  abc"), Some(b"abc".to_vec()));
        assert_eq!((shown("Basic abc"), shown("Bear")), (None, None));
    }
}
