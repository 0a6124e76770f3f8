//! Changes an object that others may change at the same time.

use std::fmt::Debug;

use kube::api::PostParams;
use kube::{Api, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::{is_conflict, is_not_found};

/// The largest number of attempts to write an object, which is only repeated if another writer has changed, created or
/// deleted it. One writer wins each round, so a write only runs out of attempts if more than this many compete.
const ATTEMPTS: usize = 20;

/// Reads an object, passes it to `change`, and writes the result if the object has not changed meanwhile. If it has, all
/// this is repeated. Returns the object as the API server has it in the end, or `None` if it does not exist.
///
/// `change` gets `None` for a missing object, which is created if it returns one. Nothing is written, and nothing is deleted,
/// if it returns `None` or an unchanged object.
///
/// # Errors
/// Fails if the API server is unavailable or refuses, and with the code 409 if another writer was faster in each attempt.
pub async fn update<K>(
    api: &Api<K>,
    name: &str,
    change: impl FnMut(Option<K>) -> Option<K>,
) -> Result<Option<K>, kube::Error>
where
    K: Resource + Clone + PartialEq + Debug + Serialize + DeserializeOwned,
{
    update_known(api, name, api.get_opt(name).await?, change).await
}

/// Like [`update`], but saves the first read: the first attempt takes `known` as the current state of the object, where
/// `None` means that it does not exist. If that attempt has nothing to write, `known` is returned even if it is outdated.
///
/// # Errors
/// See [`update`].
pub async fn update_known<K>(
    api: &Api<K>,
    name: &str,
    mut known: Option<K>,
    mut change: impl FnMut(Option<K>) -> Option<K>,
) -> Result<Option<K>, kube::Error>
where
    K: Resource + Clone + PartialEq + Debug + Serialize + DeserializeOwned,
{
    let params = PostParams::default();
    let mut attempt = 1;
    loop {
        let Some(mut next) = change(known.clone()) else { return Ok(known) };

        // With the UID and resource version of the known state, the API server refuses the write if that is outdated.
        let known_metadata = known.as_ref().map(Resource::meta);
        let metadata = next.meta_mut();
        metadata.name = Some(name.to_owned());
        metadata.uid = known_metadata.and_then(|known| known.uid.clone());
        metadata.resource_version = known_metadata.and_then(|known| known.resource_version.clone());

        let written = match &known {
            Some(known) if *known == next => Ok(next),
            Some(_) => api.replace(name, &params, &next).await,
            None => api.create(&params, &next).await,
        };
        let error = match written {
            Ok(object) => return Ok(Some(object)),
            Err(error) => error,
        };

        let was_changed_or_created = is_conflict(&error);
        let was_deleted = known.is_some() && is_not_found(&error);
        if attempt == ATTEMPTS || !(was_changed_or_created || was_deleted) {
            return Err(error);
        }
        attempt += 1;
        known = api.get_opt(name).await?;
    }
}
