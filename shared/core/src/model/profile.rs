//! The role and capabilities that an agent states. They are shown and published, and decide nothing.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::selector::is_label_text;

/// Annotations of the cluster Secret. The capabilities are separated by commas.
pub const ROLE: &str = "tiphys.io/role";
pub const CAPABILITIES: &str = "tiphys.io/capabilities";
/// It travels in gRPC metadata, which some proxies limit to 8 KiB.
pub const MAX_CAPABILITIES: usize = 16;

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

    /// Without texts that could not be the value of a label, and within [`MAX_CAPABILITIES`].
    #[must_use]
    pub fn bounded(self) -> Self {
        let capabilities = self.capabilities.into_iter().filter(|text| is_label_text(text));
        Self {
            role: Some(self.role).filter(|text| is_label_text(text)).unwrap_or_default(),
            capabilities: capabilities.take(MAX_CAPABILITIES).collect(),
        }
    }

    /// Only those with a value.
    pub fn annotations(&self) -> impl Iterator<Item = (String, String)> {
        let capabilities = Vec::from_iter(self.capabilities.iter().map(String::as_str)).join(",");
        let all = [(ROLE.to_owned(), self.role.clone()), (CAPABILITIES.to_owned(), capabilities)];
        all.into_iter().filter(|(_, value)| !value.is_empty())
    }
}
