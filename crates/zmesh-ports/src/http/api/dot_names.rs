//! Keeps a path from creating something that is named `.` or `..`.
//!
//! Browsers, proxies and most HTTP libraries remove such a segment from a URL, so the links to it would
//! lead elsewhere. What already has such a name stays reachable for the clients that do not.

use hyper::Method;

use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::{Request, decode_text};
use crate::log::{Error, Refusal};

/// Refuses a request that may create a topic, a consumer group, a feed or a periodic job of such a name.
pub(super) async fn check(mesh: &Mesh, request: &Request) -> Result<(), HttpProblem> {
    if !matches!(request.method, Method::POST | Method::PUT) {
        return Ok(());
    }
    let mut segments = request.uri.path().trim_matches('/').split('/').skip(1);
    let segments: [Option<&str>; 4] = std::array::from_fn(|_| segments.next());
    let (topic, created) = match segments {
        [Some("feeds"), name, _, _] => (None, name),
        [Some("queues" | "topics"), topic, Some("groups" | "periodic"), name] => (topic, name),
        [Some("queues" | "topics"), topic, _, _] => (topic, None),
        _ => return Ok(()),
    };
    if let Some(name) = created.and_then(dots).filter(|_| request.method == Method::PUT) {
        return Err(refusal(&name));
    }
    let Some(name) = topic.and_then(dots) else { return Ok(()) };
    match mesh.log.topic(name.clone()).view().await {
        Ok(_) => Ok(()),
        Err(Error::Refused(Refusal::TopicUnknown)) => Err(refusal(&name)),
        Err(error) => Err(HttpProblem::from(error).of_read()),
    }
}

/// The decoded segment, if it is `.` or `..`.
fn dots(segment: &str) -> Option<String> {
    let may_be = segment.starts_with(['.', '%']);
    may_be.then(|| decode_text(segment).ok())?.filter(|name| name == "." || name == "..")
}

fn refusal(name: &str) -> HttpProblem {
    HttpProblem::invalid(format!("the name {name:?} cannot be a segment of a URL"))
        .next("choose another name")
}
