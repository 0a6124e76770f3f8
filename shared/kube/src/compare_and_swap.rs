//! Changes an object that others may change at the same time.

use std::fmt::Debug;

use kube::api::PostParams;
use kube::{Api, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Somebody wins in each round, so more than this many writers would have to meet.
const ATTEMPTS: usize = 20;

/// Reads an object, and writes the state that `change` returns for it, unless that is `None` or the same. `change` gets `None`
/// for a missing object, and is called again if somebody else was faster. Returns the object as the API server has it then.
///
/// # Errors
/// If the API server is unavailable or refuses; with the code 409 if others were faster in each attempt.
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

/// Like [`update`], but the first attempt is based on `known` instead of a read.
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
    let (params, mut attempt) = (PostParams::default(), 1);
    loop {
        let Some(mut next) = change(known.clone()) else { return Ok(known) };
        let (old, new) = (known.as_ref().map(Resource::meta), next.meta_mut());
        new.name = Some(name.to_owned());
        new.uid = old.and_then(|old| old.uid.clone());
        new.resource_version = old.and_then(|old| old.resource_version.clone());
        let written = match &known {
            Some(known) if *known == next => Ok(next),
            Some(_) => api.replace(name, &params, &next).await,
            None => api.create(&params, &next).await,
        };
        match written {
            Err(kube::Error::Api(status))
                if attempt < ATTEMPTS && (status.code == 409 || (status.code == 404 && known.is_some())) =>
            {
                attempt += 1;
                known = api.get_opt(name).await?;
            }
            written => return written.map(Some),
        }
    }
}
