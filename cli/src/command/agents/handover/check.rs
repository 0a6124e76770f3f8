//! Checks, before a handover, that the cluster's Argo CD would do to each Application what the control plane's does.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use serde_json::Value;
use tiphys_admin::candidate::Preview;
use tiphys_model::argocd::Application;
use tiphys_model::argocd_problem::{ArgoCdProblem, reason};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::pattern::glob_matches;
use tiphys_model::text::{counted, joined};
use tiphys_model::{Kind, Object};
use tiphys_principal::routing::is_compared_at_control_plane;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::applications::qualified_name;
use super::cluster::{Awaited, MovingCluster, Progress};
use super::principal::{Connection, may_be_restart, until_ready};
use crate::failure::Failure;
use crate::operator::client::with_query;
use crate::output::{self, visible};

/// How many Applications are previewed at the same time.
const CONCURRENCY: usize = 8;
/// How many differences are shown for each Application.
const MAX_SHOWN: usize = 5;
/// The word of `--accept` for the settings of Argo CD.
const SETTINGS: &str = "settings";
/// How long the cluster's Argo CD may take for one Application. For the first ones, it also has to read the whole cluster.
const COMPARISON_TIMEOUT: Duration = Duration::from_mins(3);

/// Checks a value of `--accept`. One without a slash would match no Application or, as `*`, the settings as well.
pub(super) fn parse_accepted(text: &str) -> Result<String, String> {
    if text == SETTINGS || text.contains('/') {
        return Ok(text.to_owned());
    }
    Err(format!("write NAMESPACE/NAME, such as argocd/shop or 'argocd/*', or {SETTINGS}"))
}

/// The checks of one cluster's Applications. Those that are created or edited meanwhile are checked by the next round.
pub(super) struct Check<'a> {
    cluster: &'a MovingCluster<'a>,
    accepted: &'a [String],
    /// The spec with which each Application has passed, by its name.
    passed: BTreeMap<String, Option<Value>>,
    /// The Applications that the agent would get, as of the last round.
    routed: Vec<String>,
}

impl<'a> Check<'a> {
    pub(super) fn new(cluster: &'a MovingCluster<'a>, accepted: &'a [String]) -> Self {
        Self { cluster, accepted, passed: BTreeMap::new(), routed: Vec::new() }
    }

    fn is_accepted(&self, name: &str) -> bool {
        self.accepted.iter().any(|pattern| glob_matches(pattern, name))
    }

    /// Returns the Applications that have not passed with their present spec.
    pub(super) fn unchecked(&self) -> Vec<Arc<Object>> {
        let mut applications = self.cluster.list_applications(&self.routed);
        applications.retain(|it| {
            self.passed.get(&qualified_name(it)).is_none_or(|spec| spec.as_ref() != it.field("spec"))
        });
        applications
    }

    /// Previews the unchecked Applications, and prints a line for each. Fails if one differs and is not accepted.
    pub(super) async fn run(&mut self) -> Result<(), Failure> {
        let cluster = self.cluster;
        let connection = until_ready(cluster).await?;
        self.routed.clone_from(&connection.routed);
        let problems = connection.session.argocd_problems.clone();
        let applications = self.unchecked();
        let previews = self.preview_all(connection, &applications).await?;

        let mut differing = Vec::new();
        for (application, preview) in applications.iter().zip(&previews) {
            let name = qualified_name(application);
            let is_accepted = self.is_accepted(&name);
            output::text(&describe(&name, preview, is_accepted))?;
            if preview.differences.is_empty() || is_accepted {
                self.passed.insert(name, application.field("spec").cloned());
            } else {
                differing.push(name);
            }
        }
        let has_other_settings = self.report_problems(&problems) && !self.is_accepted(SETTINGS);
        self.conclude(differing, has_other_settings)
    }

    /// Returns the previews of these Applications, in their order.
    async fn preview_all(
        &self,
        connection: Connection,
        applications: &[Arc<Object>],
    ) -> Result<Vec<Preview>, Failure> {
        let cluster = self.cluster;
        cluster
            .say(&format!("the cluster's Argo CD compares {}", counted(applications.len(), "Application")));
        let previewer = Previewer { cluster, connection: Mutex::new(Arc::new(connection)) };
        let preview = async |application: &Arc<Object>| {
            // After a tool has put the Secret back, the status is still the cluster's for some minutes.
            if Application::of(application).status().sync().compared_to().is_some()
                && !is_compared_at_control_plane(application)
                && !Application::of(application).skips_reconcile()
            {
                cluster.applications.refresh(&application.key(Kind::Application)).await?;
            }
            if self.is_accepted(&qualified_name(application)) {
                previewer.preview(application).await
            } else {
                previewer.settled_preview(application).await
            }
        };
        let mut results = stream::iter(applications).map(preview).buffered(CONCURRENCY);
        let mut previews = Vec::new();
        let mut progress = Progress::new();
        while let Some(preview) = results.next().await {
            previews.push(preview?);
            progress.report(cluster, format!("compared {} of {}", previews.len(), applications.len()));
        }
        Ok(previews)
    }

    /// Prints the problems of the cluster's Argo CD. Returns true if one can change what is deployed. Some do so only during a
    /// sync, such as a health check or impersonation, so no preview shows them.
    fn report_problems(&self, problems: &[ArgoCdProblem]) -> bool {
        for problem in problems {
            self.cluster.say(&format!("warning: {}", visible(&problem.message)));
        }
        problems.iter().any(|problem| problem.reason != reason::VERSION_DIFFERS)
    }

    fn conclude(&self, mut differing: Vec<String>, has_other_settings: bool) -> Result<(), Failure> {
        let agent = self.cluster.agent;
        let mut findings = Vec::new();
        let mut remedy = "remove the cause".to_owned();
        if !differing.is_empty() {
            findings.push(format!("would treat {} otherwise", counted(differing.len(), "Application")));
        }
        if differing.len() > MAX_SHOWN {
            differing = vec!["NAMESPACE/NAME".to_owned()];
        }
        if has_other_settings {
            findings.push("is set up otherwise".to_owned());
            remedy = format!("end the differences as `tiphys status {agent}` says");
            differing.push(SETTINGS.to_owned());
        }
        if findings.is_empty() {
            return Ok(());
        }
        let findings = joined(findings, "");
        Err(Failure::new(format!("{agent} is not handed over, and the control plane goes on deploying: the cluster's Argo CD {findings}"))
            .remedy(format!("{remedy}, and run this again; to go on in spite of it, add --accept {}", differing.join(","))))
    }
}

/// Returns the lines about one Application.
fn describe(name: &str, preview: &Preview, is_accepted: bool) -> String {
    let verdict = match (preview.differences.is_empty(), is_accepted) {
        (true, _) => return format!("same      {}\n", visible(name)),
        (false, true) => "accepted",
        (false, false) => "DIFFERS",
    };
    let mut lines = vec![format!("{verdict:9} {name}")];
    lines.extend(preview.differences.iter().take(MAX_SHOWN).map(|difference| format!("  {difference}")));
    if preview.differences.len() > MAX_SHOWN {
        lines.push(format!("  and {} more", preview.differences.len() - MAX_SHOWN));
    }
    lines.extend(preview.cause.iter().map(|cause| format!("  cause: {cause}")));
    lines.iter().map(|line| format!("{}\n", visible(line))).collect()
}

struct Previewer<'a> {
    cluster: &'a MovingCluster<'a>,
    /// It is replaced when the agent has connected anew, or its principal has restarted.
    connection: Mutex<Arc<Connection>>,
}

impl Previewer<'_> {
    /// Returns the preview of an Application. A difference counts only if it outlasts a refresh at the control plane, whose last
    /// comparison can be minutes old, and the sync that may follow.
    async fn settled_preview(&self, application: &Object) -> Result<Preview, Failure> {
        let first = self.preview(application).await?;
        // The control plane's controller does not answer for an Application that it has never looked at.
        if first.differences.is_empty()
            || first.is_pending
            || Application::of(application).sync_status().is_none()
        {
            return Ok(first);
        }
        let key = application.key(Kind::Application);
        let applications = self.cluster.applications;
        let Some(refreshed) = applications.refresh(&key).await? else { return Ok(Preview::default()) };
        if Application::of(&refreshed).has_operation() {
            let look = async || {
                let is_syncing =
                    applications.read(&key).await?.is_some_and(|it| Application::of(&it).has_operation());
                Ok(if is_syncing {
                    Awaited::Missing(format!("the sync of {}", qualified_name(application)))
                } else {
                    Awaited::Done(())
                })
            };
            self.cluster.wait("let it end, or stop it with `argocd app terminate-op`", look).await?;
            applications.refresh(&key).await?;
        }
        self.preview(application).await
    }

    async fn preview(&self, application: &Object) -> Result<Preview, Failure> {
        let path = format!("/api/agents/{}/handover/preview", self.cluster.agent);
        let path = with_query(&path, [("namespace", application.namespace()), ("name", application.name())]);
        let began = Instant::now();
        let look = async || {
            let connection = Arc::clone(&*self.connection.lock().await);
            let missing = match connection.client.post_once::<Preview>(&path, None::<&()>).await {
                Ok(preview) if preview.is_pending && began.elapsed() <= COMPARISON_TIMEOUT => {
                    format!("the cluster's Argo CD to compare {}", qualified_name(application))
                }
                Ok(preview) if preview.is_pending && preview.differences.is_empty() => {
                    return Ok(Awaited::Done(Preview {
                        is_pending: true,
                        differences: vec!["is not compared by the cluster's Argo CD".to_owned()],
                        cause: Some(format!(
                            "its application controller does not run, or does not read namespace {}",
                            application.namespace()
                        )),
                    }));
                }
                Ok(preview) => return Ok(Awaited::Done(preview)),
                Err(error) if may_be_restart(&error) => {
                    self.reconnect(&connection).await?;
                    format!("the agent ({})", error.failure.what())
                }
                Err(error) => return Err(error.into()),
            };
            Ok(Awaited::Missing(missing))
        };
        self.cluster
            .wait("make sure that the cluster's application controller runs, and reads that namespace", look)
            .await
    }

    /// Replaces the `failed` connection, unless another preview has done that.
    async fn reconnect(&self, failed: &Arc<Connection>) -> Result<(), Failure> {
        let mut connection = self.connection.lock().await;
        if Arc::ptr_eq(&connection, failed) {
            *connection = Arc::new(until_ready(self.cluster).await?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_names_are_those_that_are_printed() {
        for (pattern, matches) in
            [("argocd/shop", true), ("*/*", true), ("argocd/s*", true), ("team/*", false)]
        {
            let pattern = parse_accepted(pattern).unwrap();
            assert_eq!(glob_matches(&pattern, "argocd/shop"), matches, "{pattern}");
            assert!(!glob_matches(&pattern, SETTINGS), "{pattern}");
        }
        assert!(parse_accepted("shop").is_err() && parse_accepted("*").is_err());
    }

    #[test]
    fn long_list_is_cut_and_texts_of_the_cluster_stay_text() {
        let differences = (0..7).map(|number| format!("would prune {number}")).collect();
        let preview =
            Preview { is_pending: false, differences, cause: Some("no\nsame      argocd/other".to_owned()) };
        let text = describe("argocd/shop", &preview, false);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!((lines[0], lines[6], lines.len()), ("DIFFERS   argocd/shop", "  and 2 more", 8));
    }
}
