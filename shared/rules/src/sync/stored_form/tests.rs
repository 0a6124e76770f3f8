use serde_json::json;

use super::*;

/// The rest of an AppProject. `None` if the stored one allows no more than the desired one.
fn narrow(desired: Value, stored: Value) -> Option<Value> {
    let fitted = fit(Kind::AppProject, Scope::Spec, &desired, &stored);
    assert!(fitted.is_narrowed || fitted.content == stored);
    let again = fit(Kind::AppProject, Scope::Spec, &fitted.content, &fitted.content);
    assert!(!again.is_narrowed && again.content == fitted.content, "it is narrowed again and again");
    fitted.is_narrowed.then_some(fitted.content)
}

fn is_closed(project: &Value) -> bool {
    project["sourceRepos"] == json!(["!**"]) && project.get("syncWindows").is_none()
}

#[test]
fn allowed_item_that_lost_field_is_removed() {
    let role = json!({"group": "rbac.authorization.k8s.io", "kind": "ClusterRole"});
    let desired = json!({"clusterResourceWhitelist": [
        role, {"group": "rbac.authorization.k8s.io", "kind": "ClusterRoleBinding", "name": "team-a"}]});
    let stored = json!({"clusterResourceWhitelist": [
        role, {"group": "rbac.authorization.k8s.io", "kind": "ClusterRoleBinding"}]});
    assert_eq!(narrow(desired, stored), Some(json!({"clusterResourceWhitelist": [role]})));
}

#[test]
fn project_that_lost_restriction_is_closed() {
    let destination = json!({"server": "*", "namespace": "*"});
    let window = json!({"kind": "deny", "schedule": "0 0 * * *", "duration": "1h", "applications": ["a"]});
    let berlin = json!({"kind": "deny", "schedule": "0 0 * * *", "duration": "1h", "applications": ["a"],
        "timeZone": "Europe/Berlin"});
    for (desired, stored) in [
        (json!({"sourceIntegrity": {"git": {"policies": [{"gpg": {"mode": "strict"}}]}}}), json!({})),
        (
            json!({"sourceIntegrity": {"git": {"policies": [{"gpg": {"mode": "strict"}}]}}}),
            json!({"sourceIntegrity": {"git": {"policies": [{"gpg": {}}]}}}),
        ),
        (json!({"signatureKeys": [{"keyID": "1"}]}), json!({})),
        (json!({"permitOnlyProjectScopedClusters": true}), json!({})),
        (json!({"destinationServiceAccounts": [{"server": "*"}]}), json!({"destinationServiceAccounts": []})),
        (json!({"syncWindows": [berlin]}), json!({"syncWindows": [window]})),
        (json!({"syncWindows": [window]}), json!({})),
        (json!({"clusterResourceBlacklist": [{"group": "", "kind": "Node"}]}), json!({})),
        (json!({"namespaceResourceWhitelist": [{"group": "", "kind": "Pod"}]}), json!({})),
        (json!({"futureRestriction": 1}), json!({})),
        (
            json!({"destinations": [destination, {"server": "!https://a", "future": 1}]}),
            json!({"destinations": [destination, {"server": "!https://a"}]}),
        ),
    ] {
        let left = narrow(desired.clone(), stored);
        assert!(left.as_ref().is_some_and(is_closed), "{desired} became {left:?}");
    }
}

#[test]
fn closed_project_still_allows_deletions() {
    let desired = json!({"signatureKeys": [{"keyID": "1"}], "destinations": [{"server": "*"}],
        "clusterResourceWhitelist": [{"group": "", "kind": "Namespace", "name": "a"}]});
    let stored = json!({"destinations": [{"server": "*"}],
        "clusterResourceWhitelist": [{"group": "", "kind": "Namespace"}]});
    let mut closed = stored.clone();
    closed["sourceRepos"] = json!(["!**"]);
    assert_eq!(narrow(desired, stored), Some(closed));
}

#[test]
fn harmless_loss_changes_nothing() {
    let item = json!({"group": "", "kind": "Node"});
    let window = json!({"kind": "deny", "schedule": "0 0 * * *", "duration": "1h", "applications": ["a"]});
    let overrun = json!({"kind": "deny", "schedule": "0 0 * * *", "duration": "1h", "applications": ["a"],
        "syncOverrun": true, "description": "night"});
    for (desired, stored) in [
        (json!({"description": "a", "orphanedResources": {"warn": true}}), json!({})),
        (
            json!({"clusterResourceBlacklist": [{"group": "", "kind": "Node", "name": "a"}]}),
            json!({"clusterResourceBlacklist": [item]}),
        ),
        (json!({"syncWindows": [overrun]}), json!({"syncWindows": [window]})),
        (json!({"signatureKeys": [], "permitOnlyProjectScopedClusters": false, "future": ""}), json!({})),
        (json!({"sourceRepos": ["a"]}), json!({"sourceRepos": ["a"], "description": "added by a policy"})),
    ] {
        assert_eq!(narrow(desired.clone(), stored), None, "{desired}");
    }
}

#[test]
fn dropped_parts_of_sources_are_found() {
    let desired = json!({"source": {"repoURL": "a", "tagPrefix": "shop-", "helm": {"skipTests": false}},
        "sources": [{"ref": "a"}, {"ref": "b"}], "sourceHydrator": {"drySource": {"helm": {"values": "a: b"}}},
        "syncPolicy": {"future": 1}});
    let stored = json!({"source": {"repoURL": "mirror", "helm": {}}, "sources": [{"ref": "a"}],
        "sourceHydrator": {"drySource": {}}});
    let dropped = ["source.tagPrefix", "sources[1]", "sourceHydrator.drySource.helm"];
    assert_eq!(dropped_sources(&desired, &stored), dropped);
    assert!(dropped_sources(&desired, &desired).is_empty());
}

#[test]
fn only_new_and_unusual_parts_of_sources_may_be_dropped() {
    let basic = json!({"source": {"repoURL": "a", "path": "b", "targetRevision": "c"}});
    assert!(!may_drop_sources(&basic, None));
    for other in [json!({"source": {"repoURL": "a", "tagPrefix": "b"}}), json!({"sources": [{"path": "b"}]})]
    {
        assert!(may_drop_sources(&other, None) && may_drop_sources(&other, Some(&basic)));
        assert!(!may_drop_sources(&other, Some(&other)));
    }
}

#[test]
fn lost_fields_are_named() {
    let desired = json!({"project": "a", "syncPolicy": {"automated": {}, "retry": {"limit": 3}}, "sources": [{"path": "b"}]});
    let stored = json!({"project": "a", "syncPolicy": {"automated": {}}, "sources": [{"path": "c"}], "revisionHistoryLimit": 5});
    let fitted = fit(Kind::Application, Scope::Spec, &desired, &stored);
    assert_eq!(fitted.lost, ["sources[0].path", "syncPolicy.retry"]);
    assert_eq!((fitted.content, fitted.is_narrowed), (stored, false));
    let frozen = fit(Kind::Application, Scope::Spec, &json!({"syncPolicy": {"automated": {}}}), &json!({}));
    assert_eq!(frozen.lost, ["syncPolicy"]);
}
