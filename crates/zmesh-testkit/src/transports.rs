//! The transport of a test's nodes, so that one suite runs over each.

use zmesh::transport::Kind;
use zmesh::{Builder, Node};

/// The transport that `ZMESH_TEST_TRANSPORT` names: `native`, which is the default, or `libzmq`.
pub fn transport() -> &'static str {
    match std::env::var("ZMESH_TEST_TRANSPORT").as_deref() {
        Ok("libzmq") => "libzmq",
        Ok("native") | Err(_) => "native",
        Ok(other) => panic!("ZMESH_TEST_TRANSPORT names an unknown transport: {other}"),
    }
}

/// The settings of a node in this process that uses that transport.
pub fn node(name: &str) -> Builder {
    let kind = if transport() == "libzmq" { Kind::Libzmq } else { Kind::Native };
    Node::builder(name).transport_kind(kind)
}
