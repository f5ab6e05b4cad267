//! The files of the console, which are compiled into the binary. They need no build step.
//!
//! Pure.

use hyper::header::{CONTENT_SECURITY_POLICY, HeaderValue};
use hyper::{Response, StatusCode};

use super::problem::HttpProblem;
use super::response::{self, Body};

/// The path of the document that loads the other files.
pub(super) const INDEX: &str = "/index.html";

/// Forbids loading from other origins, inline code, and parsing strings as HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'";

macro_rules! files {
    ($($path:literal,)*) => { &[$(($path, include_str!(concat!("page", $path))),)*] };
}

/// The path and text of each file.
const FILES: &[(&str, &str)] = files![
    "/actions.js",
    "/api.js",
    "/chart.js",
    "/dom.js",
    "/format.js",
    "/icon.svg",
    "/index.html",
    "/layout.js",
    "/live.js",
    "/page.js",
    "/paging.js",
    "/parts.js",
    "/style.css",
    "/text.js",
    "/value.js",
    "/views/access.js",
    "/views/alerts.js",
    "/views/group.js",
    "/views/groups.js",
    "/views/job.js",
    "/views/jobs.js",
    "/views/key.js",
    "/views/keys.js",
    "/views/locks.js",
    "/views/login.js",
    "/views/members.js",
    "/views/mesh.js",
    "/views/mirrors.js",
    "/views/node.js",
    "/views/overview.js",
    "/views/records.js",
    "/views/services.js",
    "/views/sites.js",
    "/views/topic.js",
    "/views/topics.js",
];

/// Returns the path and text of the file at `path`.
pub(super) fn file(path: &str) -> Option<(&'static str, &'static str)> {
    FILES.iter().find(|(known, _)| *known == path).copied()
}

/// Serves the file at `path`.
pub(super) fn respond(path: &str) -> Result<Response<Body>, HttpProblem> {
    let (_, text) = file(path).ok_or_else(|| HttpProblem::no_such_path(path))?;
    let kind = match path.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("html") => "text/html; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some(_) | None => "text/javascript; charset=utf-8",
    };
    let mut response = response::buffered(StatusCode::OK, kind, text);
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    Ok(response)
}
