//! The admission policy for commands to the fleet.

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use kube::Client;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use serde_json::json;
use tiphys_admin::pause_log;
use tiphys_core::process::clock;
use tiphys_rules::pause::{Command, Record};

use super::super::managed::config;
use super::{apply_policy, unique};
use crate::suite::harness::fleet::{Fleet, create_namespace};

#[tokio::test]
async fn command_needs_right_to_its_path() {
    let (user, namespace) = (unique("operator"), unique("commands"));
    let admin = config("cluster-0").await;
    let client = Client::try_from(admin.clone()).unwrap();
    create_namespace(&client, &namespace).await;
    let grant = async |name: &str, rules: serde_json::Value, subject: serde_json::Value| {
        let role = serde_json::from_value(json!({"metadata": {"name": name}, "rules": rules})).unwrap();
        Api::<ClusterRole>::all(client.clone()).create(&PostParams::default(), &role).await.unwrap();
        let binding = serde_json::from_value(json!({
            "metadata": {"name": name}, "subjects": [subject],
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name},
        }));
        Api::<ClusterRoleBinding>::all(client.clone())
            .create(&PostParams::default(), &binding.unwrap())
            .await
            .unwrap();
    };
    let maps = |verbs: &[&str]| json!({"apiGroups": [""], "resources": ["configmaps"], "verbs": verbs});
    let may_pause = json!({"nonResourceURLs": ["/tiphys/fleet/pause"], "verbs": ["post"]});
    let account = json!({"kind": "ServiceAccount", "namespace": namespace, "name": "argocd-agent-principal"});
    grant(&unique("principal"), json!([maps(&["create"])]), account).await;
    let subject = json!({"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": user});
    grant(&user, json!([maps(&["create", "patch", "delete"]), may_pause]), subject).await;
    apply_policy("fleet-commands.yaml", &namespace).await;

    let mut as_principal = admin.clone();
    let mut as_user = admin;
    as_user.auth_info.impersonate = Some(user.clone());
    let maps: Api<ConfigMap> = Api::namespaced(Client::try_from(as_user).unwrap(), &namespace);
    let command = |command, author: &str| Record {
        authenticated_as: author.to_owned(),
        ..Record::new(command, clock::now())
    };
    // The policy and the role take effect after a moment.
    let refusal = Fleet::until("the refusal of a resume", async || {
        let refusal = pause_log::append(&maps, command(Command::Running, &user), pause_log::Position::End)
            .await
            .err()?;
        refusal.to_string().contains("/tiphys/fleet/resume").then_some(refusal)
    })
    .await;
    assert!(refusal.to_string().contains("you need permission to post"), "{refusal}");
    let paused =
        pause_log::append(&maps, command(Command::Pause, &user), pause_log::Position::End).await.unwrap();
    assert_eq!(paused.command, Command::Pause);
    let forged = pause_log::append(&maps, command(Command::Pause, "somebody-else"), pause_log::Position::End)
        .await
        .unwrap_err();
    assert!(forged.to_string().contains("does not name you"), "{forged}");
    // Without its label, and deleted, the pause would be over.
    let name = "tiphys-fleet-0000000001";
    let unlabelled = Patch::Merge(json!({"metadata": {"labels": {pause_log::LABEL: null}}}));
    let refused = maps.patch(name, &PatchParams::default(), &unlabelled).await.unwrap_err();
    assert!(refused.to_string().contains("/tiphys/fleet/resume"), "{refused}");
    let refused = maps.delete(name, &DeleteParams::default()).await.unwrap_err();
    assert!(refused.to_string().contains("/tiphys/fleet/resume"), "{refused}");
    // The principal answers for users who have logged in, and for nobody else.
    as_principal.auth_info.impersonate =
        Some(format!("system:serviceaccount:{namespace}:argocd-agent-principal"));
    let maps_of_principal: Api<ConfigMap> =
        Api::namespaced(Client::try_from(as_principal).unwrap(), &namespace);
    pause_log::append(&maps_of_principal, command(Command::Running, "alice"), pause_log::Position::End)
        .await
        .unwrap();
    let unnamed =
        pause_log::append(&maps_of_principal, command(Command::Running, ""), pause_log::Position::End)
            .await
            .unwrap_err();
    assert!(unnamed.to_string().contains("/tiphys/fleet/resume"), "{unnamed}");
    let other = serde_json::from_value(json!({"metadata": {"name": "other"}})).unwrap();
    maps.create(&PostParams::default(), &other).await.unwrap();
}
