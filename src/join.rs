//! Join tokens: one string with which a node joins a secure cluster.
//!
//! `zmesh init` and `zmesh token create` print a token, as does [`issue`]. A program passes it to
//! [`Builder::join_token`](crate::Builder::join_token), or has it in `ZMESH_JOIN_TOKEN`. The
//! token names the members and their keys, so the newcomer talks only to them. The members check the
//! token in the handshake, and add the newcomer's own key to the [access policy](crate::access).

pub use zmesh_node::join::{InvalidToken, Rotated, Rotation, Terms, Token, issue, rotate};
