//! Metrics of the access policy.

use zmesh_node::node::Node;
use zmesh_node::status::PolicyStatus;

use super::text::MetricsText;

/// Writes the policy that the node applies, and how often it has denied something.
pub(super) fn access(node: &Node, text: &mut MetricsText) {
    let policy = PolicyStatus::of(node);
    let help = "Revision of the access policy that the node applies; 0 without one.";
    text.gauge("zmesh_policy_revision", help).value(policy.revision);
    let help = "Whether the node limits clients to what the access policy allows.";
    text.gauge("zmesh_policy_enforced", help).value(policy.enforced);
    let help = "Operations that the node has denied by the access policy or a quota.";
    text.counter("zmesh_access_denied_total", help).value(policy.denied);
}
