//! Metrics of the access policy and of certificates.

use zmesh_base::SmallMap;
use zmesh_node::Node;
use zmesh_node::access::StaleToken;
use zmesh_node::status::{CertificateStatus, PolicyStatus};

use super::text::MetricsText;

/// Writes the policy that the node applies, how often it has denied something, and what expires.
pub(super) fn access(node: &Node, text: &mut MetricsText) {
    let policy = PolicyStatus::of(node);
    let help = "Revision of the access policy that the node applies; 0 without one.";
    text.gauge("zmesh_policy_revision", help).value(policy.revision);
    let help = "Whether the node limits clients to what the access policy allows.";
    text.gauge("zmesh_policy_enforced", help).value(policy.enforced);
    let help = "Operations that the node has denied by the access policy or a quota.";
    text.counter("zmesh_access_denied_total", help).value(policy.denied);
    let mut soonest = SmallMap::new();
    for credential in node.access().expiring() {
        soonest.entry((credential.identity, credential.kind)).or_insert(credential.seconds);
    }
    let help =
        "Time until an identity's next credential of a kind expires, if that is within a week.";
    let mut expiry = text.gauge("zmesh_credential_expiry_seconds", help);
    for ((identity, kind), seconds) in &soonest {
        expiry.with(&[("identity", identity.as_str()), ("kind", kind)], *seconds);
    }
}

/// Writes the worst stale token of each identity. They are sorted, the worst first.
pub(super) fn stale_tokens(all: &[StaleToken], text: &mut MetricsText) {
    let fewest = SmallMap::from_iter(all.iter().rev().map(|it| (&it.identity, it.addresses)));
    let help = "Members whose address a join token of an identity has, if none or one of several.";
    let mut addresses = text.gauge("zmesh_token_addresses", help);
    for (identity, count) in fewest {
        addresses.with(&[("identity", identity.as_str())], count as u64);
    }
}

pub(super) fn certificates(all: &[CertificateStatus], text: &mut MetricsText) {
    let help = "Time until the TLS certificate of a port expires; 0 if it has.";
    let mut expiry = text.gauge("zmesh_certificate_expiry_seconds", help);
    for CertificateStatus { port, seconds, .. } in all {
        expiry.with(&[("port", port.as_str())], u64::try_from(*seconds).unwrap_or(0));
    }
}
