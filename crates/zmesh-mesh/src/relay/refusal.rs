//! The text of an error that may have arisen at a relay.
//!
//! Pure.

use zmesh_base::NodeId;

/// Encodes an error message that a relay returns, prefixed with the node that refused.
pub(super) fn refusal(by: &NodeId, message: &str) -> String {
    format!("{by}\n{message}")
}

/// Splits a relayed error into the refusing node and the message. If the text has no node prefix,
/// the refusing node is `responder`.
pub(crate) fn refused_by(responder: &NodeId, text: &str) -> (NodeId, String) {
    let named = text.split_once('\n').and_then(|(by, rest)| Some((NodeId::new(by).ok()?, rest)));
    let (by, message) = named.unwrap_or_else(|| (responder.clone(), text));
    (by, message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_refusing_node() {
        let hub: NodeId = "hub".parse().unwrap();
        let bob: NodeId = "bob".parse().unwrap();
        assert_eq!(refused_by(&hub, &refusal(&bob, "no\nway")), (bob, "no\nway".to_owned()));
        assert_eq!(refused_by(&hub, "no prefix"), (hub, "no prefix".to_owned()));
    }
}
