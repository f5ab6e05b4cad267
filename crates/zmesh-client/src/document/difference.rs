//! Computes the patch for a program's edit of a document.
//!
//! The `json-patch` crate can also diff two values, but it treats an insertion into an array as a
//! change to all later elements, which would conflict with other writers' changes.
//!
//! Pure.

use json_patch::jsonptr::PointerBuf;
use json_patch::{AddOperation, Patch, PatchOperation, RemoveOperation, ReplaceOperation};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::error::Error;
use super::json::{self, DOCUMENT_BYTES_MAX, PATCH_NESTING_MAX, is_same};
use super::patch::{OPERATIONS_MAX, apply, replacing};
use super::places::Places;

/// Runs `edit` on the document as a `T`, and returns the resulting patch. Object fields that `T`
/// does not define are preserved.
pub(super) fn edited<T: DeserializeOwned + Serialize>(
    document: &Value,
    edit: &mut impl FnMut(&mut T),
) -> Result<Patch, Error> {
    let mut typed = decode::<T>(document)?;
    // A default of the type may be a number that the edit has to replace, such as an infinity.
    let before = json::approximation_of(&typed)?;
    edit(&mut typed);
    let after = json::value_of(&typed)?;
    let patch = difference(document, &before, &after);
    let patched = apply(document, &patch, DOCUMENT_BYTES_MAX, &mut Places::default());
    let patched = patched.ok().map(|(patched, _)| patched);
    let read = |patched: &Value| json::value_of(&decode::<T>(patched).ok()?).ok();
    // A type may reorder an array when it deserializes. Then only a diff against the document
    // itself is reliable.
    let is_right = |patched: &Value| read(patched).is_some_and(|read| is_same(&read, &after));
    let (patch, patched) = match patched.filter(is_right) {
        Some(patched) => (patch, patched),
        None => (difference(document, document, &after), after),
    };
    let is_long = patch.len() > OPERATIONS_MAX
        || json::write(&patch, DOCUMENT_BYTES_MAX, PATCH_NESTING_MAX).is_err();
    Ok(if is_long { replacing(patched) } else { patch })
}

/// Deserializes a document as a `T`.
pub(super) fn decode<T: DeserializeOwned>(document: &Value) -> Result<T, Error> {
    T::deserialize(document).map_err(|error| Error::Type { reason: error.to_string() })
}

/// Returns the patch from `before` to `after`. The patch applies to `document`, which may have
/// fields that `before` lacks.
fn difference(document: &Value, before: &Value, after: &Value) -> Patch {
    let mut comparison = Differ { document, path: PointerBuf::root(), found: Vec::new() };
    comparison.values(before, after, false);
    Patch(comparison.found)
}

struct Differ<'a> {
    document: &'a Value,
    path: PointerBuf,
    found: Vec<PatchOperation>,
}

impl Differ<'_> {
    fn values(&mut self, before: &Value, after: &Value, is_element: bool) {
        match (before, after) {
            (Value::Object(before), Value::Object(after)) => self.objects(before, after),
            (Value::Array(before), Value::Array(after)) => self.arrays(before, after),
            _ if is_same(before, after) => {}
            // A field that the type filled in by default may be absent from the document.
            _ if is_element || self.document.pointer(self.path.as_str()).is_some() => {
                self.replace(after)
            }
            _ => self.add(after),
        }
    }

    fn objects(&mut self, before: &Map<String, Value>, after: &Map<String, Value>) {
        for (name, value) in after {
            self.path.push_back(name);
            match before.get(name) {
                Some(old) => self.values(old, value, false),
                None => self.add(value),
            }
            self.path.pop_back();
        }
        for name in before.keys().filter(|name| !after.contains_key(*name)) {
            self.path.push_back(name);
            self.remove();
            self.path.pop_back();
        }
    }

    /// Skips the common prefix and suffix, and compares the elements in between pairwise.
    fn arrays(&mut self, before: &[Value], after: &[Value]) {
        let equal = |(one, other): &(&Value, &Value)| is_same(one, other);
        let start = before.iter().zip(after).take_while(equal).count();
        let old = &before[start..];
        let new = &after[start..];
        let end = old.iter().rev().zip(new.iter().rev()).take_while(equal).count();
        let old = &old[..old.len() - end];
        let new = &new[..new.len() - end];
        let common = old.len().min(new.len());
        for (number, (old, new)) in old.iter().zip(new).enumerate() {
            self.path.push_back(start + number);
            self.values(old, new, true);
            self.path.pop_back();
        }
        for (number, value) in new.iter().enumerate().skip(common) {
            match end {
                0 => self.path.push_back("-"),
                _ => self.path.push_back(start + number),
            }
            self.add(value);
            self.path.pop_back();
        }
        for _ in common..old.len() {
            self.path.push_back(start + common);
            self.remove();
            self.path.pop_back();
        }
    }

    fn add(&mut self, value: &Value) {
        let path = self.path.clone();
        let value = value.clone();
        self.found.push(PatchOperation::Add(AddOperation { path, value }));
    }

    fn remove(&mut self) {
        let path = self.path.clone();
        self.found.push(PatchOperation::Remove(RemoveOperation { path }));
    }

    fn replace(&mut self, value: &Value) {
        let path = self.path.clone();
        let value = value.clone();
        self.found.push(PatchOperation::Replace(ReplaceOperation { path, value }));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;
    use serde::Deserialize;
    use serde_json::json;

    use super::super::patch::to_json;
    use super::*;

    fn change(document: &Value, edit: impl Fn(&mut Value)) -> Value {
        to_json(&edited(document, &mut |value| edit(value)).unwrap())
    }

    #[test]
    fn only_what_was_changed_is_in_the_patch() {
        let document =
            json!({ "title": "A", "tasks": [{ "do": "x" }, { "do": "y" }, { "do": "z" }] });
        let title = change(&document, |it| it["title"] = json!("B"));
        assert_eq!(title, json!([{ "op": "replace", "path": "/title", "value": "B" }]));
        let first = change(&document, |it| drop(it["tasks"].as_array_mut().unwrap().remove(0)));
        assert_eq!(first, json!([{ "op": "remove", "path": "/tasks/0" }]));
        let inserted =
            change(&document, |it| it["tasks"].as_array_mut().unwrap().insert(1, json!(1)));
        assert_eq!(inserted, json!([{ "op": "add", "path": "/tasks/1", "value": 1 }]));
        let appended = change(&document, |it| it["tasks"].as_array_mut().unwrap().push(json!(1)));
        assert_eq!(appended, json!([{ "op": "add", "path": "/tasks/-", "value": 1 }]));
        assert_eq!(change(&document, |_| {}), json!([]));
        let all = change(&document, |it| *it = json!(1));
        assert_eq!(all, json!([{ "op": "replace", "path": "", "value": 1 }]));
    }

    #[test]
    fn sign_of_zero_and_kind_of_number_are_changes() {
        let patch = change(&json!([[0.0], 1, 0.0]), |it| *it = json!([[-0.0], 1.0, -0.0]));
        let values: Vec<_> = patch.as_array().unwrap().iter().map(|it| &it["value"]).collect();
        assert_eq!(json!(values).to_string(), "[-0.0,1.0,-0.0]");
    }

    #[test]
    fn edit_may_replace_an_infinity_but_not_store_one() {
        // As a 32-bit float, this number is infinite.
        let document = json!([1e300]);
        assert!(edited(&document, &mut |it: &mut [f32; 1]| it[0] = 1.0).is_ok());
        let refused = edited(&document, &mut |it: &mut [f64; 1]| it[0] *= 1e300);
        assert!(matches!(refused, Err(Error::Unfit(json::Unfit::Inexact { .. }))), "{refused:?}");
    }

    #[derive(Deserialize, Serialize)]
    struct DiffTask {
        name: String,
        #[serde(default)]
        done: bool,
        #[serde(default)]
        tags: HashSet<String>,
    }

    /// An older program must not delete fields that a newer one has added.
    #[test]
    fn unknown_fields_are_preserved() {
        let document = json!([{ "name": "x", "colour": "red" }]);
        let mut finish = |tasks: &mut Vec<DiffTask>| tasks[0].done = true;
        let patch = to_json(&edited(&document, &mut finish).unwrap());
        assert_eq!(patch, json!([{ "op": "add", "path": "/0/done", "value": true }]));
        assert!(matches!(edited(&json!(1), &mut finish), Err(Error::Type { .. })));
    }

    /// A set is unordered, but the array in the document is ordered.
    #[test]
    fn edit_of_a_reordered_array_is_applied_correctly() {
        let names: Vec<String> = (0..9).map(|number| format!("t{number}")).collect();
        let document = json!([{ "name": "x", "tags": names }]);
        let mut untag = |tasks: &mut Vec<DiffTask>| assert!(tasks[0].tags.remove("t4"));
        let patch = edited(&document, &mut untag).unwrap();
        let (patched, _) = apply(&document, &patch, 10_000, &mut Places::default()).unwrap();
        let mut left: HashSet<String> = names.into_iter().collect();
        left.remove("t4");
        assert_eq!(decode::<Vec<DiffTask>>(&patched).unwrap()[0].tags, left);
    }

    fn any_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(json!(null)),
            (0..3).prop_map(|n| json!(n)),
            "[a/~]".prop_map(|s| json!(s))
        ];
        leaf.prop_recursive(4, 24, 4, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::Array),
                prop::collection::btree_map("[ab~/0-]", inner, 0..4)
                    .prop_map(|map| Value::Object(map.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(375, 3_000)))]

        /// Applying the diff of any two values to the first yields the second.
        #[test]
        fn diff_transforms_one_value_into_the_other(before in any_json(), after in any_json()) {
            let patch = difference(&before, &before, &after);
            let patched = apply(&before, &patch, 100_000, &mut Places::default());
            prop_assert_eq!(patched.map(|(patched, _)| patched), Ok(after));
        }

        /// Two changes that touch different parts commute.
        #[test]
        fn order_does_not_matter_without_a_conflict(base in any_json(), one in any_json(), other in any_json()) {
            let patches = [one, other].map(|after| difference(&base, &base, &after));
            let mut places = [Places::default(), Places::default()];
            let (first, _) = apply(&base, &patches[0], 100_000, &mut places[0]).unwrap();
            let (second, _) = apply(&base, &patches[1], 100_000, &mut places[1]).unwrap();
            if places[1].conflict(&places[0]).is_some() {
                return Ok(());
            }
            let (after_first, _) = apply(&first, &patches[1], 100_000, &mut Places::default()).unwrap();
            let (after_second, _) = apply(&second, &patches[0], 100_000, &mut Places::default()).unwrap();
            prop_assert_eq!(unordered(after_first), unordered(after_second));
        }
    }

    /// Sorts all arrays, because the order of concurrent appends depends on which is applied first.
    fn unordered(value: Value) -> Value {
        match value {
            Value::Array(items) => {
                let mut items: Vec<_> = items.into_iter().map(unordered).collect();
                items.sort_by_key(Value::to_string);
                Value::Array(items)
            }
            Value::Object(map) => Value::Object(
                map.into_iter().map(|(name, value)| (name, unordered(value))).collect(),
            ),
            Value::Bool(_) | Value::Null | Value::Number(_) | Value::String(_) => value,
        }
    }
}
