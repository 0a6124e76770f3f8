//! The agents, AppProjects and Applications of a fleet, which are known by their numbers.
//!
//! Each team has one AppProject and some clusters. Applications with neighbouring numbers are on different clusters.

use anyhow::Context as _;
use serde::Serialize;
use serde_json::{Value, json};
use tiphys_core::process::clock;
use tiphys_model::Object;
use tiphys_model::argocd::{field, time_text};
use tiphys_model::object::ObjectExt as _;

use crate::load::ordinary;

const APPLICATION_PREFIX: &str = "app-";

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Size {
    pub agents: usize,
    pub applications: usize,
    pub projects: usize,
}

impl Size {
    pub(super) fn agent_of(self, application: usize) -> usize {
        application % self.agents
    }

    /// Returns the name of an agent, which is also that of its cluster and of its namespace at the control plane.
    pub(super) fn agent_name(self, agent: usize) -> String {
        format!("{}-edge-{agent}", self.project_of(agent))
    }

    fn project_of(self, agent: usize) -> String {
        project_name(agent % self.projects)
    }

    /// Returns an Application that is synced, and has just been compared. Its status is unlike that of any other.
    pub(super) fn application(self, number: usize) -> Value {
        let agent = self.agent_of(number);
        let mut application = ordinary::application(&application_name(number));
        application["spec"]["project"] = json!(self.project_of(agent));
        application["spec"]["destination"]["name"] = json!(self.agent_name(agent));
        application["status"] = ordinary::synced_status(number as u64);
        application["status"][field::RECONCILED_AT] = json!(time_text(clock::now()));
        application
    }
}

pub(super) fn application_name(number: usize) -> String {
    format!("{APPLICATION_PREFIX}{number}")
}

pub(super) fn number_of(application: &Object) -> anyhow::Result<usize> {
    let name = application.name();
    let number = name.strip_prefix(APPLICATION_PREFIX).and_then(|number| number.parse().ok());
    number.with_context(|| format!("the Application {name} is not the benchmark's: use a new cluster"))
}

fn project_name(number: usize) -> String {
    format!("team-{number}")
}

/// Returns the AppProject of a team, which names the team's clusters and namespaces by globs.
pub(super) fn project(number: usize) -> Value {
    let name = project_name(number);
    let destination = |group: &str| json!({"name": format!("{name}-{group}-*"), "namespace": "*"});
    json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": name},
        "spec": {
            "sourceRepos": ["https://git.example.com/*"],
            "sourceNamespaces": [format!("{name}-*")],
            "destinations": [destination("lab"), destination("edge")],
        },
    })
}

/// Returns the AppProject of a team with the same clusters as in [`project`], each by its plain name.
pub(super) fn plain_project(size: Size, number: usize) -> Value {
    let mut clusters = vec![format!("{}-lab", project_name(number))];
    clusters.extend((number..size.agents).step_by(size.projects).map(|agent| size.agent_name(agent)));
    let mut plain = project(number);
    plain["spec"]["destinations"] =
        clusters.iter().map(|name| json!({"name": name, "namespace": "*"})).collect();
    plain["spec"]["sourceNamespaces"] = json!(clusters);
    plain
}

#[cfg(test)]
mod tests {
    use tiphys_model::pattern::glob_matches;

    use super::*;

    const SIZE: Size = Size { agents: 1000, applications: 20_000, projects: 200 };

    #[test]
    fn application_has_about_13_kb_and_its_own_status() {
        let bytes = SIZE.application(0).to_string().len();
        assert!((12_000..14_000).contains(&bytes), "{bytes}");
        assert_ne!(SIZE.application(0)["status"]["resources"], SIZE.application(1)["status"]["resources"]);
    }

    #[test]
    fn plain_project_names_each_cluster_of_its_team() {
        let edges = [1, 201, 401, 601, 801].map(|agent| format!("team-1-edge-{agent}"));
        let plain = plain_project(SIZE, 1);
        assert_eq!(plain["spec"]["sourceNamespaces"].as_array().unwrap()[1..], edges.map(Value::from));
        assert_eq!(plain["spec"]["destinations"][2]["name"], "team-1-edge-201");
    }

    #[test]
    fn cluster_matches_only_project_of_its_applications() {
        let application = SIZE.application(1201);
        let cluster = application["spec"]["destination"]["name"].as_str().unwrap();
        let allows_cluster = |project: &Value| {
            glob_matches(project["spec"]["destinations"][1]["name"].as_str().unwrap(), cluster)
        };
        let matching: Vec<Value> = (0..SIZE.projects).map(project).filter(allows_cluster).collect();
        assert_eq!(matching.len(), 1);
        assert_eq!(matching[0]["metadata"]["name"], application["spec"]["project"]);
    }
}
