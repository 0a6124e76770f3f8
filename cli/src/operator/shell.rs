//! The parts of the `helm` and `kubectl` commands that Tiphys prints for users to paste.

use tiphys_kube::client::Access;

/// The address of the agent's Helm chart in a registry. Only the build of a release sets it.
pub(crate) const PUBLISHED_CHART: Option<&str> = option_env!("TIPHYS_AGENT_CHART");

/// Returns Helm's arguments for the chart of the `principal` or the `agent`: the published one, or else that in a checkout.
pub(crate) fn chart(part: &str, version: &str) -> String {
    match PUBLISHED_CHART.and_then(|chart| chart.strip_suffix("agent")) {
        Some(prefix) => format!("{prefix}{part} --version {}", quoted(version)),
        None => format!("manifests/helm/tiphys-{part}"),
    }
}

/// Returns Helm's flags for a namespace of a cluster.
pub(crate) fn helm_target(cluster: &Access, namespace: &str) -> String {
    target("--kube-context", cluster, namespace)
}

/// Returns the beginning of a kubectl command for a namespace of a cluster.
pub(crate) fn kubectl(cluster: &Access, namespace: &str) -> String {
    format!("kubectl {}", target("--context", cluster, namespace))
}

fn target(context_flag: &str, cluster: &Access, namespace: &str) -> String {
    let mut flags = Vec::new();
    if let Some(file) = &cluster.kubeconfig {
        flags.push(format!("--kubeconfig {}", quoted(&file.to_string_lossy())));
    }
    if let Some(context) = &cluster.context {
        flags.push(format!("{context_flag} {}", quoted(context)));
    }
    flags.push(format!("--namespace {}", quoted(namespace)));
    flags.join(" ")
}

/// Returns the argument of Helm's `--set`.
pub(crate) fn helm_value(key: &str, value: &str) -> String {
    // Helm would take the text after a comma for another value.
    let value = value.replace('\\', "\\\\").replace(',', "\\,");
    quoted(&format!("{key}={value}"))
}

/// Quotes a word for a POSIX shell, if it needs that. `shlex` is less readable: it would also quote each `=`, and double
/// each backslash.
pub(crate) fn quoted(word: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_./:=@".contains(letter);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
