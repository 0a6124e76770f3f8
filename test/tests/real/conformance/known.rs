//! Compares the transcripts of both servers, and lists accepted differences.
//!
//! The page `docs/src/apiserver.md` documents each entry of [`KNOWN`].

use serde_json::Value;

struct Known {
    /// The case, or `*` for all.
    case: &'static str,
    /// A part of the request's description; empty for all requests.
    request: &'static str,
    /// The beginning of a JSON pointer into the note, without array indices.
    at: &'static str,
}

const fn known(case: &'static str, request: &'static str, at: &'static str) -> Known {
    Known { case, request, at }
}

const KNOWN: &[Known] = &[
    // Error texts of Go's parsers.
    known("invalid_object_is_not_created", "POST cm", "/body/message"),
    known("merge_patch_merges_and_null_removes", "PATCH cm/a", "/body/message"),
    known("pages_show_state_of_first_page", "continue=", "/body/message"),
    known("unsupported_paths_methods_and_types_are_refused", "", "/body"),
    known("secret_type_and_immutable_data_cannot_change", "POST secrets", "/body/message"),
    known("invalid_selectors_are_refused", "", "/body/message"),
    known("invalid_definition_is_refused", "POST", "/body/message"),
    known("invalid_definition_is_refused", "POST", "/body/details/causes/message"),
    known("update_with_other_name_or_uid_is_refused", "PUT cm/a", "/body/message"),
    known("unknown_builtin_fields_are_warned_of_or_refused", "fieldValidation=Strict", "/body/message"),
    known("invalid_apply_is_refused", "PATCH cm/a", "/body/message"),
    known("invalid_apply_is_refused", "PATCH cm/a", "/body/details/causes/message"),
    // A real server names the failed operation of a JSON patch.
    known("json_patch_is_atomic", "PATCH cm/a", "/body/message"),
    // Lists of accepted media types.
    known("strategic_patch_of_custom_kind_is_refused", "PATCH gadgets/g", "/body/message"),
    known("random", "PATCH gadgets", "/body/message"),
    // The embedded server validates the patched object, not the patch.
    known("merge_patch_merges_and_null_removes", "PATCH cm/a", "/body/details"),
    known("patch_cannot_change_name_or_kind", "PATCH cm/a", "/body/message"),
    known("patch_cannot_change_name_or_kind", "PATCH cm/a", "/body/details/causes/message"),
    // Columns of tables.
    known("tables_and_metadata_are_served_on_request", "", "/body/columnDefinitions"),
    // The embedded server accepts definitions immediately.
    known("definition_serves_its_kind_until_deleted", "customresourcedefinitions", "/body/metadata"),
    known("definition_serves_its_kind_until_deleted", "customresourcedefinitions", "/body/status"),
    // Details of refusals.
    known("random", "PUT cm", "/body/message"),
    known("random", "PUT gadgets", "/body/message"),
    known("random", "PATCH cm", "/body/message"),
    known("status_is_written_only_through_subresource", "gadgets/g/status", "/body/details"),
    known("status_is_written_only_through_subresource", "gadgets/g/status", "/body/message"),
    known("scale_is_read_and_written_by_subresource", "PATCH scalers/s/scale", "/body/details"),
    known("scale_is_read_and_written_by_subresource", "PATCH scalers/s/scale", "/body/message"),
    // Warnings about fields that were pruned.
    known("custom_resource_put_needs_resource_version", "PUT gadgets/g", "/warnings"),
    known("status_is_written_only_through_subresource", "PUT gadgets/g/status", "/warnings"),
    // The embedded server behaves as Kubernetes 1.36 here, and the packaged one is 1.34.
    known("invalid_custom_resource_names_all_causes", "POST gadgets", "/body/details/causes"),
    known("invalid_custom_resource_names_all_causes", "POST gadgets", "/body/message"),
    known("status_is_written_only_through_subresource", "gadgets/g", "/body/metadata/managedFields"),
    // Error texts for unsupported list options.
    known("initial_events_end_with_resumable_bookmark", "GET cm?sendInitialEvents=true", ""),
];

/// Fails if the transcripts have unknown differences.
pub(crate) fn compare(case: &str, embedded: &[Value], real: &[Value]) {
    let mut differences = Vec::new();
    let mut used = vec![false; KNOWN.len()];
    for (index, (ours, theirs)) in embedded.iter().zip(real).enumerate() {
        let what = ours["did"].as_str().or_else(|| ours["saw"].as_str()).unwrap_or_default();
        let mut found = Vec::new();
        differ("", ours, theirs, &mut found);
        found.retain(|(at, ours, theirs)| {
            let place = without_indices(at);
            let known = KNOWN.iter().position(|known| {
                (known.case == "*" || known.case == case)
                    && what.contains(known.request)
                    && place.starts_with(known.at)
            });
            if let Some(known) = known {
                used[known] = true;
                eprintln!("{case}: known: step {index} ({what}) at {at}: embedded {ours}, real {theirs}");
            }
            known.is_none()
        });
        differences.extend(found.into_iter().map(|(at, ours, theirs)| {
            format!("step {index} ({what}) at {at}:\n      embedded {ours}\n      real     {theirs}")
        }));
    }
    if embedded.len() != real.len() {
        differences.push(format!("{} steps embedded, {} steps real", embedded.len(), real.len()));
    }
    for (known, used) in KNOWN.iter().zip(used) {
        if known.case == case && known.case != "random" && !used {
            // The entry, and its paragraph on the page, can be removed. This is no reason to fail.
            eprintln!("{case}: no longer differs: {} at {}", known.request, known.at);
        }
    }
    assert!(
        differences.is_empty(),
        "{case}: {} differences\n  {}",
        differences.len(),
        differences.join("\n  ")
    );
}

fn without_indices(pointer: &str) -> String {
    pointer.split('/').filter(|part| part.parse::<usize>().is_err()).collect::<Vec<_>>().join("/")
}

fn differ(at: &str, ours: &Value, theirs: &Value, found: &mut Vec<(String, Value, Value)>) {
    match (ours, theirs) {
        (Value::Object(left), Value::Object(right)) => {
            for name in left.keys().chain(right.keys().filter(|name| !left.contains_key(*name))) {
                let place = format!("{at}/{name}");
                let none = Value::Null;
                let (left, right) = (left.get(name).unwrap_or(&none), right.get(name).unwrap_or(&none));
                differ(&place, left, right, found);
            }
        }
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => {
            for (index, (left, right)) in left.iter().zip(right).enumerate() {
                differ(&format!("{at}/{index}"), left, right, found);
            }
        }
        _ if ours == theirs => {}
        _ => found.push((at.to_owned(), ours.clone(), theirs.clone())),
    }
}
