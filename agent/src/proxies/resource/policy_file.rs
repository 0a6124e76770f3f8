//! Reads the rules of the resource proxy from `--proxy-policy-file`, and reloads them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tiphys_core::process::options::{self, Problem};
use tiphys_core::process::tasks;
use tiphys_model::Mode;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::options::PolicySource;
use super::policy::{AllowList, Policy};

/// How often the allow-list is read again. It is polled, because Kubernetes swaps a symlink above mounted files, which file watchers
/// miss.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a channel with the resource proxy's policy. If the policy has a file with rules, that is reloaded until `cancel`, and
/// the last valid rules stay while it is missing or invalid.
///
/// An invalid file does not prevent the start: rules only allow requests, so fewer pass without them.
pub(crate) fn policy(
    source: &PolicySource,
    mode: Mode,
    cancel: &CancellationToken,
) -> watch::Receiver<Policy> {
    let (initial, path) = match source {
        PolicySource::All => (Policy::All, None),
        PolicySource::Managed(path) => (Policy::Managed(mode, AllowList::default()), path.clone()),
        PolicySource::AllowList(path) => (Policy::AllowList(AllowList::default()), Some(path.clone())),
    };
    let (policy, receiver) = watch::channel(initial);
    let Some(path) = path else { return receiver };

    let mut file = RulesFile { path, policy, rules: AllowList::default(), last_failure: String::new() };
    file.reload();
    tasks::spawn(cancel.clone().run_until_cancelled_owned(async move {
        let mut ticks = tokio::time::interval(RELOAD_INTERVAL);
        loop {
            ticks.tick().await;
            file.reload();
        }
    }));
    receiver
}

/// The file with the rules of the resource proxy, and the policy that they belong to.
struct RulesFile {
    path: PathBuf,
    policy: watch::Sender<Policy>,
    /// The last valid rules in the file.
    rules: AllowList,
    /// The error of the last attempt to read the file, which is not logged again. It is empty after a success.
    last_failure: String,
}

impl RulesFile {
    /// Reads the file, and puts its rules into the policy if they have changed. After a failure, the last valid rules stay.
    fn reload(&mut self) {
        let rules = match read_allow_list(&self.path) {
            Ok(rules) => rules,
            Err(problem) => {
                if problem.message != self.last_failure {
                    tracing::warn!(
                        error = problem.message,
                        remedy = problem.remedy,
                        "cannot load the rules of the resource proxy; the last valid ones stay in force, if there were any"
                    );
                    self.last_failure = problem.message;
                }
                return;
            }
        };
        self.last_failure.clear();
        if rules == self.rules {
            return;
        }

        let path = self.path.display();
        tracing::info!(%path, "rules of the resource proxy loaded");
        for word in rules.upper_case_words() {
            tracing::warn!(%path, word, "this matches nothing: Kubernetes writes verbs and resources in lower case");
        }
        self.policy.send_modify(|policy| {
            if let Policy::Managed(_, in_force) | Policy::AllowList(in_force) = policy {
                in_force.clone_from(&rules);
            }
        });
        self.rules = rules;
    }
}

fn read_allow_list(path: &Path) -> Result<AllowList, Problem> {
    let text = options::read_text("--proxy-policy-file", path)?;
    AllowList::parse(&text).map_err(|error| {
        Problem::new(
            format!("--proxy-policy-file: {} is not an allow-list: {error}", path.display()),
            "write rules: [{verbs: [get, list, watch], apiGroups: [apps], resources: [deployments]}]",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn invalid_proxy_rules_count_once_they_are_right() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("rules.yaml");
        std::fs::write(&file, "rules: [{verb: [get], resources: [pods]}]").unwrap();
        let cancel = CancellationToken::new();
        let of = |rules| Policy::Managed(Mode::Managed, rules);
        let mut policy = policy(&PolicySource::Managed(Some(file.clone())), Mode::Managed, &cancel);
        assert_eq!(*policy.borrow_and_update(), of(AllowList::default()));

        let rules = "rules: [{verbs: [get], resources: [pods]}]";
        std::fs::write(&file, rules).unwrap();
        policy.changed().await.unwrap();
        assert_eq!(*policy.borrow(), of(AllowList::parse(rules).unwrap()));
        cancel.cancel();
    }
}
