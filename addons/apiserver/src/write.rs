//! Writes: each one reads the object, computes the new one, and commits it if nobody else changed the object meanwhile.

pub(crate) mod apply;
mod call;
mod delete;
pub(crate) mod scale;

use crate::fields::Managed;
use crate::json::timestamp;
use crate::present::with_type;
use crate::resource::{Behaviour, Resource};
use crate::status::{Failure, cause};
use crate::store::{Change, Clash, Content, Stored, Write};
use crate::{Inner, crd, object_meta, patch};
use serde_json::{Value, json};
use std::sync::Arc;

pub(crate) use delete::{DeleteOptions, Propagation, delete};

/// Maximum number of attempts, if other writes change the object at the same time.
const ATTEMPTS: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldValidation {
    Ignore,
    Warn,
    Strict,
}

/// The origin of an object that is to be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Body,
    Patch,
    Apply,
}

/// The part of an object that a request can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Whole,
    Status,
    /// `spec.finalizers` of a namespace.
    Finalize,
}

#[derive(Clone)]
pub(crate) struct Call<'a> {
    pub(crate) server: &'a Inner,
    pub(crate) resource: &'a Arc<Resource>,
    /// Empty for cluster-wide kinds.
    pub(crate) namespace: &'a str,
    /// Empty for a create.
    pub(crate) name: &'a str,
    pub(crate) part: Part,
    pub(crate) dry_run: bool,
    pub(crate) validation: FieldValidation,
    /// Field manager of the request. `None` for writes of the server itself, which do not change field ownership.
    pub(crate) manager: Option<String>,
    /// As recorded in `managedFields`.
    pub(crate) subresource: &'static str,
}

pub(crate) struct Answer {
    pub(crate) code: u16,
    pub(crate) body: Body,
    pub(crate) warnings: Vec<String>,
}

pub(crate) enum Body {
    Object {
        content: Content,
        revision: Option<u64>,
    },
    /// A `Status`, or the result of a review.
    Value(Value),
}

impl Answer {
    fn object(code: u16, content: Content, revision: Option<u64>) -> Self {
        Self { code, body: Body::Object { content, revision }, warnings: Vec::new() }
    }

    fn stored(code: u16, stored: &Stored) -> Self {
        Self::object(code, stored.content.clone(), Some(stored.revision))
    }
}

/// Handles POST.
pub(crate) fn create(call: &Call<'_>, body: Value) -> Result<Answer, Failure> {
    if call.resource.is_terminating() {
        return Err(call.terminating(object_meta::text(&body, "name")));
    }
    let (mut body, warnings) = call.read(body, Source::Body)?;
    object_meta::take_managed(&mut body);
    let managed = call.first_managers(&body);
    create_read(call, body, warnings, managed)
}

/// Creates an object that was already parsed.
fn create_read(
    call: &Call<'_>,
    mut body: Value,
    warnings: Vec<String>,
    managed: Managed,
) -> Result<Answer, Failure> {
    let given_name = !object_meta::text(&body, "name").is_empty();
    if !call.name.is_empty() && object_meta::text(&body, "name") != call.name {
        return Err(Failure::bad_request(format!(
            "the name of the object ({}) does not match the name on the URL ({})",
            object_meta::text(&body, "name"),
            call.name
        )));
    }
    call.check_namespace(object_meta::text(&body, "name"))?;
    for _ in 0..ATTEMPTS {
        // Only generated names are tried again.
        let object = born(call, if given_name { body.take() } else { body.clone() })?;
        let name = object_meta::text(&object, "name").to_owned();
        let content = call.content(&object).managed_by(managed.clone());
        if call.dry_run {
            if call.server.store.get(&call.key(&name)).is_some() {
                return Err(already_exists(call, &name));
            }
            let mut answer = Answer::object(201, content, None);
            answer.warnings = warnings;
            return Ok(answer);
        }
        match call.commit(&call.key(&name), None, Write::Put(content)) {
            Ok(change) => {
                let Some(stored) = change.after else { break };
                call.check_definition(&stored)?;
                let mut answer = Answer::stored(201, &stored);
                answer.warnings = warnings;
                return Ok(answer);
            }
            Err(Clash) if given_name => return Err(already_exists(call, &name)),
            Err(Clash) => {}
        }
    }
    Err(Failure::server_timeout(call.group(), call.plural(), "create"))
}

fn already_exists(call: &Call<'_>, name: &str) -> Failure {
    let mut failure = Failure::already_exists(call.group(), call.plural(), name);
    let present = call.server.store.get(&call.key(name));
    if present.is_some_and(|stored| object_meta::is_deleting(&stored.to_value())) {
        failure.message = format!("object is being deleted: {}", failure.message);
    }
    failure
}

/// Completes a new object with metadata and defaults, and validates it.
fn born(call: &Call<'_>, mut object: Value) -> Result<Value, Failure> {
    let birth = call.server.birth(call.namespace);
    object_meta::prepare_create(call.resource, &mut object, &birth)?;
    if call.resource.status
        && let Some(fields) = object.as_object_mut()
    {
        fields.remove("status");
    }
    call.default(&mut object);
    if let Behaviour::Builtin(rules) = &call.resource.behaviour {
        (rules.on_create)(&mut object);
    }
    let causes = call.validate(&object, None);
    if !causes.is_empty() {
        let name = object_meta::text(&object, "name");
        return Err(call.invalid(name, &causes));
    }
    if call.is_definition() {
        crd::settle(&mut object, &call.server.store, &timestamp(birth.now));
    }
    Ok(object)
}

/// Handles PUT.
pub(crate) fn update(call: &Call<'_>, body: Value) -> Result<Answer, Failure> {
    let (mut body, warnings) = call.read(body, Source::Body)?;
    let asked = object_meta::text(&body, "resourceVersion").to_owned();
    for _ in 0..ATTEMPTS {
        let Some(current) = call.server.store.get(&call.key(call.name)) else {
            if call.resource.create_on_update && call.part == Part::Whole && asked.is_empty() {
                return create(call, body);
            }
            return Err(call.not_found());
        };
        check_revision(call, &asked, &current)?;
        if asked.is_empty() && !call.resource.unconditional_update {
            let message = "Invalid value: 0: must be specified for an update";
            let causes = [cause("metadata.resourceVersion", "FieldValueInvalid", message)];
            return Err(Failure::invalid(call.group(), call.plural(), call.name, &causes));
        }
        let old = call.view(&current);
        check_uid(call, &body, &old)?;
        // A write for one revision is tried only once.
        let new = if asked.is_empty() { body.clone() } else { body.take() };
        match replace(call, &current, &old, new)? {
            Some(mut answer) => {
                answer.warnings = warnings;
                return Ok(answer);
            }
            None if !asked.is_empty() => return Err(call.stale()),
            None => {}
        }
    }
    Err(call.stale())
}

/// Handles PATCH.
pub(crate) fn patch(call: &Call<'_>, kind: patch::PatchKind, body: &[u8]) -> Result<Answer, Failure> {
    let strategic = match kind {
        patch::PatchKind::Strategic => Some(
            (!call.resource.is_custom())
                .then(|| patch::merge_keys(call.group(), &call.resource.kind))
                .flatten()
                .ok_or_else(|| {
                    Failure::unsupported_media_type(
                        "application/json-patch+json, application/merge-patch+json",
                    )
                })?,
        ),
        _ => None,
    };
    for _ in 0..ATTEMPTS {
        let Some(current) = call.server.store.get(&call.key(call.name)) else { return Err(call.not_found()) };
        let old = call.view(&current);
        let mut whole = with_type(&call.resource.api_version(), &call.resource.kind, old.clone());
        // Patches that do not mention `managedFields` cannot change it.
        if contains(body, b"managedFields") {
            whole["metadata"]["managedFields"] = current.content.managed().to_value();
        }
        let patched = patch::apply(kind, whole, body, strategic).map_err(|why| match why {
            patch::Error::BadRequest(text) => Failure::bad_request(text),
            patch::Error::Unprocessable(text) => Failure::unprocessable(text),
        })?;
        let (new, warnings) = call.read(patched, Source::Patch)?;
        let asked = object_meta::text(&new, "resourceVersion").to_owned();
        check_revision(call, &asked, &current)?;
        if let Some(mut answer) = replace(call, &current, &old, new)? {
            answer.warnings = warnings;
            return Ok(answer);
        }
    }
    Err(call.stale())
}

fn check_revision(call: &Call<'_>, asked: &str, current: &Stored) -> Result<(), Failure> {
    if asked.is_empty() || asked == current.revision.to_string() {
        return Ok(());
    }
    if asked.parse::<u64>().is_err() {
        return Err(Failure::unknown(format!("strconv.ParseUint: parsing {asked:?}: invalid syntax")));
    }
    Err(call.stale())
}

fn contains(body: &[u8], word: &[u8]) -> bool {
    body.windows(word.len()).any(|window| window == word)
}

/// Changes an object on behalf of the server. Repeats the change if other writes interfere.
pub(crate) fn edit(call: &Call<'_>, change: impl Fn(&mut Value)) -> Result<(), Failure> {
    for _ in 0..ATTEMPTS {
        let Some(current) = call.server.store.get(&call.key(call.name)) else { return Err(call.not_found()) };
        let old = call.view(&current);
        let mut object = with_type(&call.resource.api_version(), &call.resource.kind, old.clone());
        change(&mut object);
        normal(&mut object);
        if replace(call, &current, &old, object)?.is_some() {
            return Ok(());
        }
    }
    Err(call.stale())
}

/// Removes empty lists from `metadata`, as parsing does.
fn normal(object: &mut Value) {
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.retain(|_, value| value.as_array().is_none_or(|list| !list.is_empty()));
    }
}

/// Replaces `current`, whose view is `old`, by `new`. `None` if the object was changed meanwhile.
fn replace(
    call: &Call<'_>,
    current: &Stored,
    old: &Value,
    mut new: Value,
) -> Result<Option<Answer>, Failure> {
    let given = object_meta::take_managed(&mut new);
    call.default(&mut new);
    let managed = call.next_managers(old, &new, given, current.content.managed());
    put(call, current, old, new, managed)
}

/// Like [`replace`], with the field managers already computed.
fn put(
    call: &Call<'_>,
    current: &Stored,
    old: &Value,
    new: Value,
    managed: Managed,
) -> Result<Option<Answer>, Failure> {
    let mut object = merge_part(call, new, old);
    object_meta::prepare_update(call.resource, &mut object, old, call.namespace, call.name)?;
    call.default(&mut object);
    object_meta::count_generation(call.resource, &mut object, old);
    let causes = call.validate(&object, Some(old));
    if !causes.is_empty() {
        return Err(call.invalid(call.name, &causes));
    }
    if call.is_definition() {
        crd::settle(&mut object, &call.server.store, &timestamp(call.server.now()));
    }
    // New timestamps in `managedFields` alone do not count as a change.
    if object_meta::is_same(&object, old) && managed == *current.content.managed() {
        return Ok(Some(Answer::stored(200, current)));
    }
    let content = call.content(&object).managed_by(managed);
    if call.dry_run {
        return Ok(Some(Answer::object(200, content, Some(current.revision))));
    }
    let gone = object_meta::is_deleting(&object) && !is_held(call, &object);
    let write = if gone { Write::Remove } else { Write::Put(content.clone()) };
    match call.commit(&current.key, Some(current.revision), write) {
        Ok(Change { after: Some(stored), .. }) => Ok(Some(Answer::stored(200, &stored))),
        Ok(_) => Ok(Some(Answer::object(200, content, Some(current.revision)))),
        Err(Clash) => Ok(None),
    }
}

fn check_uid(call: &Call<'_>, new: &Value, old: &Value) -> Result<(), Failure> {
    let given = object_meta::text(new, "uid");
    if given.is_empty() {
        return Ok(());
    }
    let present = object_meta::text(old, "uid");
    if given == present {
        return Ok(());
    }
    Err(Failure::conflict(
        call.group(),
        call.plural(),
        call.name,
        &format!("Precondition failed: UID in precondition: {given}, UID in object meta: {present}"),
    ))
}

/// Keeps the fields of the old object that this part cannot change.
fn merge_part(call: &Call<'_>, mut new: Value, old: &Value) -> Value {
    let set = |object: &mut Value, field: &str, value: Option<&Value>| {
        if let Some(fields) = object.as_object_mut() {
            match value {
                Some(value) => fields.insert(field.into(), value.clone()),
                None => fields.remove(field),
            };
        }
    };
    match call.part {
        Part::Whole => {
            if call.resource.status {
                set(&mut new, "status", old.get("status"));
            }
            if call.is_namespace() {
                // Only the subresource `finalize` changes these finalizers.
                if !new["spec"].is_object() {
                    new["spec"] = json!({});
                }
                set(&mut new["spec"], "finalizers", old["spec"].get("finalizers"));
            }
            new
        }
        Part::Status => {
            let mut object = old.clone();
            set(&mut object, "status", new.get("status"));
            object
        }
        Part::Finalize => {
            let mut object = old.clone();
            object["spec"]["finalizers"] = new["spec"]["finalizers"].clone();
            if object["spec"]["finalizers"].as_array().is_none_or(Vec::is_empty) {
                object["spec"] = json!({});
            }
            object
        }
    }
}

/// True if finalizers prevent the removal of the object.
fn is_held(call: &Call<'_>, object: &Value) -> bool {
    let of_namespace =
        call.is_namespace() && object["spec"]["finalizers"].as_array().is_some_and(|f| !f.is_empty());
    of_namespace || !object_meta::finalizers(object).is_empty()
}
