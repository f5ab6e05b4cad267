//! Identities and permissions: one policy for the mesh and every port.
//!
//! The store keeps the policy, and every node with keys or ports follows it. Administrators edit it
//! through [`Access`].

pub use zmesh_node::access::{
    Access, Account, ByteQuota, Cause, Change, Definition, Denied, Error, ExpiringCredential,
    Identity, InvalidPolicy, JoinToken, Policy, Quota, Redemption, Rejected, Rights, Rule, Scope,
    Token, TokenHash, Verb, Who,
};
