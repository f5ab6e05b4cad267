//! Cross-origin resource sharing (CORS) for the origins that the [`PublicSite`] allows.
//!
//! Credentials are never allowed: a page sends its token explicitly, and there are no cookies.
//!
//! Pure.

use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HeaderMap, HeaderValue, ORIGIN, VARY,
};
use hyper::{Method, Response, StatusCode};

use super::response::{self, Body};
use super::site::PublicSite;

/// How long a browser may cache the response to a preflight, in seconds.
const PREFLIGHT_SECONDS: HeaderValue = HeaderValue::from_static("600");
const METHODS: HeaderValue = HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE");

/// Returns the origin of a request, if it is an allowed one.
pub(super) fn allowed_origin(site: &PublicSite, headers: &HeaderMap) -> Option<HeaderValue> {
    headers.get(ORIGIN).filter(|it| it.to_str().is_ok_and(|it| site.allows(it))).cloned()
}

/// Responds to a request from an allowed origin if it is a preflight, which never has a token.
pub(super) fn preflight(method: &Method, headers: &HeaderMap) -> Option<Response<Body>> {
    if method != Method::OPTIONS || !headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD) {
        return None;
    }
    let mut response = response::empty(StatusCode::NO_CONTENT);
    let granted = response.headers_mut();
    granted.insert(ACCESS_CONTROL_ALLOW_METHODS, METHODS);
    granted.insert(ACCESS_CONTROL_MAX_AGE, PREFLIGHT_SECONDS);
    // Message headers have arbitrary names, and a wildcard would not cover `Authorization`.
    for names in headers.get_all(ACCESS_CONTROL_REQUEST_HEADERS) {
        granted.append(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    Some(response)
}

/// Lets the page of an allowed `origin` read a response, including an error.
pub(super) fn share(site: &PublicSite, origin: Option<HeaderValue>, headers: &mut HeaderMap) {
    if site.has_origins() {
        headers.append(VARY, HeaderValue::from_static("origin"));
    }
    if let Some(origin) = origin {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    }
}
