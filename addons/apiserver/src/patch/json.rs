//! JSON patches (RFC 6902) with limits: short patches could otherwise build huge or extremely deep documents.

use json_patch::{PatchOperation, jsonptr::Pointer, patch_unsafe};
use serde_json::Value;

use super::{Error, name_of};
use crate::json::{MAX_DEPTH, depth};

/// Maximum number of operations per patch, as in kube-apiserver.
const MAX_OPERATIONS: usize = 10_000;
/// Maximum size in bytes of all `copy` operations in a patch. Without it, copies of copies grow exponentially.
const MAX_COPIED: usize = 3 * 1024 * 1024;

pub(super) fn apply(mut next: Value, patch: Value) -> Result<Value, Error> {
    let Value::Array(operations) = patch else {
        return Err(Error::BadRequest(format!(
            "error decoding patch: expected an array of operations, found {}",
            name_of(&patch)
        )));
    };
    if operations.len() > MAX_OPERATIONS {
        return Err(Error::Unprocessable(format!(
            "the allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {}",
            operations.len()
        )));
    }
    if let Some(odd) = operations.iter().find(|operation| !operation.is_object()) {
        return Err(Error::BadRequest(format!(
            "error decoding patch: expected an operation, found {}",
            name_of(odd)
        )));
    }

    let mut copied = 0;
    for (index, operation) in operations.into_iter().enumerate() {
        let operation: PatchOperation = serde_json::from_value(operation)
            .map_err(|e| Error::Unprocessable(format!("operation {index}: {e}")))?;
        if tests_absence(&next, &operation) {
            continue;
        }
        check_bounds(&next, &operation, &mut copied)
            .map_err(|reason| Error::Unprocessable(format!("operation {index}: {reason}")))?;
        patch_unsafe(&mut next, &[operation])
            .map_err(|e| Error::Unprocessable(format!("operation {index} at \"{}\": {}", e.path, e.kind)))?;
    }
    Ok(next)
}

/// As in kube-apiserver, a `test` for null succeeds if the path does not exist.
fn tests_absence(document: &Value, operation: &PatchOperation) -> bool {
    matches!(operation, PatchOperation::Test(test) if test.value.is_null() && at(document, &test.path).is_none())
}

fn check_bounds(document: &Value, operation: &PatchOperation, copied: &mut usize) -> Result<(), String> {
    let added = match operation {
        PatchOperation::Add(add) => depth(&add.value),
        PatchOperation::Replace(replace) => depth(&replace.value),
        PatchOperation::Move(moved) => at(document, &moved.from).map_or(0, depth),
        PatchOperation::Copy(copy) => match at(document, &copy.from) {
            Some(source) => {
                *copied = copied.saturating_add(size(source));
                if *copied > MAX_COPIED {
                    return Err(format!("the copy operations together exceed {MAX_COPIED} bytes"));
                }
                depth(source)
            }
            None => 0,
        },
        PatchOperation::Remove(_) | PatchOperation::Test(_) => 0,
    };
    if operation.path().tokens().count().saturating_add(added) > MAX_DEPTH {
        return Err(format!("the document would be nested deeper than {MAX_DEPTH} levels"));
    }
    Ok(())
}

fn at<'a>(document: &'a Value, pointer: &Pointer) -> Option<&'a Value> {
    document.pointer(pointer.as_str())
}

/// Approximate size as JSON text, in bytes.
fn size(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(|item| 1 + size(item)).sum::<usize>() + 2,
        Value::Object(fields) => {
            fields.iter().map(|(name, field)| name.len() + 4 + size(field)).sum::<usize>() + 2
        }
        Value::String(text) => text.len() + 2,
        _ => 4,
    }
}
