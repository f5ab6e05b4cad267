//! Parses JSON Patch (RFC 6902) and applies it within limits.
//!
//! Pure.

use std::slice;

use json_patch::jsonptr::PointerBuf;
use json_patch::{AddOperation, Patch, PatchErrorKind, PatchOperation};
use serde::Deserialize;
use serde_json::Value;

use super::error::Error;
use super::json::{self, DOCUMENT_BYTES_MAX, NESTING_MAX, PATCH_NESTING_MAX, Unfit};
use super::places::Places;

/// The maximum number of operations in a patch.
pub const OPERATIONS_MAX: usize = zmesh_base::limit::PATCH_OPERATIONS;

/// Why a patch cannot be applied.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Refusal {
    /// The operation at this index refers to a missing path, or is a `test` that fails.
    Misfit(usize, String),
    /// The result would exceed the limits.
    Unfit(Unfit),
}

/// Parses and validates a patch supplied by a program.
pub(super) fn read(patch: &Value) -> Result<Patch, Error> {
    let invalid = |reason: String| Error::Invalid { reason };
    json::write(patch, DOCUMENT_BYTES_MAX, PATCH_NESTING_MAX)
        .map_err(|unfit| invalid(format!("the patch is {unfit}")))?;
    let Some(operations) = patch.as_array() else {
        let reason =
            "a JSON Patch is an array, as in [{\"op\":\"replace\",\"path\":\"/a\",\"value\":1}]";
        return Err(invalid(reason.to_owned()));
    };
    if operations.len() > OPERATIONS_MAX {
        let reason = format!("a patch may have at most {OPERATIONS_MAX} operations");
        return Err(invalid(reason));
    }
    let read = |(number, operation): (usize, &Value)| {
        PatchOperation::deserialize(operation)
            .map_err(|error| invalid(format!("operation {number} of the patch: {error}")))
    };
    operations.iter().enumerate().map(read).collect::<Result<_, _>>().map(Patch)
}

/// Returns a patch that replaces any document with `document`.
pub(super) fn replacing(document: Value) -> Patch {
    let path = PointerBuf::root();
    Patch(vec![PatchOperation::Add(AddOperation { path, value: document })])
}

/// Returns the new document, if the patch replaces the whole document.
pub(super) fn replacement(patch: &Patch) -> Option<&Value> {
    match &patch.0[..] {
        [PatchOperation::Add(add)] if add.path.is_root() => Some(&add.value),
        [PatchOperation::Replace(replace)] if replace.path.is_root() => Some(&replace.value),
        _ => None,
    }
}

/// Converts a patch to JSON.
pub(super) fn to_json(patch: &Patch) -> Value {
    serde_json::to_value(patch).expect("a patch has only string keys")
}

/// Returns the patched document and its size as JSON. Records in `places` the parts that the patch
/// touches, up to and including the first operation that fails.
pub(super) fn apply(
    document: &Value,
    patch: &Patch,
    bytes_max: usize,
    places: &mut Places,
) -> Result<(Value, usize), Refusal> {
    let mut draft = document.clone();
    // Each `copy` operation can double the document, so the size is checked before each one.
    let mut copied = 0;
    for (number, operation) in patch.iter().enumerate() {
        if let PatchOperation::Copy(copy) = operation
            && let Some(source) = draft.pointer(copy.from.as_str())
        {
            let source = json::write(source, bytes_max - copied, NESTING_MAX);
            copied += source.map_err(Refusal::Unfit)?.len();
        }
        places.add(&draft, operation);
        json_patch::patch_unsafe(&mut draft, slice::from_ref(operation))
            .map_err(|error| Refusal::Misfit(number, misfit(operation, &error.kind)))?;
    }
    let bytes = json::write(&draft, bytes_max, NESTING_MAX).map_err(Refusal::Unfit)?.len();
    Ok((draft, bytes))
}

fn misfit(operation: &PatchOperation, why: &PatchErrorKind) -> String {
    let path = operation.path();
    let from = match operation {
        PatchOperation::Copy(copy) => copy.from.as_str(),
        PatchOperation::Move(it) => it.from.as_str(),
        PatchOperation::Add(_)
        | PatchOperation::Remove(_)
        | PatchOperation::Replace(_)
        | PatchOperation::Test(_) => "",
    };
    match why {
        PatchErrorKind::CannotMoveInsideItself => format!("{from} cannot move into itself"),
        PatchErrorKind::InvalidFromPointer => format!("the path {from} does not exist"),
        PatchErrorKind::InvalidPointer => format!("the path {path} does not exist"),
        PatchErrorKind::TestFailed => format!("{path} has a different value"),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn applied(document: &Value, patch: &Value) -> Result<Value, Refusal> {
        let patch = read(patch).unwrap();
        let result = apply(document, &patch, DOCUMENT_BYTES_MAX, &mut Places::default());
        result.map(|(document, _)| document)
    }

    #[test]
    fn misfit_reports_the_operation_and_the_reason() {
        let document = json!({ "a": 1, "list": [1] });
        let fits = json!({ "op": "test", "path": "/a", "value": 1.0 });
        for (operation, why) in [
            (json!({ "op": "test", "path": "/a", "value": 2 }), "/a has a different value"),
            (json!({ "op": "remove", "path": "/b" }), "the path /b does not exist"),
            (
                json!({ "op": "add", "path": "/list/2", "value": 0 }),
                "the path /list/2 does not exist",
            ),
            (json!({ "op": "copy", "from": "/b", "path": "/c" }), "the path /b does not exist"),
            (json!({ "op": "move", "from": "/a", "path": "/a/b" }), "/a cannot move into itself"),
        ] {
            let refused = applied(&document, &json!([fits, operation]));
            assert_eq!(refused, Err(Refusal::Misfit(1, why.to_owned())), "{operation}");
        }
    }

    #[test]
    fn invalid_patch_is_rejected_with_its_position() {
        let reason = |patch: Value| read(&patch).unwrap_err().to_string();
        assert!(reason(json!({ "a": 1 })).starts_with("a JSON Patch is an array"));
        let good = json!({ "op": "remove", "path": "/a" });
        assert!(reason(json!([good, { "op": "set", "path": "/a" }])).starts_with("operation 1 of"));
        for bad in [
            json!([{ "op": "remove", "path": "a" }]),
            json!([{ "op": "add", "path": "/a" }]),
            json!([{ "op": "remove" }]),
            json!([1]),
        ] {
            assert!(reason(bad.clone()).starts_with("operation 0 of"), "{bad}");
        }
        assert!(read(&Value::Array(vec![good; OPERATIONS_MAX + 1])).is_err());
        let deep = (0..10_000).fold(json!(1), |inner, _| Value::Array(vec![inner]));
        let mut patch = json!([{ "op": "add", "path": "/a" }]);
        patch[0]["value"] = deep;
        assert_eq!(reason(patch), "the patch is nested more than 100 deep");
    }

    /// Thirty copies of the root would grow the document a billionfold.
    #[test]
    fn exponential_copies_are_rejected_early() {
        let document = json!({ "a": "x".repeat(1_000) });
        let double = |at: usize| json!({ "op": "copy", "from": "", "path": format!("/{at}") });
        let refused = applied(&document, &Value::Array((0..30).map(double).collect()));
        assert!(matches!(refused, Err(Refusal::Unfit(Unfit::TooLarge { .. }))), "{refused:?}");
    }

    #[test]
    fn only_a_root_patch_is_a_replacement() {
        let new = json!({ "new": true });
        assert_eq!(replacement(&replacing(new.clone())), Some(&new));
        let patch = read(&json!([{ "op": "replace", "path": "", "value": new }])).unwrap();
        assert_eq!(replacement(&patch), Some(&new));
        let patch = read(&json!([{ "op": "replace", "path": "/", "value": new }])).unwrap();
        assert_eq!(replacement(&patch), None);
    }
}
