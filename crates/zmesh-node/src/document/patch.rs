//! JSON Patch (RFC 6902): reading it, and applying it within limits.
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

/// Operations that one patch may have.
pub const OPERATIONS_MAX: usize = 1_000;

/// Why a patch cannot be applied.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Refusal {
    /// An operation, by its number, leads nowhere, or a `test` fails.
    Misfit(usize, String),
    /// It would make too much.
    Unfit(Unfit),
}

/// Reads a patch that a program has made.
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
        let reason = format!("a patch has at most {OPERATIONS_MAX} operations");
        return Err(invalid(reason));
    }
    let read = |(number, operation): (usize, &Value)| {
        PatchOperation::deserialize(operation)
            .map_err(|error| invalid(format!("operation {number} of the patch: {error}")))
    };
    operations.iter().enumerate().map(read).collect::<Result<_, _>>().map(Patch)
}

/// The patch that makes this of any document.
pub(super) fn replacing(document: Value) -> Patch {
    let path = PointerBuf::root();
    Patch(vec![PatchOperation::Add(AddOperation { path, value: document })])
}

/// What a patch makes of any document, if that is always the same.
pub(super) fn replacement(patch: &Patch) -> Option<&Value> {
    match &patch.0[..] {
        [PatchOperation::Add(add)] if add.path.is_root() => Some(&add.value),
        [PatchOperation::Replace(replace)] if replace.path.is_root() => Some(&replace.value),
        _ => None,
    }
}

/// A patch as JSON.
pub(super) fn to_json(patch: &Patch) -> Value {
    serde_json::to_value(patch).expect("a patch has only string keys")
}

/// The document after a patch, and how many bytes of JSON it is. `places` gets what the patch concerns, as far as it could be applied.
pub(super) fn apply(
    document: &Value,
    patch: &Patch,
    bytes_max: usize,
    places: &mut Places,
) -> Result<(Value, usize), Refusal> {
    let mut draft = document.clone();
    // Each copy of a copy doubles the document, so sizes are looked at before the end.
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
        PatchErrorKind::InvalidFromPointer => format!("there is nothing at {from}"),
        PatchErrorKind::InvalidPointer => format!("the path {path} leads nowhere"),
        PatchErrorKind::TestFailed => format!("{path} has another value"),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn applied(document: &Value, patch: &Value) -> Result<Value, Refusal> {
        let patch = read(patch).unwrap();
        let made = apply(document, &patch, DOCUMENT_BYTES_MAX, &mut Places::default());
        made.map(|(document, _)| document)
    }

    #[test]
    fn misfit_says_which_operation_and_why() {
        let document = json!({ "a": 1, "list": [1] });
        let fits = json!({ "op": "test", "path": "/a", "value": 1.0 });
        for (operation, why) in [
            (json!({ "op": "test", "path": "/a", "value": 2 }), "/a has another value"),
            (json!({ "op": "remove", "path": "/b" }), "the path /b leads nowhere"),
            (
                json!({ "op": "add", "path": "/list/2", "value": 0 }),
                "the path /list/2 leads nowhere",
            ),
            (json!({ "op": "copy", "from": "/b", "path": "/c" }), "there is nothing at /b"),
            (json!({ "op": "move", "from": "/a", "path": "/a/b" }), "/a cannot move into itself"),
        ] {
            let refused = applied(&document, &json!([fits, operation]));
            assert_eq!(refused, Err(Refusal::Misfit(1, why.to_owned())), "{operation}");
        }
    }

    #[test]
    fn what_is_no_patch_is_refused_and_says_where() {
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

    /// Thirty copies of everything would make a billion times as much.
    #[test]
    fn copies_of_copies_are_refused_in_time() {
        let document = json!({ "a": "x".repeat(1_000) });
        let double = |at: usize| json!({ "op": "copy", "from": "", "path": format!("/{at}") });
        let refused = applied(&document, &Value::Array((0..30).map(double).collect()));
        assert!(matches!(refused, Err(Refusal::Unfit(Unfit::TooLarge { .. }))), "{refused:?}");
    }

    #[test]
    fn replacement_is_what_does_not_depend_on_the_document() {
        let new = json!({ "new": true });
        assert_eq!(replacement(&replacing(new.clone())), Some(&new));
        let patch = read(&json!([{ "op": "replace", "path": "", "value": new }])).unwrap();
        assert_eq!(replacement(&patch), Some(&new));
        let patch = read(&json!([{ "op": "replace", "path": "/", "value": new }])).unwrap();
        assert_eq!(replacement(&patch), None);
    }
}
