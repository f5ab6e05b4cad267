//! Decoded requests of feature level 1, in the notation that the recorded digests were taken of.

#![expect(clippy::wildcard_enum_match_arm, reason = "only `Initial` rows are decoded")]

use std::fmt;

use bytes::Bytes;

use crate::codec::{Feature, Row};
use crate::kv::command::InvalidCommand;
use crate::kv::table::{AtLeast, GetEvents, StoreCommand, StoreQuery};

/// A text that is its own `Debug` form.
pub(super) struct Notation(String);

impl fmt::Debug for Notation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

pub(super) fn command(bytes: &Bytes) -> Result<Notation, InvalidCommand> {
    use StoreCommand as C;
    Ok(Notation(match StoreCommand::read(bytes, |feature| feature == Feature::Initial)? {
        C::SetKey(row) => format!("Set {{ key: {:?}, value: {:?} }}", row.key, row.value),
        C::ClearKey(row) => format!("Clear {{ key: {:?} }}", row.key),
        C::Transact(row) => format!("Transaction({:?})", row.transaction),
        C::GrantLease(row) => format!("Grant {{ ttl: {:?} }}", row.ttl),
        C::KeepLease(row) => format!("Keep {{ lease: {} }}", row.lease),
        C::RevokeLease(row) => format!("Revoke {{ lease: {} }}", row.lease),
        C::ExpireLease(row) => format!("Expire {{ lease: {}, kept: {} }}", row.lease, row.kept),
        C::CompactHistory(row) => format!("Compact {{ revision: {} }}", row.revision),
        C::SetLimits(row) => format!("Limits({:?})", row.limits),
        other => unreachable!("{other:?}"),
    }))
}

pub(super) fn query(bytes: &Bytes) -> Result<Notation, InvalidCommand> {
    use StoreQuery as Q;
    Ok(Notation(match StoreQuery::read(bytes, |feature| feature == Feature::Initial)? {
        Q::GetValue(row) => format!("Get {{ key: {:?} }}", row.key),
        Q::GetEntry(row) => format!("Entry {{ key: {:?}, revision: {} }}", row.key, row.revision),
        Q::ListKeys(row) => format!("List({:?})", row.selection),
        Q::GetHistory(row) => {
            format!("History {{ key: {:?}, after: {}, limit: {} }}", row.key, row.after, row.limit)
        }
        Q::GetEvents(row) => format!("Events({:?})", row.query),
        Q::AtLeast(row) => {
            format!("AtLeast {{ revision: {}, query: {:?} }}", row.revision, inner(&row.query)?)
        }
        Q::ListLeases(row) => format!("Leases {{ after: {}, limit: {} }}", row.after, row.limit),
        Q::GetState(_) => "State".to_owned(),
        other => unreachable!("{other:?}"),
    }))
}

/// The query within an [`AtLeast`]. Another one is refused unread, but events only if they are valid.
fn inner(bytes: &Bytes) -> Result<Notation, InvalidCommand> {
    if AtLeast::matches(bytes) {
        return Err(InvalidCommand::Unknown);
    }
    let notation = query(bytes)?;
    if GetEvents::matches(bytes) { Err(InvalidCommand::Unknown) } else { Ok(notation) }
}
