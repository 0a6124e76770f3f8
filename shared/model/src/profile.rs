//! The role and capabilities that an agent states. They are shown and published, and decide nothing.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::selector::is_label_text;

/// The annotation of the cluster Secret that shows an agent's role.
pub const ROLE: &str = "tiphys.io/role";
/// The annotation of the cluster Secret that shows an agent's capabilities, separated by commas.
pub const CAPABILITIES: &str = "tiphys.io/capabilities";
/// The largest number of capabilities of one agent. They are sent in gRPC metadata, which some proxies limit to 8 KiB.
pub const MAX_CAPABILITIES: usize = 16;

/// An agent's `--role` and `--capabilities`: free words with which operators describe it. The role is empty if not set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Profile {
    pub role: String,
    pub capabilities: BTreeSet<String>,
}

impl Profile {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Drops a role or capability that is not a valid label value, and all capabilities beyond [`MAX_CAPABILITIES`].
    #[must_use]
    pub fn bounded(self) -> Self {
        let capabilities = self.capabilities.into_iter().filter(|text| is_label_text(text));
        Self {
            role: if is_label_text(&self.role) { self.role } else { String::new() },
            capabilities: capabilities.take(MAX_CAPABILITIES).collect(),
        }
    }

    /// Returns the annotations that show this profile on the cluster Secret. Those with an empty value are left out.
    pub fn annotations(&self) -> impl Iterator<Item = (String, String)> {
        let capabilities = Vec::from_iter(self.capabilities.iter().map(String::as_str)).join(",");
        let all = [(ROLE.to_owned(), self.role.clone()), (CAPABILITIES.to_owned(), capabilities)];
        all.into_iter().filter(|(_, value)| !value.is_empty())
    }
}
