//! The same cases against the embedded API server and a real kube-apiserver.
//!
//! A case sends requests and asserts the responses. A [`lab::Lab`] also records all responses in a transcript, without
//! values that vary (times, UIDs, revisions, generated names). In the binary `suite` the cases run against the embedded
//! server only. In the binary `real` each case runs against both, and the transcripts must be equal except for the
//! differences in `real/conformance/known.rs`, which `docs/src/apiserver.md` documents.

pub(crate) mod apply;
pub(crate) mod argocd;
pub(crate) mod clients;
pub(crate) mod custom;
pub(crate) mod definitions;
pub(crate) mod deletion;
pub(crate) mod differential;
pub(crate) mod lab;
pub(crate) mod lists;
pub(crate) mod namespaces;
pub(crate) mod patches;
pub(crate) mod transcript;
pub(crate) mod watches;
pub(crate) mod writes;

/// All cases as `module: function`. The macro `$make` turns them into tests.
macro_rules! every_case {
    ($make:ident) => {
        $make! {
            apply: apply_creates_missing_object;
            apply: apply_to_field_of_other_manager_conflicts;
            apply: forced_apply_takes_over_fields;
            apply: apply_removes_fields_no_longer_applied;
            apply: apply_removes_shared_field_with_last_manager;
            apply: managed_fields_name_every_writer;
            apply: managed_fields_merge_oldest_writers;
            apply: apply_merges_keyed_lists_by_item;
            apply: apply_merges_sets_by_value;
            apply: apply_follows_schema_of_custom_resource;
            apply: status_is_applied_only_through_subresource;
            apply: apply_with_dry_run_changes_nothing;
            apply: invalid_apply_is_refused;
            apply: apply_sends_watch_events;
            apply: kubectl_apply_takes_over_client_side_fields;
            apply: definition_can_be_applied;
            apply: managed_fields_are_shared_between_versions;
            apply: managed_fields_of_events_exist_in_both_groups;
            argocd: application_keeps_unknown_fields_of_its_schema;
            argocd: application_without_spec_is_invalid;
            argocd: application_has_no_status_subresource;
            clients: kube_list_watch_sees_all_states;
            clients: kube_streaming_list_sees_all_states;
            clients: concurrent_updates_are_not_lost;
            custom: unknown_fields_are_pruned_with_warning;
            custom: strict_validation_refuses_unknown_fields;
            custom: schema_defaults_are_filled_in;
            custom: invalid_custom_resource_names_all_causes;
            custom: schema_checks_alternatives_lists_and_formats;
            custom: generation_counts_only_spec_changes;
            custom: status_without_subresource_is_ordinary_field;
            custom: status_is_written_only_through_subresource;
            custom: custom_resource_put_needs_resource_version;
            custom: cluster_scoped_kind_has_no_namespace;
            custom: scale_is_read_and_written_by_subresource;
            definitions: invalid_definition_is_refused;
            definitions: definition_serves_its_kind_until_deleted;
            deletion: object_without_finalizers_is_deleted_at_once;
            deletion: object_is_deleted_with_its_last_finalizer;
            deletion: delete_checks_preconditions;
            deletion: collection_is_deleted_by_selector;
            deletion: finalizers_cannot_be_added_during_deletion;
            lists: pages_show_state_of_first_page;
            lists: selectors_filter_lists;
            lists: invalid_selectors_are_refused;
            lists: lists_support_resource_versions;
            lists: tables_and_metadata_are_served_on_request;
            namespaces: create_in_missing_namespace_is_refused;
            namespaces: terminating_namespace_refuses_new_objects;
            patches: merge_patch_merges_and_null_removes;
            patches: json_patch_is_atomic;
            patches: strategic_patch_merges_builtin_lists_by_key;
            patches: strategic_patch_of_custom_kind_is_refused;
            patches: patch_with_old_resource_version_conflicts;
            patches: patch_cannot_change_name_or_kind;
            watches: watch_sends_changes_since_list_in_order;
            watches: watch_without_version_starts_with_existing_objects;
            watches: watch_with_selector_sends_added_and_deleted;
            watches: initial_events_end_with_resumable_bookmark;
            watches: watch_from_expired_version_gets_error_event;
            watches: watch_ends_after_its_timeout;
            watches: deleted_event_has_revision_of_deletion;
            writes: second_create_of_same_name_already_exists;
            writes: invalid_object_is_not_created;
            writes: generated_names_are_unique;
            writes: unchanged_update_sends_no_event;
            writes: update_with_old_resource_version_conflicts;
            writes: update_with_other_name_or_uid_is_refused;
            writes: dry_run_changes_nothing;
            writes: unknown_builtin_fields_are_warned_of_or_refused;
            writes: unsupported_paths_methods_and_types_are_refused;
            writes: secret_type_and_immutable_data_cannot_change;
            writes: lease_can_be_created_by_put;
        }
    };
}

pub(crate) use every_case;
