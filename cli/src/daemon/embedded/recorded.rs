//! The principal's options, recorded in the embedded API server. The operators' commands read them there, as they read
//! those of a principal in a pod from its Deployment.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ObjectMeta, Patch, PatchParams};
use kube::{Client, Error};
use tiphys_core::process::options::{Origin, Setting};

use crate::operator::names::RECORDED_OPTIONS as OPTIONS;

/// Stores the principal's options that are not at their defaults, without secrets, in a ConfigMap for the operators' commands.
/// They replace those of an earlier start.
pub(super) async fn write(client: Client, namespace: &str, options: &[Setting]) -> Result<(), Error> {
    let map = ConfigMap {
        metadata: ObjectMeta { name: Some(OPTIONS.to_owned()), ..ObjectMeta::default() },
        data: Some(chosen(options)),
        ..ConfigMap::default()
    };
    let maps: Api<ConfigMap> = Api::namespaced(client, namespace);
    maps.patch(OPTIONS, &PatchParams::apply("tiphys-principal").force(), &Patch::Apply(&map)).await.map(drop)
}

/// Returns the options that differ from their defaults, by the long names of their flags. Secret values are left out. So are the
/// options file, whose entries are included anyway, and the kubeconfig, which other users do not have.
pub(crate) fn chosen(options: &[Setting]) -> BTreeMap<String, String> {
    let is_chosen = |option: &&Setting| {
        option.origin != Origin::Default
            && option.value != "***"
            && !["config", "kubeconfig", "kubecontext"].contains(&option.key.as_str())
    };
    options.iter().filter(is_chosen).map(|option| (option.key.clone(), option.value.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_secrets_and_file_name_are_not_recorded() {
        let option =
            |key: &str, value: &str, origin| Setting { key: key.to_owned(), value: value.to_owned(), origin };
        let file = Origin::File("principal.yaml".into());
        let options = [
            option("config", "principal.yaml", Origin::Flag),
            option("embedded", "control-plane", file),
            option("redis-password", "***", Origin::Environment("REDIS_PASSWORD".to_owned())),
            option("metrics-port", "8000", Origin::Default),
        ];
        let expected = BTreeMap::from([("embedded".to_owned(), "control-plane".to_owned())]);
        assert_eq!(chosen(&options), expected);
    }
}
