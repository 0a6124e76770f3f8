//! Runs the blocks of the book that follow a line `<!-- run -->`, without Kubernetes.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use kube::config::Kubeconfig;
use serde_json::{Value, json};

use crate::free_port;
use crate::serve::{Cluster, Process, cluster};

const MARK: &str = "<!-- run -->\n";
/// Later pages use what earlier ones have created.
const PAGES: [&str; 6] =
    ["embedded.md", "cli.md", "certificates.md", "rotate-ca.md", "compromise.md", "install.md"];

/// The shell blocks of a page that follow `mark`.
pub(crate) fn blocks(page: &str, mark: &str) -> Vec<String> {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/src").join(page))
        .unwrap();
    // Blocks in lists are indented.
    let text: String = text.lines().map(|line| line.trim_start().to_owned() + "\n").collect();
    let block = |rest: &str| rest.strip_prefix("```sh\n").unwrap().split("```").next().unwrap().to_owned();
    text.split(mark).skip(1).map(block).collect()
}

/// A kubeconfig with a context for each cluster. The first is the current one.
fn contexts(clusters: &[(&str, &Cluster)]) -> Value {
    let list = |entry: fn(&str, &Cluster) -> Value| -> Vec<Value> {
        clusters.iter().map(|(name, cluster)| entry(name, cluster)).collect()
    };
    json!({
        "current-context": clusters[0].0,
        "clusters": list(|name, cluster| {
            let config = Kubeconfig::read_from(&cluster.kubeconfig).unwrap();
            json!({ "name": name, "cluster": config.clusters[0].cluster })
        }),
        "users": [{ "name": "user", "user": {} }],
        "contexts": list(|name, _| json!({ "name": name, "context": { "cluster": name, "user": "user" } })),
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kubectl"]
async fn marked_blocks_of_book_run() {
    let book = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/src");
    let read = |name: &str| std::fs::read_to_string(book.join(name)).unwrap();
    let names =
        std::fs::read_dir(&book).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let marked: BTreeSet<String> =
        names.filter(|name| name.ends_with(".md") && read(name).contains(MARK)).collect();
    assert_eq!(marked, PAGES.map(str::to_owned).into(), "PAGES must list the pages with marked blocks");

    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let (control, edge) = (cluster(home, "control").await, cluster(home, "edge").await);
    let (other, production) = (cluster(home, "other").await, cluster(home, "production").await);
    std::fs::create_dir(home.join(".kube")).unwrap();
    let config = contexts(&[("kind-hub", &control), ("cluster-1", &edge), ("production", &production)]);
    std::fs::write(home.join(".kube/config"), config.to_string()).unwrap();
    std::fs::copy(&other.kubeconfig, home.join(".kube/cluster-1")).unwrap();
    let metrics = free_port().to_string();
    let mut principal = Process::start(&[
        "principal",
        "--embedded",
        home.join("control-plane").to_str().unwrap(),
        "--embedded-listen-port=0",
        "--listen-port=0",
        // `agent create` writes this port into cluster Secrets.
        "--resource-proxy-listen-port",
        &free_port().to_string(),
        "--healthz-port=0",
        "--metrics-port",
        &metrics,
    ]);
    principal.wait_for("accepting agents");

    let program = Path::new(env!("CARGO_BIN_EXE_tiphys")).parent().unwrap();
    let path = format!("{}:{}", program.display(), std::env::var("PATH").unwrap());
    for page in PAGES {
        for block in blocks(page, MARK) {
            // The reader answers the question of `export --apply`.
            let block = block.replace(" --apply ", " --apply --yes ");
            let output = Command::new("bash")
                .args([
                    "-euo",
                    "pipefail",
                    "-c",
                    &block.replace("localhost:8000", &format!("localhost:{metrics}")),
                ])
                .env_clear()
                .envs([("HOME", home.to_str().unwrap()), ("PATH", &path)])
                .current_dir(home)
                .stdin(Stdio::null())
                .output()
                .unwrap();
            let said = format!(
                "{}{}",
                String::from_utf8_lossy(&output.stdout),
                String::from_utf8_lossy(&output.stderr)
            );
            assert!(output.status.success(), "{page}: a command fails:\n{block}\n{said}");
        }
    }
}
