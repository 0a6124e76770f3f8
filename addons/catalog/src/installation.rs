//! The facts that a cluster keeps from the first start of its catalog, and the token that the catalog makes for it.

use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret as KubeSecret;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use serde_json::json;
use tiphys_core::security::secret::Secret;
use tiphys_kube::informer::version;
use tiphys_model::catalog::{DATACENTER_ENTRY, NAMESPACE, SETTINGS};
use tiphys_model::object::ObjectExt as _;

use crate::cluster::Kind;
use crate::index::DEFAULTS_ENTRY;
use crate::settings::Defaults;
use crate::writer::{Error, Expected, Writer};

const TOKEN_ENTRY: &str = "token";
/// In the ConfigMap: the cluster has the first defaults, and has got a token. The loss of its Secret must not open the API.
const HAD_TOKEN: &str = "has-token";
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the datacenter that the cluster has, and its defaults. One that has none gets `datacenter`.
pub(crate) async fn claim(writer: &Writer, datacenter: &str) -> Result<(String, Defaults), Error> {
    let settings = writer.get(SETTINGS).await?;
    let entry = |name| Some(settings.as_ref()?.at(&["data", name])?.as_str()?.trim());
    let defaults = match (entry(DEFAULTS_ENTRY), entry(DATACENTER_ENTRY)) {
        (Some("1"), _) | (None, Some(_)) => Defaults::First,
        (Some(_), _) | (None, None) => Defaults::Second,
    };
    if let Some(stored) = entry(DATACENTER_ENTRY) {
        return Ok((stored.to_owned(), defaults));
    }
    let fields = json!({"data": {DATACENTER_ENTRY: datacenter, DEFAULTS_ENTRY: defaults.as_str()}});
    writer.write(Kind::ConfigMap, SETTINGS, settings.as_ref().map(version).into(), &fields).await?;
    tracing::info!(datacenter, "this cluster had no catalog, and keeps this name from now on");
    Ok((datacenter.to_owned(), defaults))
}

/// The token in the Secret `name`. If that is missing, the defaults decide whether it is created.
pub(crate) async fn token(
    client: &Client,
    writer: &Writer,
    name: &str,
    defaults: Defaults,
) -> Result<Option<Secret>, Error> {
    let may_have_none = defaults == Defaults::First
        && writer.get(SETTINGS).await?.is_none_or(|it| it.at(&["data", HAD_TOKEN]).is_none());
    let secrets = Api::<KubeSecret>::namespaced(client.clone(), NAMESPACE);
    let read_or_create = async {
        let found = secrets.get_opt(name).await?;
        if found.is_some() || may_have_none {
            return Ok(found);
        }
        let token = ByteString(uuid::Uuid::new_v4().to_string().into());
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
        let new = KubeSecret {
            metadata,
            data: Some([(TOKEN_ENTRY.to_owned(), token)].into()),
            ..KubeSecret::default()
        };
        match secrets.create(&PostParams::default(), &new).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => secrets.get(name).await.map(Some),
            created => created
                .map(Some)
                .inspect(|_| tracing::warn!(secret = name, "a new token is made: give it to the clients")),
        }
    };
    let Some(secret) = tokio::time::timeout(TIMEOUT, read_or_create).await.map_err(|_| Error::Silent)??
    else {
        tracing::warn!(
            "the API needs no token, because this cluster's catalog was installed without one: give the clients a token, put it \
             into the key {TOKEN_ENTRY} of the Secret {NAMESPACE}/{name}, and restart the catalog"
        );
        return Ok(None);
    };
    if may_have_none {
        let fields = json!({"data": {HAD_TOKEN: "true"}});
        writer.write(Kind::ConfigMap, SETTINGS, Expected::Any { likely_exists: true }, &fields).await?;
    }
    let token = secret.data.and_then(|mut data| String::from_utf8(data.remove(TOKEN_ENTRY)?.0).ok());
    let token = token.as_deref().map(str::trim).filter(|token| !token.is_empty());
    token.map(|token| Some(token.into())).ok_or_else(|| Error::NoToken(name.to_owned()))
}
