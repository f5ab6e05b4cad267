//! Writes whole collections for restores and mirrors, so that no reader sees a part of one.
//!
//! Elements are first staged under an id that no key has. A staged collection has a header under a
//! reserved name, so it expires like any key if its client disappears. Publishing moves the id to the
//! real key in one change.
//!
//! Pure. Each function returns false, and may leave partial changes, if its collection is missing.

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::keyspace::{Keyspace, Object};
use crate::kv::command::edit::{CollectionShape, Element};
use crate::kv::command::{KeyRange, Kind, RESERVED};
use crate::rows::layout::{Header, element_row};

/// How long a staged collection outlives its last change, in milliseconds.
const STAGED_TTL: u64 = 5 * 60 * 1_000;

impl Keyspace<'_> {
    pub(crate) fn stage(&mut self, id: u64, is_first: bool, elements: &[(Bytes, Bytes)]) -> bool {
        let key = staged_name(id);
        // The id of a new collection must not be in use, unless this step is a repetition.
        let is_unused =
            |it: &Self| it.first_rows(&KeyRange::prefix(element_row(id, &[])), 1).is_empty();
        if self.header(&key).is_none() && !(is_first && is_unused(self)) {
            return false;
        }
        for (part, value) in elements {
            self.draft.put(&element_row(id, part), value);
        }
        let header = Header { id, expiry: Some(self.now + STAGED_TTL), ..Header::default() };
        self.save(&Object::new(key, header));
        true
    }

    pub(crate) fn unstage(&mut self, id: u64) -> bool {
        self.header(&staged_name(id)).inspect(|staged| self.remove(staged));
        true
    }

    pub(crate) fn publish(&mut self, key: &Bytes, shape: CollectionShape, id: u64) -> bool {
        let Some(staged) = self.header(&staged_name(id)) else { return false };
        self.remove_header(&staged);
        self.delete(key);
        self.save_as(Object::new(key.clone(), Header { id, ..Header::default() }), shape, true);
        true
    }

    pub(crate) fn patch(
        &mut self,
        key: &Bytes,
        shape: CollectionShape,
        elements: &[Element],
        trims: &[(Bytes, Bytes)],
    ) -> bool {
        let Some(mut object) = self.header(key).filter(|it| it.kind == shape.kind) else {
            return false;
        };
        let was_packed = object.is_packed;
        self.unpack(&mut object);
        for (part, value) in elements {
            match value {
                Some(value) => self.draft.put(&object.element(&[part]), value),
                None => self.draft.remove_stored(&object.element(&[part])),
            }
        }
        trims.iter().for_each(|(start, end)| self.draft.trim(object.id, start, end));
        self.save_as(object, shape, was_packed && trims.is_empty());
        true
    }

    fn save_as(
        &mut self,
        mut object: Object,
        CollectionShape { kind, length, head }: CollectionShape,
        may_pack: bool,
    ) {
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        object.header = Header { kind, length, head, gaps: 0, ..object.header };
        if kind == Kind::List && self.draft.supports(Feature::ListGaps) {
            let rows = KeyRange::prefix(object.element(&[b"l"]));
            let count = Some(self.draft.count(&rows, false, length)).filter(|count| *count > 0);
            object.length = count.unwrap_or(length);
            object.gaps = length - object.length;
        }
        if may_pack && object.gaps == 0 {
            self.try_pack(&mut object);
        }
        if object.is_needed() { self.save(&object) } else { self.remove(&object) }
    }
}

fn staged_name(id: u64) -> Bytes {
    [RESERVED, b"s", &id.to_be_bytes()].concat().into()
}
