//! Clusters without Git access. Journeys about commits, hooks, rollbacks and private repositories are walked there, too.

use anyhow::ensure;
use serde_json::{Value, json};
use tiphys_manifests::packed;
use tiphys_model::argocd::{CHILD_WARNING, STALE_WARNING, annotation, label};
use tiphys_proto::manifests::Query;
use tiphys_test::installation::realm::ARGOCD;
use tokio::time::Instant;

use crate::cases::charts::Charts;
use crate::cases::sync::links::set_power;
use crate::cases::{
    annotated, automated, config_map, config_maps, has_condition, has_ended, is_out_of_sync, is_synced_to,
    phase, rounds, stays, text,
};
use crate::journey::{Journey, wait};
use crate::place::{self, ALONE, EDGE, SECOND, WITHOUT_GIT};

fn says(words: &str) -> impl Fn(&Value) -> bool {
    move |it| it.to_string().contains(words)
}

fn is_synced(application: &Value) -> bool {
    has_ended(application) && text(application, "/status/sync/status") == "Synced"
}

/// One Application with a private chart and `$values`, Kustomize, Jsonnet and a plugin, each with fields of every type.
pub(crate) async fn tools(on: &Journey<'_>) -> anyhow::Result<()> {
    // helm:secret
    let charts = Charts::serve(Some("Basic aGVsbTpzZWNyZXQ=")).await?;
    charts.publish("1.0.0").await?;
    on.argocd(&format!(
        "repo add {} --type helm --name charts --username helm --password secret",
        charts.url
    ))
    .await?;
    let pods =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "shop"}]}});
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": pods});
    let base = [
        ("kustomization.yaml", &json!({"resources": ["map.yaml", "shop.yaml"]})),
        ("map.yaml", &config_map("base", "1")),
        (
            "shop.yaml",
            &json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "shop"}, "spec": spec}),
        ),
    ];
    on.git.commit_files("kustomize", base).await?;
    let program = json!(
        "function(b) {apiVersion: 'v1', kind: 'ConfigMap', metadata: {name: 'jsonnet'}, data: {a: std.extVar('a') + b}}"
    );
    on.git.commit_files("jsonnet", [("main.jsonnet", &program)]).await?;
    on.git.commit(&[json!({"a": "{{from Git}}"})]).await?;
    let git = |more: Value| {
        let mut source = more;
        (source["repoURL"], source["targetRevision"]) = (json!(on.git.url()), json!("main"));
        source
    };
    let patch = json!([{"op": "replace", "path": "/data/a", "value": "patched"}]).to_string();
    let sources = json!([
        {"repoURL": charts.url, "chart": "shop", "targetRevision": "1.x", "helm": {
            "valueFiles": ["$values/x/0.yaml"], "skipCrds": true, "parameters": [{"name": "b", "value": "1", "forceString": true}],
            "valuesObject": {"c": [1.5, 1_000_000, "<ü>", null], "d": {}},
        }},
        git(json!({"ref": "values"})),
        git(json!({"path": "kustomize", "kustomize": {
            "namePrefix": "k-", "images": ["shop:2"], "commonAnnotations": {"b": "", "a": "1"},
            "replicas": [{"name": "shop", "count": 0}, {"name": "shop", "count": "3"}],
            "patches": [{"patch": patch, "target": {"kind": "ConfigMap", "name": "base"}, "options": {"allowNameChange": false}}],
        }})),
        git(json!({"path": "jsonnet", "directory": {"jsonnet": {
            "extVars": [{"name": "a", "value": "x"}], "tlas": [{"name": "b", "value": "1 + 1", "code": true}],
        }}})),
        git(json!({"path": "x", "plugin": {"name": "echo", "env": [{"name": "A", "value": "1"}], "parameters": [
            {"name": "text", "string": ""}, {"name": "list", "array": ["a", ""]}, {"name": "map", "map": {"a": "b"}},
        ]}})),
    ]);
    let mut application =
        on.application(on.name, json!({"source": null, "sources": sources, "syncPolicy": {"automated": {}}}));
    application["metadata"]["annotations"] = json!({"argocd.argoproj.io/manifest-generate-paths": "/"});
    on.create(application).await?;
    on.refresh_until(on.name, "the sync", is_synced).await?;
    let has_the_same = async |step: &str| {
        on.same(step, on.name).await?;
        let objects = on
            .all(async |place| {
                let shop = place::workloads(&place.cluster, "Deployment", on.name).get("k-shop").await?;
                Ok(json!([shop.metadata.labels, shop.metadata.annotations, shop.data["spec"]]))
            })
            .await?;
        ensure!(objects[0] == objects[1] && objects[0][2]["replicas"] == 3, "{objects:?}");
        Ok(())
    };
    has_the_same("deployed").await?;

    charts.publish("1.1.0").await?;
    let next = on.git.commit(&[json!({"a": "2"})]).await?;
    on.argocd("app get APP --hard-refresh").await?;
    on.until(on.name, "the next values", |it| {
        is_synced(it) && text(it, "/status/operationState/syncResult/revisions/1") == next
    })
    .await?;
    let deployed = on.deployed("ConfigMap").await?;
    ensure!(
        deployed[1]["one"] == json!({"a": "2", "chart": "1.1.0"}) && deployed[1]["k-base"]["a"] == "patched",
        "{deployed:?}"
    );
    has_the_same("updated").await
}

/// Commits to another directory leave alone a chart with a random password and a hook, a change by hand, and the history.
pub(crate) async fn monorepo(on: &Journey<'_>) -> anyhow::Result<()> {
    const SHOP: &str = "monorepo-shop";
    const RELEASED: &str = "monorepo-released";
    let commits = rounds().unwrap_or(3);
    // Argo CD keeps ten entries of the history.
    let releases = commits.clamp(5, 10);
    // Argo CD 3.4 compares paths only if a Secret gives the repository its type. The principal needs none.
    let repository = json!({
        "apiVersion": "v1", "kind": "Secret", "stringData": {"url": on.git.url(), "type": "git"},
        "metadata": {"name": on.name, "namespace": ARGOCD, "labels": {label::SECRET_TYPE: "repository"}},
    });
    on.each(async |place| {
        if place.name == ALONE { place::create(&place.control, repository.clone()).await } else { Ok(()) }
    })
    .await?;

    // Each run of the hook leaves a ConfigMap.
    let migration =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "migration-"}});
    let migration = annotated(migration, &[("hook", "PreSync"), ("hook-delete-policy", "HookFailed")]);
    commit_chart(on, "db", &[config_map("password", "{{ randAlphaNum 12 }}"), migration]).await?;
    commit_chart(on, "released", &[config_map("released", "{{ .Values.release }}")]).await?;
    on.git.commit_to("shop", &[config_map("shop", "1")]).await?;
    for (name, path, policy) in [
        (on.name, "db", json!({"automated": {}})),
        (SHOP, "shop", json!({"automated": {}})),
        (RELEASED, "released", json!({})),
    ] {
        let mut application = on.application(name, json!({"syncPolicy": policy}));
        application["spec"]["source"]["path"] = json!(path);
        application["metadata"]["annotations"] = json!({annotation::GENERATE_PATHS: "."});
        on.create(application).await?;
    }
    for number in 0..releases {
        let helm = json!({"parameters": [{"name": "release", "value": number.to_string()}]});
        on.change("Application", RELEASED, json!({"spec": {"source": {"helm": helm}}})).await?;
        on.until(RELEASED, "the new parameter", |it| {
            it["status"]["sync"]["comparedTo"]["source"]["helm"] == helm
        })
        .await?;
        on.click(RELEASED).await?;
    }
    on.until(on.name, "the first sync", is_synced).await?;
    on.until(SHOP, "the first sync", is_synced).await?;
    on.change_workload("ConfigMap", "shop", json!({"data": {"a": "hotfix"}})).await?;
    on.until(SHOP, "the hotfix", is_out_of_sync).await?;

    let mut before = on.deployed("ConfigMap").await?;
    for number in 0..commits {
        let commit = on.git.commit_to("docs", &[json!(number)]).await?;
        for name in [on.name, SHOP, RELEASED] {
            on.refresh_until(name, "the commit", |it| {
                text(it, "/status/sync/revision") == commit && it["operation"].is_null()
            })
            .await?;
        }
    }
    on.until(on.name, "the same manifests", is_synced).await?;
    let after = on.deployed("ConfigMap").await?;
    for (place, (before, after)) in [ALONE, WITHOUT_GIT].iter().zip(before.iter().zip(&after)) {
        let hooks = count_hooks(after).saturating_sub(count_hooks(before));
        let [passwords, hotfixes] = ["password", "shop"].map(|name| u32::from(before[name] != after[name]));
        println!(
            "  {place}, {commits} commits to another directory: {hooks} hooks, {passwords} changed passwords, {hotfixes} reverted hotfixes"
        );
    }
    // Argo CD 3.5 reverts the hotfix with its own repo-server, too.
    for deployed in &mut before {
        deployed["shop"] = after[0]["shop"].clone();
    }
    ensure!(before == after, "{before:?} has become {after:?}");

    for id in 0..releases {
        on.ask("POST", RELEASED, "/rollback", json!({"id": id})).await?;
        on.until(RELEASED, "the rollback", |it| {
            let mut history = it["status"]["history"].as_array().into_iter().flatten();
            history.any(|entry| entry["id"] == releases + id) && has_ended(it)
        })
        .await?;
        let deployed = on.deployed("ConfigMap").await?;
        ensure!(deployed.iter().all(|it| text(it, "/released/a") == id.to_string()), "{id}: {deployed:?}");
    }
    println!("  rollbacks that work after those commits, in each place: {releases} of {releases}");

    let commit = on.git.commit_to("shop", &[config_map("shop", "2")]).await?;
    on.refresh_until(SHOP, "its own commit", is_synced_to(&commit)).await
}

/// Returns how often the hook of [`monorepo`] has run, by the cluster's ConfigMaps.
fn count_hooks(deployed: &Value) -> usize {
    deployed.as_object().into_iter().flatten().filter(|(name, _)| name.starts_with("migration-")).count()
}

/// The parent of an app of apps shows that the cluster gets no manifests for its child, without waiting for a poll.
pub(crate) async fn unrendered(on: &Journey<'_>) -> anyhow::Result<()> {
    let mut child = on.application("unrendered-child", json!({}));
    child["metadata"]["namespace"] = json!(ARGOCD);
    child["spec"]["destination"]["name"] = json!("in-cluster");
    on.git.commit(&[child]).await?;
    let created = Instant::now();
    on.create(on.application(on.name, automated())).await?;
    on.until_timed(created, on.name, "the broken child", has_condition(CHILD_WARNING)).await
}

async fn commit_chart(on: &Journey<'_>, name: &str, templates: &[Value]) -> anyhow::Result<()> {
    let chart = json!({"apiVersion": "v2", "name": name, "version": "1.0.0"});
    on.git.commit_files(name, [("Chart.yaml", &chart)]).await?;
    on.git.commit_to(&format!("{name}/templates"), templates).await.map(drop)
}

/// 20 MB of manifests, which hardly compress.
pub(crate) async fn large(on: &Journey<'_>) -> anyhow::Result<()> {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut text = || String::from_iter((0..500_000).map(|_| rng.alphabetic()));
    // Hooks that never run: Argo CD gets them with each response, and applies none.
    let skipped =
        |number| annotated(config_map(&format!("large-{number}"), &text()), &[("hook", "SyncFail")]);
    let manifests: Vec<Value> = (0..40).map(skipped).chain([config_map("one", "1")]).collect();
    // The repo-server limits the size of a plain directory to 10 MB.
    let files = manifests.iter().enumerate().map(|(number, it)| (format!("{number}.yaml"), it));
    let kustomization = json!({"resources": Vec::from_iter(files.clone().map(|(name, _)| name))});
    let commit =
        on.git.commit_files("x", files.chain([("kustomization.yaml".to_owned(), &kustomization)])).await?;
    on.create(on.application(on.name, automated())).await?;
    on.until(on.name, "the commit", is_synced_to(&commit)).await?;
    on.until_deployed("ConfigMap", config_maps(&["one"])).await?;
    on.delete("Application", on.name).await
}

/// The link is cut, and everything on the cluster restarts. Later the control plane's repo-server is down.
pub(crate) async fn offline(on: &Journey<'_>) -> anyhow::Result<()> {
    on.git.commit(&[config_map("one", "0")]).await?;
    on.create(on.application(on.name, automated())).await?;
    on.until_deployed("ConfigMap", json!({"one": {"a": "0"}})).await?;
    let (first, deployed) = (
        on.git.commit(&[config_map("one", "1"), config_map("two", "1")]).await?,
        config_maps(&["one", "two"]),
    );
    on.refresh_until(on.name, "the commit", is_synced_to(&first)).await?;
    let heals = async || {
        on.change_workload("ConfigMap", "one", json!({"data": {"a": "by hand"}})).await?;
        on.until_deployed("ConfigMap", deployed.clone()).await
    };

    set_power(on, false).await?;
    let while_off = async {
        let second = on.git.commit(&[config_map("one", "1"), config_map("three", "1")]).await?;
        heals().await?;
        on.each(async |place| place.restart_cluster().await).await?;
        // A new controller does nothing until its next poll, which this brings forward.
        on.change_on_cluster("Application", EDGE, on.name, json!({"status": {"reconciledAt": null}})).await?;
        on.until_on_cluster(on.name, "the poll", |found| found[0]["status"]["reconciledAt"].is_string())
            .await?;
        heals().await?;
        // A poll would get the branch from the repo-server's cache for three minutes.
        on.refresh_on_cluster().await?;
        stays(on, &deployed).await.map(|()| second)
    };
    let second = while_off.await;
    set_power(on, true).await?;
    on.until(on.name, "the commit of the outage", is_synced_to(&second?)).await?;

    on.each(async |place| place.set_repo_server(false).await).await?;
    let while_down = async {
        let third = on.git.commit(&[config_map("one", "3")]).await?;
        let polled = Instant::now();
        on.change_on_cluster("Application", EDGE, on.name, json!({"status": {"reconciledAt": null}})).await?;
        let is_stale = |it: &Value| is_synced(it) && has_condition(STALE_WARNING)(it);
        on.until_timed(polled, on.name, "the repo-server's outage", is_stale).await?;
        on.change_workload("ConfigMap", "one", json!({"data": {"a": "by hand"}})).await?;
        on.until_deployed("ConfigMap", config_maps(&["one", "three"])).await?;
        // The warning names the cause too, so only the error shows that the refresh has arrived.
        let names_cause = says("the control plane's repo-server is unavailable");
        let has_failed = |it: &Value| has_condition("ComparisonError")(it) && names_cause(it);
        on.refresh_until(on.name, "the cause", has_failed).await?;
        stays(on, &config_maps(&["one", "three"])).await.map(|()| third)
    };
    let third = while_down.await;
    on.each(async |place| place.set_repo_server(true).await).await?;
    on.until(on.name, "the commit after the repo-server's return", is_synced_to(&third?)).await?;
    on.until(on.name, "the end of the warning", |it| !has_condition(STALE_WARNING)(it)).await
}

/// The administrator of a cluster tries to read the manifests of another path, branch and cluster.
pub(crate) async fn confined(on: &Journey<'_>) -> anyhow::Result<()> {
    const SECRET: &str = "not-for-this-cluster";
    on.git.commit_to("bank", &[config_map("bank", SECRET)]).await?;
    let hidden = on.git.commit(&[config_map("one", SECRET)]).await?;
    on.git.run(&["branch", "hidden"]).await?;
    let commit = on.git.commit(&[config_map("one", "1")]).await?;
    let mut bank = on.application("confined-bank", json!({}));
    (bank["spec"]["source"]["path"], bank["spec"]["destination"]["name"]) = (json!("bank"), json!(SECOND));
    on.create(bank.clone()).await?;
    on.create(on.application(on.name, json!({}))).await?;
    on.click(on.name).await?;

    let ask = async |of_operation| {
        on.each(async |place| {
            let client = place.as_agent().await?;
            for name in [format!("{EDGE}_confined"), format!("{EDGE}_confined-bank"), "confined".to_owned()] {
                let answer = client
                    .render(Query { application: name.clone(), of_operation, ..Query::default() })
                    .await?;
                let is_own = name == format!("{EDGE}_confined") && !of_operation;
                ensure!(answer.sources.len() == usize::from(is_own), "{name}: {answer:?}");
                for source in &answer.sources {
                    let manifests = packed::unpack(source, "", "")?.manifests.concat();
                    ensure!(
                        source.revision == commit && !String::from_utf8(manifests)?.contains(SECRET),
                        "{name}: {source:?}"
                    );
                }
            }
            Ok(())
        })
        .await
    };
    ask(false).await?;
    for sync in [
        json!({"revision": "hidden"}),
        json!({"revision": hidden}),
        json!({"source": bank["spec"]["source"]}),
    ] {
        // It stays open while it is retried, so the control plane shows it.
        let operation =
            json!({"sync": sync, "retry": {"limit": 2, "backoff": {"duration": "2s", "factor": 1}}});
        on.change_on_cluster(
            "Application",
            EDGE,
            on.name,
            json!({"operation": operation, "status": {"operationState": null}}),
        )
        .await?;
        on.until(on.name, "the shown operation", |it| it["operation"].is_object()).await?;
        ask(true).await?;
        on.until(on.name, "the refusal", |it| {
            has_ended(it) && phase(it) != "Succeeded" && says("PermissionDenied")(it)
        })
        .await?;
    }

    bank["metadata"]["namespace"] = json!(ARGOCD);
    bank["spec"]["destination"]["name"] = json!("in-cluster");
    on.create_on_cluster(bank).await?;
    on.each(async |place| {
        let look = async || {
            Ok(json!(place::workloads(&place.cluster, "Application", ARGOCD).get("confined-bank").await?))
        };
        wait("the cause on the cluster", look, says("created on the cluster")).await.map(drop)
    })
    .await?;
    let (dry, wet) = (
        json!({"repoURL": on.git.url(), "path": "x", "targetRevision": "main"}),
        json!({"path": "x", "targetBranch": "hidden"}),
    );
    on.change(
        "Application",
        on.name,
        json!({"spec": {"source": null, "sourceHydrator": {"drySource": dry, "syncSource": wet}}}),
    )
    .await?;
    on.refresh_until(on.name, "the cause", says("the source hydrator")).await?;
    stays(on, &config_maps(&["one"])).await
}
