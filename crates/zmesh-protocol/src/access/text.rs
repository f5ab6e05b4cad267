//! The text form of keys, roles and times in a policy.
//!
//! Pure.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serializer};
use zmesh_transport::keys::{PublicKey, Role};

/// The last second of the year 9999, after which RFC 3339 has no notation.
pub(super) const TIME_MAX: Duration = Duration::from_secs(253_402_300_799);

/// Why a part of a policy is malformed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidPolicy(pub(super) String);

pub(super) fn parse_role(text: &str) -> Result<Role, InvalidPolicy> {
    match text {
        "admin" => Ok(Role::Admin),
        "client" => Ok(Role::Client),
        "peer" => Ok(Role::Peer),
        "revoked" => Ok(Role::Revoked),
        _ => Err(InvalidPolicy(format!("role {text:?}: expected peer, admin, client or revoked"))),
    }
}

pub(super) fn role<'de, D: Deserializer<'de>>(from: D) -> Result<Role, D::Error> {
    parse_role(&String::deserialize(from)?).map_err(Error::custom)
}

pub(super) fn key<'de, D: Deserializer<'de>>(from: D) -> Result<PublicKey, D::Error> {
    String::deserialize(from)?.parse().map_err(Error::custom)
}

pub(super) fn some_key<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PublicKey>, D::Error> {
    Option::<String>::deserialize(from)?.map(|key| key.parse().map_err(Error::custom)).transpose()
}

pub(super) fn keys<'de, D: Deserializer<'de>, C: FromIterator<PublicKey>>(
    from: D,
) -> Result<C, D::Error> {
    let keys = Vec::<String>::deserialize(from)?;
    keys.iter().map(|key| key.parse::<PublicKey>().map_err(D::Error::custom)).collect()
}

/// An optional time in RFC 3339, to the millisecond.
pub(super) mod time {
    use super::{Deserialize, Deserializer, Error, Serializer, SystemTime, TIME_MAX, UNIX_EPOCH};

    pub(in crate::access) fn serialize<S: Serializer>(
        time: &Option<SystemTime>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let Some(time) = *time else { return to.serialize_none() };
        let time = time.clamp(UNIX_EPOCH, UNIX_EPOCH + TIME_MAX);
        to.serialize_some(&humantime::format_rfc3339_millis(time).to_string())
    }

    pub(in crate::access) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<SystemTime>, D::Error> {
        let text = Option::<String>::deserialize(from)?;
        text.map(|text| humantime::parse_rfc3339_weak(&text).map_err(Error::custom)).transpose()
    }
}
