//! The versions of the agent, of Argo CD and of Kubernetes on a cluster, and how they are read from texts.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A stored version has at most this many bytes, because an agent chooses the text and the registry's size is limited.
pub const MAX_VERSION_BYTES: usize = 32;

/// The versions that run on a cluster, as its agent has last reported them. An unknown one is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Versions {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub agent: String,
    /// The tag of the image of the cluster's application controller.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub argocd: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kubernetes: String,
}

impl Versions {
    /// Returns true if no version is known.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The first two numbers of a version, by which releases of Argo CD and Kubernetes are supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MinorVersion {
    pub major: u32,
    pub minor: u32,
}

impl MinorVersion {
    /// Reads a text such as `v3.4.3` or `1.33`. Returns `None` if it does not begin with two numbers.
    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.trim_start_matches('v').split('.');
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some(Self { major, minor })
    }
}

impl fmt::Display for MinorVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

/// Returns the tag in the reference to an image, or `None` if it has none.
pub fn image_tag(image: &str) -> Option<&str> {
    let name = image.split('@').next()?;
    // A colon before a slash belongs to the port of the registry.
    let (_, tag) = name.rsplit('/').next()?.split_once(':')?;
    Some(tag)
}

/// Returns the tag of Argo CD's image, such as `v3.4.3`. Returns `None` if the tag is no version, or if the image has another
/// name, because distributions number their own versions.
pub fn argocd_version(image: &str) -> Option<&str> {
    image_tag(image).filter(|tag| image.contains("/argocd:") && MinorVersion::parse(tag).is_some())
}

/// Returns a version that a peer has sent, without the characters that versions do not have, and cut to [`MAX_VERSION_BYTES`].
pub fn sanitized(version: &str) -> String {
    let is_allowed = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '+' | '_');
    version.chars().filter(is_allowed).take(MAX_VERSION_BYTES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_read_only_from_tags_of_argo_cds_image() {
        for (image, expected) in [
            ("quay.io/argoproj/argocd:v3.3.2", Some("v3.3.2")),
            ("mirror:5000/argocd:3.10.0-rc1@sha256:ab", Some("3.10.0-rc1")),
            ("quay.io/argoproj/argocd:latest", None),
            ("quay.io/argoproj/argocd@sha256:ab", None),
            ("example.com/gitops/argocd-rhel9:v1.18.0", None),
        ] {
            assert_eq!(argocd_version(image), expected, "{image}");
        }
    }

    #[test]
    fn minor_versions_are_compared_as_numbers() {
        assert!(MinorVersion::parse("3.10.0-rc1") > MinorVersion::parse("v3.9.4"));
        assert_eq!(["", "v3", "unknown"].map(MinorVersion::parse), [None; 3]);
    }

    #[test]
    fn version_of_a_peer_is_bounded_and_plain() {
        assert_eq!(sanitized("v0.9.0-rc.1+a_b"), "v0.9.0-rc.1+a_b");
        assert_eq!(sanitized("1.\"2\n\u{202e}.3"), "1.2.3");
        assert_eq!(sanitized(&"9".repeat(100)).len(), MAX_VERSION_BYTES);
    }
}
