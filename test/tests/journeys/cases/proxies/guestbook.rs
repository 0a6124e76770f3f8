//! Everything that Argo CD's command and user interface do with a running Deployment. It passes both proxies.

use anyhow::{Context as _, ensure};
use futures::{AsyncBufReadExt as _, SinkExt as _, StreamExt as _, TryStreamExt as _};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

use crate::cases::{TOOLS_IMAGE, config_map, has_ended, is_out_of_sync, is_synced_to, text};
use crate::journey::{Journey, ask_until, wait};
use crate::place::{EDGE, Place};

const NAME: &str = "guestbook";

fn manifests(colour: &str) -> [Value; 2] {
    let script = "echo \"$HOSTNAME runs\"; touch /tmp/log; exec tail -f /tmp/log";
    let container = json!({"name": NAME, "image": TOOLS_IMAGE, "command": ["sh", "-c", script]});
    let pod = json!({"terminationGracePeriodSeconds": 0, "containers": [container]});
    let labels = json!({"app": NAME});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let deployment =
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": NAME}, "spec": spec});
    [config_map("colour", colour), deployment]
}

pub(crate) async fn guestbook(on: &Journey<'_>) -> anyhow::Result<()> {
    let coloured =
        async |colour: &str| on.until_deployed("ConfigMap", json!({"colour": {"a": colour}})).await;
    let sync = async |revision: &str, colour: &str| {
        on.until(NAME, "the difference", |it| {
            is_out_of_sync(it) && text(it, "/status/sync/revision") == revision
        })
        .await?;
        on.argocd("app sync APP").await?;
        let is_healthy =
            |it: &Value| is_synced_to(revision)(it) && text(it, "/status/health/status") == "Healthy";
        on.until(NAME, "the healthy sync", is_healthy).await?;
        coloured(colour).await
    };
    let blue = on.git.commit(&manifests("blue")).await?;
    on.create(on.cascading(NAME, json!({}))).await?;
    sync(&blue, "blue").await?;

    on.each(async |place| {
        let [map, deployment, pod] = family(place).await?;
        live_objects(place, [&map, &deployment, &pod]).await.context("live objects")?;
        events(place, &deployment).await?;
        differences(place).await?;
        logs(place, text(&pod, "/name")).await.context("logs")?;
        terminal(place, text(&pod, "/name")).await.context("terminal")?;
        replace_pod(place, &pod).await?;
        restart(place).await.context("restart")
    })
    .await?;
    // By commit: the control plane's repo-server may have cached for minutes which commit the branch points to.
    let rendered = on.argocd(&format!("app manifests APP --revision {blue}")).await?;
    ensure!(rendered.iter().all(|manifests| manifests.contains("a: blue")), "{rendered:?}");
    // This command fails if it finds a difference.
    on.argocd(&format!("app diff APP --revision {blue}")).await?;

    on.argocd(r#"app patch-resource APP --kind ConfigMap --patch {"data":{"a":"red"}}"#).await?;
    coloured("red").await?;
    sync(&blue, "blue").await?;
    let green = on.git.commit(&manifests("green")).await?;
    on.argocd("app get APP --refresh").await?;
    sync(&green, "green").await?;
    on.argocd("app rollback APP 0").await?;
    let is_back =
        |it: &Value| text(it, "/status/operationState/syncResult/revision") == blue && has_ended(it);
    on.until(NAME, "the rollback", |it| is_back(it) && is_out_of_sync(it)).await?;
    coloured("blue").await?;

    on.remove(NAME).await?;
    on.until_deployed("ConfigMap", json!({})).await?;
    on.until_deployed("Deployment", json!({})).await
}

/// A path of Argo CD's API below the Application.
fn path(rest: &str, query: &str) -> String {
    format!("/api/v1/applications/{NAME}/{rest}?appNamespace={EDGE}&{query}")
}

/// The parameters that name a node of the tree.
fn named(node: &Value) -> String {
    let [group, kind, name] = ["/group", "/kind", "/name"].map(|field| text(node, field));
    format!("group={group}&version=v1&kind={kind}&namespace={NAME}&resourceName={name}")
}

async fn get(place: &Place, rest: &str, query: &str) -> anyhow::Result<Value> {
    place.ask("GET", &path(rest, query), None).await.map_err(anyhow::Error::msg)
}

fn nodes<'a>(tree: &'a Value, kind: &str) -> Vec<&'a Value> {
    tree["nodes"].as_array().into_iter().flatten().filter(|node| node["kind"] == kind).collect()
}

/// Waits until the tree has the ConfigMap, and the Deployment with its ReplicaSet and one pod. Returns all but the set.
async fn family(place: &Place) -> anyhow::Result<[Value; 3]> {
    let find = |tree: &Value| {
        let (map, deployment) = (nodes(tree, "ConfigMap").pop()?, nodes(tree, "Deployment").pop()?);
        let child = |kind, of: &Value| {
            nodes(tree, kind).into_iter().find(|it| it["parentRefs"][0]["uid"] == of["uid"])
        };
        let pod = child("Pod", child("ReplicaSet", deployment)?).filter(|_| nodes(tree, "Pod").len() == 1)?;
        Some([map, deployment, pod].map(Value::clone))
    };
    let tree =
        wait("the tree", async || get(place, "resource-tree", "").await, |tree| find(tree).is_some()).await?;
    find(&tree).context("the tree")
}

async fn live_objects(place: &Place, nodes: [&Value; 3]) -> anyhow::Result<()> {
    for node in nodes {
        let live: Value =
            serde_json::from_str(text(&get(place, "resource", &named(node)).await?, "/manifest"))?;
        let metadata = &live["metadata"];
        ensure!(
            metadata["uid"] == node["uid"] && metadata["resourceVersion"].is_string(),
            "{node} is not {live}"
        );
    }
    Ok(())
}

async fn events(place: &Place, deployment: &Value) -> anyhow::Result<()> {
    let query =
        format!("resourceNamespace={NAME}&resourceName={NAME}&resourceUID={}", text(deployment, "/uid"));
    let has_scaled = |events: &Value| events.to_string().contains("ScalingReplicaSet");
    wait("the Deployment's Event", async || get(place, "events", &query).await, has_scaled).await.map(drop)
}

async fn differences(place: &Place) -> anyhow::Result<()> {
    let has_states =
        |item: &Value| ["/liveState", "/targetState"].iter().all(|it| text(item, it).contains("blue"));
    let is_shown = |list: &Value| list["items"].as_array().into_iter().flatten().any(has_states);
    wait("live and target state", async || get(place, "managed-resources", "").await, is_shown)
        .await
        .map(drop)
}

async fn logs(place: &Place, pod: &str) -> anyhow::Result<()> {
    let line = format!("app logs {EDGE}/{NAME} --kind Pod --name {pod}");
    let (first, whole) = (format!("{pod} runs"), place.run(&line).await?);
    ensure!(whole.trim() == first, "the log is {whole:?}");
    let mut following = place.command(&format!("{line} --follow")).spawn()?;
    let mut lines = BufReader::new(following.stdout.take().context("no output")?).lines();
    ensure!(lines.next_line().await? == Some(first), "a followed log begins otherwise");
    place.exec(NAME, pod, "echo more >>/tmp/log").await?;
    ensure!(lines.next_line().await?.as_deref() == Some("more"), "a followed log goes on otherwise");
    Ok(())
}

/// Opens a shell as the user interface does, resizes its window, and runs a command.
async fn terminal(place: &Place, pod: &str) -> anyhow::Result<()> {
    let application = crate::view::application(place, NAME).await?;
    let (address, project) = (&place.argocd_address, text(&application, "/spec/project"));
    let url = format!(
        "ws://{address}/terminal?pod={pod}&container={NAME}&namespace={NAME}&shell=sh&appName={NAME}&appNamespace={EDGE}&projectName={project}"
    );
    let mut request = url.into_client_request()?;
    // Argo CD wants the cookie even where it needs no login, and from 3.6 on with the three parts of a JWT.
    request.headers_mut().insert("cookie", "argocd.token=not.a.token".parse()?);
    let (mut socket, _) =
        tokio_tungstenite::client_async(request, TcpStream::connect(address).await?).await?;
    let typed = |keys: &str| Message::text(json!({"operation": "stdin", "data": keys}).to_string());
    socket.send(Message::text(json!({"operation": "resize", "rows": 33, "cols": 101}).to_string())).await?;
    // The terminal echoes the input, so the expected output must not occur in it. The size may arrive after the command.
    socket.send(typed("until [ \"$(stty size)\" = '33 101' ]; do sleep 0.1; done; stty size >/tmp/size; echo $((1000 * 1000))\n")).await?;
    let mut shown = String::new();
    while !shown.contains("1000000") {
        if let Message::Text(message) =
            socket.next().await.with_context(|| format!("it shows {shown:?}"))??
        {
            shown += text(&serde_json::from_str(&message)?, "/data");
        }
    }
    let size = place.exec(NAME, pod, "cat /tmp/size").await?;
    ensure!(size == "33 101\n", "its size is {size:?}");
    // The connection ends with the shell.
    socket.send(typed("exit\n")).await?;
    while let Some(Ok(_)) = socket.next().await {}
    Ok(())
}

async fn replace_pod(place: &Place, pod: &Value) -> anyhow::Result<()> {
    place.ask("DELETE", &path("resource", &named(pod)), None).await.map_err(anyhow::Error::msg)?;
    let is_replaced = |tree: &Value| matches!(nodes(tree, "Pod")[..], [other] if other["uid"] != pod["uid"]);
    wait("another pod", async || get(place, "resource-tree", "").await, is_replaced).await.map(drop)
}

/// Restarts the Deployment by a resource action, and sees its new ReplicaSet in the tree that Argo CD pushes.
async fn restart(place: &Place) -> anyhow::Result<()> {
    let actions = place.run(&format!("app actions list {EDGE}/{NAME} --kind Deployment")).await?;
    ensure!(actions.contains("restart"), "the actions are {actions}");
    let stream = format!("/api/v1/stream/applications/{NAME}/resource-tree?appNamespace={EDGE}");
    let pushed = async {
        let mut trees = Box::pin(
            place.argocd.request_stream(http::Request::get(stream).body(Vec::new())?).await?.lines(),
        );
        while nodes(
            &serde_json::from_str::<Value>(&trees.try_next().await?.context("it ends")?)?["result"],
            "ReplicaSet",
        )
        .len()
            < 2
        {}
        Ok(())
    };
    // A change before Argo CD has subscribed is not pushed.
    let restart = format!("app actions run {EDGE}/{NAME} restart --kind Deployment");
    ask_until(async || place.run(&restart).await.map(drop), pushed).await
}
