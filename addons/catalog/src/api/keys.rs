//! Requests of `kv/`.

use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::{StreamExt as _, TryStreamExt as _};
use http::StatusCode;
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tiphys_model::catalog::{KEY_MAPS, MAX_EXPORTS, NAMESPACE};

use super::blocking::{Body, Rendered, modify_index, query, version_of};
use super::call::{Call, Refusal};
use super::encoding::Encoder;
use super::{Api, absent};
use crate::budget::MAX_VALUES;
use crate::index::{Directory, EXPORTED_KEYS, Exports, FLAGS, KEY, KEY_ENTRY, Key, Owner, Subject};
use crate::writer::{self, Expected};

/// Of a cluster's own.
const MAX_KEYS: usize = 10_000;
const MAX_KEY_LENGTH: usize = 1024;
const CONCURRENT_DELETIONS: usize = 8;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct KeyView<'a> {
    lock_index: u64,
    key: &'a str,
    flags: u64,
    value: Option<String>,
    /// Kubernetes does not keep the version of a creation.
    create_index: u64,
    modify_index: u64,
}

impl<'a> KeyView<'a> {
    fn new(name: &'a str, key: &Key) -> Self {
        let value = (!key.value.is_empty()).then(|| BASE64_STANDARD.encode(&key.value));
        let index = modify_index(key.version);
        Self { lock_index: 0, key: name, flags: key.flags, value, create_index: index, modify_index: index }
    }
}

pub(super) async fn get(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let (only_names, is_raw) = (call.flag("keys")?, call.flag("raw")?);
    let is_prefix = only_names || call.flag("recurse")?;
    let name = if is_prefix { &call.argument } else { call.named("key; ?recurse lists all")? };
    let render = |directory: &Directory, encoder: &Encoder| {
        directory.require_keys(name, is_prefix).map_err(Refusal::failed)?;
        let keys = &directory.keys;
        let found: Vec<_> = if is_prefix {
            keys.below(name).collect()
        } else {
            keys.get(name).iter().take(1).map(|it| (name, it)).collect()
        };
        let body = match found.as_slice() {
            [] if !is_prefix => Body::Absent,
            [] if !(only_names && name.is_empty()) => Body::AbsentPrefix,
            [(_, key)] if is_raw && !is_prefix => Body::Found(encoder.raw(&key.value)),
            _ if only_names => Body::Found(encoder.json(&names(&found, name, call.text("separator")))?),
            _ => Body::Found(encoder.list(|| found.iter().map(|(name, key)| KeyView::new(name, key)))?),
        };
        let version = match (is_prefix, found.first()) {
            (false, Some((_, key))) => key.version,
            (true, None) => keys.newest(),
            (false, None) | (true, Some(_)) => keys.version(name),
        };
        Ok(Rendered {
            body,
            version,
            is_one_key: !is_prefix && !found.is_empty(),
            needs_link: found.iter().any(|(_, key)| key.owner == Owner::Fleet),
        })
    };
    query(api, call, Subject::Key(name.to_owned()), &render).await
}

/// Each name up to the first `separator` after the prefix.
fn names<'a>(keys: &[(&'a str, &Key)], prefix: &str, separator: Option<&str>) -> Vec<&'a str> {
    let end = |name: &str| Some(prefix.len() + name[prefix.len()..].find(separator?)? + separator?.len());
    let mut names: Vec<_> = keys.iter().map(|(name, _)| &name[..end(name).unwrap_or(name.len())]).collect();
    names.dedup();
    names
}

pub(super) async fn put(api: &Api, call: &Call) -> Result<Response, Refusal> {
    if call.all("acquire").chain(call.all("release")).next().is_some() {
        return Err(Refusal(StatusCode::NOT_IMPLEMENTED, absent::LOCKS.to_owned()));
    }
    let (name, flags, cas) = (call.named("key")?, call.number::<u64>("flags")?, call.number::<u64>("cas")?);
    if name.len() > MAX_KEY_LENGTH {
        return Err(Refusal::invalid(format!("a key has at most {MAX_KEY_LENGTH} bytes")));
    }
    if name.starts_with('/') || name.contains("//") {
        return Err(Refusal::invalid("a part of the key's path is empty; is a variable not set?"));
    }
    let known = {
        let index = api.state.read().map_err(Refusal::failed)?;
        let known = index.local.keys.get(name).first().map(|key| own(name, key)).transpose()?;
        let ((count, bytes), former) = (index.local.keys.own(), known.map_or(0, |key| key.value.len()));
        let is_growing = call.body.len() > former && bytes - former + call.body.len() > MAX_VALUES;
        if is_growing || (known.is_none() && count >= MAX_KEYS) {
            return Err(Refusal::too_large(format!(
                "a cluster has at most {MAX_KEYS} keys with {MAX_VALUES} bytes"
            )));
        }
        let (before, after) =
            (known.map_or(0, |_| Key::memory(name, former)), Key::memory(name, call.body.len()));
        api.require_memory(&index, after.saturating_sub(before))?;
        let former = known.map(|key| key.value.len());
        if name.starts_with(EXPORTED_KEYS)
            && !Exports::has_room_for_key(&index, name, former, call.body.len())
        {
            return Err(Refusal::too_large(format!(
                "the exports of a cluster have at most {MAX_EXPORTS} bytes, with values in Base64: store it outside {EXPORTED_KEYS}"
            )));
        }
        known.map(|key| key.map.to_string())
    };
    let expected = match cas {
        None => Expected::Any { likely_exists: known.is_some() },
        Some(0) => Expected::Absent,
        Some(index) => Expected::Version(expected_version(api, index)?),
    };
    // Text stays readable for kubectl. In JSON, other control characters would take six bytes each.
    let text = str::from_utf8(&call.body)
        .ok()
        .filter(|text| text.bytes().all(|it| it >= b' ' || b"\t\r\n".contains(&it)));
    let fields = json!({
        "metadata": {"annotations": {KEY: name, FLAGS: flags.filter(|flags| *flags > 0).map(|flags| flags.to_string())}},
        "data": {KEY_ENTRY: text},
        "binaryData": {KEY_ENTRY: text.is_none().then(|| BASE64_STANDARD.encode(&call.body))},
    });
    outcome(call, cas, api.writer.put(&known.unwrap_or_else(|| map_of(name)), expected, &fields).await)
}

pub(super) async fn delete(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let (name, is_prefix, cas) = (call.argument.as_str(), call.flag("recurse")?, call.number::<u64>("cas")?);
    if is_prefix && (!name.ends_with('/') || name.trim_matches('/').is_empty() || cas.is_some()) {
        let reason = "?recurse deletes a folder, without ?cas: name one, and end it with /, so that an unset variable or \
                      a longer name loses no keys";
        return Err(Refusal::invalid(reason));
    }
    call.named("key")?;
    if is_prefix {
        drop(api.state.read().map_err(Refusal::failed)?);
        api.writer.catch_up().await?;
    }
    let mut maps = Vec::new();
    {
        let index = api.state.read().map_err(Refusal::failed)?;
        let keys = &index.local.keys;
        for (name, _) in keys.below(name).take_while(|(other, _)| is_prefix || *other == name) {
            for key in keys.get(name) {
                maps.push(own(name, key)?.map.to_string());
            }
        }
    }
    if maps.is_empty() && !is_prefix {
        // Another replica may have written it a moment ago.
        maps.push(map_of(name));
    }
    let expected = cas.map(|index| expected_version(api, index)).transpose()?;
    let deleted = async {
        if expected.is_some() {
            match api.writer.delete(&maps[0], expected).await {
                Err(writer::Error::Conflict) if api.writer.get(&maps[0]).await?.is_none() => {}
                deleted => deleted?,
            }
        }
        let rest = futures::stream::iter(maps.into_iter().skip(cas.iter().count())).map(Ok);
        rest.try_for_each_concurrent(CONCURRENT_DELETIONS, |map| async move {
            api.writer.delete(&map, None).await
        })
        .await
    };
    outcome(call, cas, deleted.await)
}

fn expected_version(api: &Api, cas: u64) -> Result<u64, Refusal> {
    Ok(version_of(cas, api.state.read().map_err(Refusal::failed)?.newest()))
}

fn own<'a>(name: &str, key: &'a Key) -> Result<&'a Key, Refusal> {
    match key.owner {
        Owner::Cluster => Ok(key),
        Owner::Fleet => Err(Refusal::forbidden(format!(
            "{name:?} is a fleet-wide key: change the ConfigMap {NAMESPACE}/{} at the control plane",
            key.map
        ))),
    }
}

/// The same at all replicas, so that two cannot both create a key.
fn map_of(key: &str) -> String {
    format!("{KEY_MAPS}{}", hex::encode(&Sha256::digest(key)[..16]))
}

fn outcome(call: &Call, cas: Option<u64>, written: Result<(), writer::Error>) -> Result<Response, Refusal> {
    match written {
        Ok(()) => call.json(&Value::Bool(true)),
        Err(writer::Error::Conflict) if cas.is_some() => call.json(&Value::Bool(false)),
        Err(error) => Err(error.into()),
    }
}
