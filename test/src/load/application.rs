//! Applications that the load tools write.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tiphys_kube::kinds;
use tiphys_model::{Kind, Object};

/// Requests at the same time while Applications are written.
const WRITERS: usize = 32;

/// Label of all objects that the tools write. Its value is the name of the run.
pub const RUN_LABEL: &str = "tiphys.io/load-run";

pub fn resource() -> ApiResource {
    ApiResource {
        group: "argoproj.io".into(),
        version: "v1alpha1".into(),
        api_version: "argoproj.io/v1alpha1".into(),
        kind: "Application".into(),
        plural: "applications".into(),
    }
}

pub fn api(client: &Client, namespace: &str) -> Api<DynamicObject> {
    Api::namespaced_with(client.clone(), namespace, &resource())
}

#[derive(Clone, Debug)]
pub struct Names {
    prefix: String,
}

impl Names {
    pub fn new(run: &str, purpose: &str) -> Self {
        Self { prefix: format!("load-{run}-{purpose}-") }
    }

    pub fn name(&self, index: usize) -> String {
        format!("{}{index}", self.prefix)
    }

    /// The number in a name; `None` for names of other runs or purposes.
    pub fn index(&self, name: &str) -> Option<usize> {
        name.strip_prefix(&self.prefix)?.parse().ok()
    }
}

/// The smallest possible Application, in the project `default`.
pub fn minimal(name: &str) -> serde_json::Result<Object> {
    serde_json::from_value(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "Application", "metadata": {"name": name},
        "spec": {
            "project": "default",
            "source": {"repoURL": "https://git.example.com/app.git", "path": "deploy", "targetRevision": "main"},
            "destination": {"name": "in-cluster", "namespace": "guests"},
        },
    }))
}

/// An Application as a user would write it, with Helm values and a sync policy. `destination` is the name of its destination.
pub fn application(name: &str, run: &str, project: &str, destination: &str) -> DynamicObject {
    let mut object = DynamicObject::new(name, &resource());
    object.metadata.labels = Some([(RUN_LABEL.to_owned(), run.to_owned())].into());
    object.data = json!({
        "spec": {
            "project": project,
            "source": {
                "repoURL": "https://git.invalid/load.git", "path": "guestbook", "targetRevision": "HEAD",
                "helm": {
                    "releaseName": "guestbook",
                    "valueFiles": ["values.yaml", "values-prod.yaml"],
                    "parameters": [{"name": "image.tag", "value": "1.4.2"}],
                    "valuesObject": {
                        "replicaCount": 3,
                        "ingress": {"enabled": true, "hosts": [format!("{name}.example.com")]},
                        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
                    },
                },
            },
            "destination": {"name": destination, "namespace": "guestbook"},
            "syncPolicy": {
                "automated": {"prune": true, "selfHeal": true},
                "syncOptions": ["CreateNamespace=true"],
                "retry": {"limit": 5, "backoff": {"duration": "5s", "factor": 2, "maxDuration": "3m"}},
            },
        }
    });
    object
}

/// Applications at the control plane: the same number for each agent, in its namespace.
#[derive(Clone)]
pub struct Applications {
    client: Client,
    namespaces: Arc<Vec<String>>,
    per_agent: usize,
}

impl Applications {
    pub fn new(client: Client, namespaces: Vec<String>, per_agent: usize) -> Self {
        Self { client, namespaces: Arc::new(namespaces), per_agent }
    }

    /// Creates the namespaces and Applications of agents whose names are numbers after `prefix`.
    pub async fn create(
        client: Client,
        prefix: &str,
        agents: usize,
        per_agent: usize,
    ) -> anyhow::Result<Self> {
        let namespaces: Vec<String> = (0..agents).map(|agent| format!("{prefix}{agent}")).collect();
        let api: Api<Namespace> = Api::all(client.clone());
        each(agents, async |agent| create(&api, json!({"metadata": {"name": namespaces[agent]}})).await)
            .await?;
        let applications = Self::new(client, namespaces, per_agent);
        applications.fill().await?;
        Ok(applications)
    }

    pub fn count(&self) -> usize {
        self.namespaces.len() * self.per_agent
    }

    /// Creates the Applications in existing namespaces.
    pub async fn fill(&self) -> anyhow::Result<()> {
        each(self.count(), async |number| {
            let (api, name) = self.find(number);
            api.create(&PostParams::default(), &minimal(&name)?).await?;
            Ok(())
        })
        .await
    }

    /// Neighbouring numbers belong to different agents.
    fn find(&self, number: usize) -> (Api<Object>, String) {
        let (agent, index) = (number % self.namespaces.len(), number / self.namespaces.len());
        let api = kinds::api(&self.client, Kind::Application, Some(&self.namespaces[agent]));
        (api, format!("app-{}", index % self.per_agent))
    }

    /// Writes a target revision.
    pub async fn set_revision(&self, number: usize, revision: &str) -> anyhow::Result<()> {
        let (api, name) = self.find(number);
        let patch = json!({"spec": {"source": {"targetRevision": revision}}});
        api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        Ok(())
    }

    /// Changes the first `resources` Applications in turn, until there were `changes` changes.
    pub async fn change(
        self,
        changes: usize,
        resources: usize,
        turn: String,
        done: Arc<AtomicUsize>,
    ) -> anyhow::Result<()> {
        each(changes, async |change| {
            self.set_revision(change % resources, &format!("{turn}-{change}")).await?;
            done.fetch_add(1, Ordering::Relaxed);
            Ok(())
        })
        .await
    }
}

pub async fn create<K>(api: &Api<K>, object: Value) -> anyhow::Result<()>
where
    K: Resource + Clone + DeserializeOwned + Serialize + std::fmt::Debug,
{
    api.create(&PostParams::default(), &serde_json::from_value(object)?).await?;
    Ok(())
}

/// Makes this number of requests, some at the same time.
pub(super) async fn each<F>(count: usize, request: impl FnMut(usize) -> F) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    stream::iter((0..count).map(request)).buffer_unordered(WRITERS).try_collect().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_other_runs_are_not_recognised() {
        let names = Names::new("r1", "a");
        assert_eq!(names.index(&names.name(17)), Some(17));
        assert_eq!(Names::new("r2", "a").index(&names.name(17)), None);
        assert_eq!(Names::new("r1", "b").index(&names.name(17)), None);
        assert_eq!(names.index("load-r1-a-x"), None);
    }
}
