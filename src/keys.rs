//! Keys: how a node proves its identity, and which other nodes it accepts.
//!
//! A node has a Curve25519 [`KeyPair`]. The public key follows the `#` in its
//! [`Address`](crate::Address), so that a dialer knows which key to expect. An
//! [`AllowList`] defines which keys may connect, under which names and in which [`Role`]. With
//! both, links use CURVE (ZeroMQ RFC 26/CurveZMQ): encrypted and mutually authenticated, with new
//! session keys for every connection.
//!
//! Keys are written in hexadecimal, not in ZeroMQ's Z85, which has characters with a special
//! meaning in shells, addresses and lists.

pub use zmesh_transport::keys::{
    AllowList, Allowed, InvalidAllowList, InvalidKey, KeyFileError, KeyPair, PublicKey, Role,
    read_allow_list, read_key_pair,
};
