//! Objects that Argo CD's resource actions make from others, such as a Job from a CronJob.

use serde_json::{Value, json};
use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;

/// A kind whose objects contain a template for other objects, as a CronJob does for Jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TemplateKind {
    CronJob,
    CronWorkflow,
    WorkflowTemplate,
}

impl TemplateKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::CronJob => "CronJob",
            Self::CronWorkflow => "CronWorkflow",
            Self::WorkflowTemplate => "WorkflowTemplate",
        }
    }

    /// Returns true if `new` has exactly the spec of the objects that are made from `template`. With another spec, it could run
    /// anything as any service account of the namespace.
    pub(super) fn makes(self, template: &Object, new: &Object) -> bool {
        let spec = match self {
            Self::CronJob => template.at(&["spec", "jobTemplate", "spec"]).cloned(),
            Self::CronWorkflow => template.at(&["spec", "workflowSpec"]).cloned(),
            Self::WorkflowTemplate => Some(json!({"workflowTemplateRef": {"name": template.name()}})),
        };
        spec.as_ref().and_then(without_empty) == new.field("spec").and_then(without_empty)
    }
}

/// Returns the value without nulls, empty lists and empty objects at any depth, or `None` if nothing is left. Argo CD drops these
/// when it copies a template.
fn without_empty(value: &Value) -> Option<Value> {
    match value {
        Value::Null => None,
        Value::Array(items) => {
            let items: Vec<Value> = items.iter().filter_map(without_empty).collect();
            (!items.is_empty()).then_some(Value::Array(items))
        }
        Value::Object(fields) => {
            let kept = fields.iter().filter_map(|(name, value)| Some((name.clone(), without_empty(value)?)));
            let kept: serde_json::Map<String, Value> = kept.collect();
            (!kept.is_empty()).then_some(Value::Object(kept))
        }
        Value::Bool(_) | Value::Number(_) | Value::String(_) => Some(value.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(spec: Value) -> Object {
        serde_json::from_value(json!({"metadata": {"name": "backup"}, "spec": spec})).unwrap()
    }

    fn job(account: &str) -> Value {
        json!({"template": {"spec": {"serviceAccountName": account, "containers": [{"name": "a", "args": ["x"]}]}}})
    }

    #[test]
    fn job_is_made_from_its_cron_job_without_changes() {
        let mut template = job("backup");
        template["template"]["metadata"] = json!({"creationTimestamp": null});
        template["template"]["spec"]["securityContext"] = json!({});
        let cron_job = object(json!({"schedule": "@daily", "jobTemplate": {"spec": template}}));
        assert!(TemplateKind::CronJob.makes(&cron_job, &object(template)));
        assert!(TemplateKind::CronJob.makes(&cron_job, &object(job("backup"))));
        assert!(!TemplateKind::CronJob.makes(&cron_job, &object(job("argocd-application-controller"))));
        let mut command = job("backup");
        command["template"]["spec"]["containers"][0]["command"] = json!(["sh"]);
        assert!(!TemplateKind::CronJob.makes(&cron_job, &object(command)));
    }

    #[test]
    fn workflow_is_made_from_its_template_without_changes() {
        let spec = json!({"entrypoint": "main", "serviceAccountName": "backup"});
        let cron_workflow = object(json!({"schedules": ["@daily"], "workflowSpec": spec}));
        assert!(TemplateKind::CronWorkflow.makes(&cron_workflow, &object(spec.clone())));
        assert!(!TemplateKind::CronWorkflow.makes(&cron_workflow, &object(json!({"entrypoint": "other"}))));
        let template = object(spec.clone());
        let by_name = |name: &str| object(json!({"workflowTemplateRef": {"name": name}}));
        assert!(TemplateKind::WorkflowTemplate.makes(&template, &by_name("backup")));
        assert!(!TemplateKind::WorkflowTemplate.makes(&template, &by_name("other")));
        assert!(!TemplateKind::WorkflowTemplate.makes(&template, &object(spec)));
    }
}
