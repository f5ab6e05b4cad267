//! Conflict detection: which parts of a document a patch touches, and whether two patches overlap.
//!
//! Array elements are identified only by index, so inserting or removing one touches all later
//! elements. Appending touches none of them, so concurrent appends do not conflict.
//!
//! Pure.

use json_patch::PatchOperation;
use json_patch::jsonptr::index::Index;
use json_patch::jsonptr::{Pointer, PointerBuf};
use serde_json::Value;

/// A part of a document.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum DocumentPlace {
    /// The end of an array, where elements are appended.
    End(PointerBuf),
    /// The elements of an array from this index on.
    From(PointerBuf, usize),
    /// A value and all its descendants.
    Value(PointerBuf),
}

/// The parts of a document that a patch touches.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Places {
    changed: Vec<DocumentPlace>,
    /// The parts that the patch reads or depends on.
    read: Vec<DocumentPlace>,
}

impl DocumentPlace {
    /// Returns the location as a JSON Pointer.
    pub(super) fn path(&self) -> &str {
        match self {
            Self::End(path) | Self::From(path, _) | Self::Value(path) => path.as_str(),
        }
    }

    fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::End(_), Self::End(_)) => false,
            (Self::End(array), Self::Value(value)) | (Self::Value(value), Self::End(array)) => {
                array.starts_with(value)
            }
            (Self::From(array, first), Self::End(other))
            | (Self::End(other), Self::From(array, first)) => is_moved(other, array, *first),
            (Self::From(array, first), Self::From(other, other_first)) => {
                array == other
                    || is_moved(array, other, *other_first)
                    || is_moved(other, array, *first)
            }
            (Self::From(array, first), Self::Value(value))
            | (Self::Value(value), Self::From(array, first)) => {
                array.starts_with(value) || is_moved(value, array, *first)
            }
            (Self::Value(one), Self::Value(other)) => {
                one.starts_with(other) || other.starts_with(one)
            }
        }
    }
}

/// Returns whether `path` passes through an element of `array` at or after the index `first`.
fn is_moved(path: &Pointer, array: &Pointer, first: usize) -> bool {
    let inside = path.starts_with(array).then(|| path.strip_prefix(array)).flatten();
    let element = inside.and_then(Pointer::first).and_then(|element| element.to_index().ok());
    element.is_some_and(|element| match element {
        Index::Next => true,
        Index::Num(element) => element >= first,
    })
}

impl Places {
    /// Returns the places of a patch that replaces the whole document.
    pub(super) fn everything() -> Self {
        Self { changed: vec![DocumentPlace::Value(PointerBuf::root())], read: Vec::new() }
    }

    /// Adds the parts touched by an operation that is about to be applied to `before`.
    pub(super) fn add(&mut self, before: &Value, operation: &PatchOperation) {
        self.depend_on_length(operation.path());
        match operation {
            PatchOperation::Add(add) => self.changed.push(added(before, &add.path)),
            PatchOperation::Copy(copy) => {
                self.depend_on_length(&copy.from);
                self.read.push(DocumentPlace::Value(copy.from.clone()));
                self.changed.push(added(before, &copy.path));
            }
            PatchOperation::Move(it) => {
                self.depend_on_length(&it.from);
                self.changed.push(removed(before, &it.from));
                self.changed.push(added(before, &it.path));
            }
            PatchOperation::Remove(remove) => self.changed.push(removed(before, &remove.path)),
            PatchOperation::Replace(it) => self.changed.push(DocumentPlace::Value(it.path.clone())),
            PatchOperation::Test(test) => self.read.push(DocumentPlace::Value(test.path.clone())),
        }
    }

    /// A patch that appends to an array and then indexes into it depends on the array's length.
    fn depend_on_length(&mut self, path: &Pointer) {
        let ends = self.changed.iter().filter_map(|place| match place {
            DocumentPlace::End(array) if is_moved(path, array, 0) => Some(array),
            DocumentPlace::End(_) | DocumentPlace::From(..) | DocumentPlace::Value(_) => None,
        });
        let is_named = path.last().is_some_and(|last| !last.is_next());
        let relied_on: Vec<_> =
            ends.filter(|_| is_named).cloned().map(DocumentPlace::Value).collect();
        self.read.extend(relied_on);
    }

    /// Returns the first part that this patch touches and `other` has changed.
    pub(super) fn conflict(&self, other: &Self) -> Option<&DocumentPlace> {
        let own = self.changed.iter().chain(&self.read);
        own.into_iter().find(|own| other.changed.iter().any(|changed| own.overlaps(changed)))
    }
}

/// Returns the place affected by adding a value at `path`.
fn added(before: &Value, path: &PointerBuf) -> DocumentPlace {
    match array(before, path) {
        Some((array, items, Some(index))) if index < items => DocumentPlace::From(array, index),
        Some((array, ..)) => DocumentPlace::End(array),
        None => DocumentPlace::Value(path.clone()),
    }
}

/// Returns the place affected by removing the value at `path`.
fn removed(before: &Value, path: &PointerBuf) -> DocumentPlace {
    match array(before, path) {
        Some((array, _, index)) => DocumentPlace::From(array, index.unwrap_or(0)),
        None => DocumentPlace::Value(path.clone()),
    }
}

/// If `path` refers to an array element, returns the array's path, its length and the element's
/// index.
fn array(before: &Value, path: &Pointer) -> Option<(PointerBuf, usize, Option<usize>)> {
    let (parent, last) = path.split_back()?;
    let items = before.pointer(parent.as_str())?.as_array()?.len();
    let index = last.to_index().ok().and_then(|index| index.for_len_incl(items).ok());
    Some((parent.to_buf(), items, index))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn places(patch: Value) -> Places {
        let mut document = json!({ "a": { "b": 1, "7": 2 }, "c": 3, "list": [{ "x": 1 }, 2, 3] });
        let patch: json_patch::Patch = serde_json::from_value(patch).unwrap();
        let mut places = Places::default();
        for operation in &patch.0 {
            places.add(&document, operation);
            json_patch::patch(&mut document, std::slice::from_ref(operation)).unwrap();
        }
        places
    }

    fn conflict_path(own: &Value, other: &Value) -> Option<String> {
        let own = places(own.clone());
        let other = places(other.clone());
        own.conflict(&other).map(|place| place.path().to_owned())
    }

    #[test]
    fn patches_of_different_parts_do_not_conflict() {
        let replace = |path: &str| json!([{ "op": "replace", "path": path, "value": 9 }]);
        let append = json!([{ "op": "add", "path": "/list/-", "value": 9 }]);
        let remove = |path: &str| json!([{ "op": "remove", "path": path }]);
        for (own, other) in [
            (replace("/a/b"), replace("/c")),
            (replace("/a/b"), replace("/a/7")),
            // Object keys are names, even if they look like numbers.
            (remove("/a/7"), replace("/a/b")),
            (replace("/a/b"), json!([{ "op": "add", "path": "/a/0", "value": 9 }])),
            (append.clone(), append.clone()),
            (append.clone(), replace("/list/0/x")),
            (remove("/list/0"), append.clone()),
            (replace("/list/0/x"), remove("/list/1")),
        ] {
            assert_eq!(conflict_path(&own, &other), None, "{own} {other}");
            assert_eq!(conflict_path(&other, &own), None, "{other} {own}");
        }
    }

    #[test]
    fn patches_of_the_same_part_conflict() {
        let replace = |path: &str| json!([{ "op": "replace", "path": path, "value": 9 }]);
        let append = json!([{ "op": "add", "path": "/list/-", "value": 9 }]);
        for (own, other, at) in [
            (replace("/a/b"), replace("/a/b"), "/a/b"),
            (replace("/a/b"), replace("/a"), "/a/b"),
            (replace("/a"), replace("/a/b"), "/a"),
            (replace("/a/b"), replace(""), "/a/b"),
            (append.clone(), replace("/list"), "/list"),
            (replace("/list/2"), json!([{ "op": "remove", "path": "/list/0" }]), "/list/2"),
            (
                replace("/list/2"),
                json!([{ "op": "add", "path": "/list/1", "value": 0 }]),
                "/list/2",
            ),
            (replace("/c"), json!([{ "op": "move", "from": "/c", "path": "/d" }]), "/c"),
            (
                json!([{ "op": "test", "path": "/a", "value": { "b": 1, "7": 2 } }]),
                replace("/a/b"),
                "/a",
            ),
            (json!([{ "op": "copy", "from": "/c", "path": "/d" }]), replace("/c"), "/c"),
            // After another append the element would be a different one.
            (
                json!([
                    { "op": "add", "path": "/list/-", "value": {} },
                    { "op": "add", "path": "/list/3/x", "value": 1 },
                ]),
                append.clone(),
                "/list",
            ),
        ] {
            assert_eq!(conflict_path(&own, &other).as_deref(), Some(at), "{own} {other}");
        }
        // A patch that only reads does not conflict with later changes.
        let test = json!([{ "op": "test", "path": "/c", "value": 3 }]);
        assert_eq!(conflict_path(&replace("/c"), &test), None);
    }
}
