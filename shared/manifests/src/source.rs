//! The source of an Application, with the fields of Argo CD 3.6. Each new field needs a row here.

use bytes::Bytes;
use serde_json::{Map, Value};

use crate::schema::Type::{Flag, Inline, IntOrText, Json, List, Map as MapOf, Message, Text};
use crate::schema::{self, Error, Field};

const TARGET: &str = "targetRevision";

const SOURCE: &[Field] = &[
    Field(1, "repoURL", Text),
    Field(2, "path", Text),
    Field(4, TARGET, Text),
    Field(7, "helm", Message(HELM)),
    Field(8, "kustomize", Message(KUSTOMIZE)),
    Field(10, "directory", Message(DIRECTORY)),
    Field(11, "plugin", Message(PLUGIN)),
    Field(12, "chart", Text),
    Field(13, "ref", Text),
    Field(14, "name", Text),
    Field(15, "tagPrefix", Text),
];

const NAME: Field = Field(1, "name", Text);
const VALUE: Field = Field(2, "value", Text);

const HELM: &[Field] = &[
    Field(1, "valueFiles", List(&Text)),
    Field(2, "parameters", List(&Message(&[NAME, VALUE, Field(3, "forceString", Flag)]))),
    Field(3, "releaseName", Text),
    Field(4, "values", Text),
    Field(5, "fileParameters", List(&Message(&[NAME, Field(2, "path", Text)]))),
    Field(6, "version", Text),
    Field(7, "passCredentials", Flag),
    Field(8, "ignoreMissingValueFiles", Flag),
    Field(9, "skipCrds", Flag),
    Field(10, "valuesObject", Json),
    Field(11, "namespace", Text),
    Field(12, "kubeVersion", Text),
    Field(13, "apiVersions", List(&Text)),
    Field(14, "skipTests", Flag),
    Field(15, "skipSchemaValidation", Flag),
];

const KUSTOMIZE: &[Field] = &[
    Field(1, "namePrefix", Text),
    Field(2, "nameSuffix", Text),
    Field(3, "images", List(&Text)),
    Field(4, "commonLabels", MapOf(&Text)),
    Field(5, "version", Text),
    Field(6, "commonAnnotations", MapOf(&Text)),
    Field(7, "forceCommonLabels", Flag),
    Field(8, "forceCommonAnnotations", Flag),
    Field(9, "namespace", Text),
    Field(10, "commonAnnotationsEnvsubst", Flag),
    Field(11, "replicas", List(&Message(&[NAME, Field(2, "count", IntOrText)]))),
    Field(12, "patches", List(&Message(PATCH))),
    Field(13, "components", List(&Text)),
    Field(14, "labelWithoutSelector", Flag),
    Field(15, "kubeVersion", Text),
    Field(16, "apiVersions", List(&Text)),
    Field(17, "ignoreMissingComponents", Flag),
    Field(18, "labelIncludeTemplates", Flag),
];

const PATCH: &[Field] = &[
    Field(1, "path", Text),
    Field(2, "patch", Text),
    Field(3, "target", Message(PATCH_TARGET)),
    Field(4, "options", MapOf(&Flag)),
];

const PATCH_TARGET: &[Field] = &[
    Field(1, "resId", Inline(RESOURCE)),
    Field(2, "annotationSelector", Text),
    Field(3, "labelSelector", Text),
];

const RESOURCE: &[Field] = &[
    Field(1, "gvk", Inline(&[Field(1, "group", Text), Field(2, "version", Text), Field(3, "kind", Text)])),
    Field(2, "name", Text),
    Field(3, "namespace", Text),
];

const DIRECTORY: &[Field] = &[
    Field(1, "recurse", Flag),
    Field(2, "jsonnet", Message(JSONNET)),
    Field(3, "exclude", Text),
    Field(4, "include", Text),
    Field(5, "disableExtensionFilter", Flag),
];

const VARIABLE: &[Field] = &[NAME, VALUE, Field(3, "code", Flag)];

const JSONNET: &[Field] = &[
    Field(1, "extVars", List(&Message(VARIABLE))),
    Field(2, "tlas", List(&Message(VARIABLE))),
    Field(3, "libs", List(&Text)),
];

const PLUGIN: &[Field] = &[
    NAME,
    Field(2, "env", List(&Message(&[NAME, VALUE]))),
    Field(3, "parameters", List(&Message(PLUGIN_PARAMETER))),
];

const PLUGIN_PARAMETER: &[Field] = &[
    NAME,
    Field(3, "optionalMap", Inline(&[Field(1, "map", MapOf(&Text))])),
    Field(4, "optionalArray", Inline(&[Field(1, "array", List(&Text))])),
    Field(5, "string", Text),
];

/// Encodes one source of an Application's spec as the repo-server's protobuf message. `path` names the source in errors.
///
/// # Errors
/// See [`schema::encode`].
pub fn encode(source: &Value, path: &str) -> Result<Bytes, Error> {
    schema::encode(SOURCE, source, path).map(Bytes::from)
}

/// A decoded source, in a form in which those from the principal and from the application controller can be compared.
#[derive(Clone, Debug)]
pub struct Source {
    /// The source's `targetRevision`: a branch, tag, range or commit. It is empty if the source names none.
    pub target: String,
    /// All other fields that are set.
    rest: Map<String, Value>,
}

impl Source {
    /// Decodes a source from its protobuf message.
    ///
    /// # Errors
    /// [`Error::Malformed`]
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let mut rest = schema::decode(SOURCE, bytes)?;
        let target = match rest.remove(TARGET) {
            Some(Value::String(target)) => target,
            _ => String::new(),
        };
        Ok(Self { target, rest })
    }

    /// Returns the source's directory in its repository, which is empty if it names none.
    pub fn path(&self) -> &str {
        self.rest.get("path").and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns true if both sources are equal except for `targetRevision`, and so give the same manifests at the same commit.
    pub fn is_same(&self, other: &Self) -> bool {
        self.rest == other.rest
    }

    /// Returns the URL of the source's Git repository, or `None` for a Helm chart or an OCI image.
    pub(crate) fn git_url(&self) -> Option<&str> {
        let url = self.rest.get("repoURL")?.as_str()?;
        (!self.rest.contains_key("chart") && !url.starts_with("oci://")).then_some(url)
    }

    /// Returns the source's `ref`: the name by which other sources refer to its files, without the `$`. Returns `None` if it has
    /// none.
    pub fn reference(&self) -> Option<&str> {
        self.rest.get("ref")?.as_str()
    }
}

#[cfg(test)]
mod tests;
