//! The words with which Argo CD describes health, sync status and the phase of an operation.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// An unknown word is cut to this many bytes, because a cluster chooses it, and it becomes a column of tables and a label of metrics.
const MAX_WORD_BYTES: usize = 64;

/// Declares an enum whose variants are spelled as Argo CD spells them.
macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(from = "String", into = "String")]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
            /// A word that Tiphys does not know, such as one of a newer Argo CD.
            Other(String),
        }

        impl $name {
            /// Reads a field. Returns `None` unless it is a string.
            pub(super) fn read(json: &Value) -> Option<Self> {
                json.as_str().map(Self::from)
            }

            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => stringify!($variant),)*
                    Self::Other(word) => word,
                }
            }
        }

        impl From<&str> for $name {
            fn from(word: &str) -> Self {
                match word {
                    $(stringify!($variant) => Self::$variant,)*
                    _ => Self::Other(word[..word.floor_char_boundary(MAX_WORD_BYTES)].to_owned()),
                }
            }
        }

        impl From<String> for $name {
            fn from(word: String) -> Self {
                Self::from(word.as_str())
            }
        }

        impl From<$name> for String {
            fn from(state: $name) -> Self {
                state.as_str().to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }
    };
}

words! {
    /// The health of an Application, or of one of its resources.
    HealthStatus {
        Healthy,
        Progressing,
        Suspended,
        Degraded,
        /// The resource is in Git, but not on the cluster.
        Missing,
        Unknown,
    }
}

words! {
    /// Whether an Application, or one of its resources, is on the cluster as it is in Git.
    SyncStatus {
        Synced,
        OutOfSync,
        /// Argo CD could not compare the two.
        Unknown,
    }
}

words! {
    /// How far an operation has come.
    OperationPhase {
        Running,
        /// A user has asked to stop the operation, and Argo CD has not finished that.
        Terminating,
        Succeeded,
        /// The sync ran, and a resource or a hook failed.
        Failed,
        /// Argo CD could not run the sync.
        Error,
    }
}

impl SyncStatus {
    /// Returns true if Argo CD has compared Git with the cluster, whatever the result.
    pub fn is_compared(&self) -> bool {
        matches!(self, Self::Synced | Self::OutOfSync)
    }
}

impl OperationPhase {
    pub fn has_failed(&self) -> bool {
        matches!(self, Self::Failed | Self::Error)
    }

    pub fn has_ended(&self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_word_is_kept_up_to_its_limit() {
        assert_eq!(HealthStatus::from("Dormant").as_str(), "Dormant");
        assert_eq!(HealthStatus::from("ä".repeat(500_000)).as_str(), "ä".repeat(32));
    }
}
