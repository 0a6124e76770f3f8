//! The version of Argo CD that a container runs.

use std::fmt;

use k8s_openapi::api::core::v1::Container;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    pub(super) major: u32,
    pub(super) minor: u32,
}

impl Version {
    /// Returns the version in the tag of Argo CD's image. Returns `None` if the tag has none, or if the image has another name,
    /// because distributions number their own versions.
    pub(super) fn of(container: &Container) -> Option<Self> {
        let (_, tag) = container.image.as_deref()?.split_once("/argocd:")?;
        let mut numbers = tag.trim_start_matches('v').split('.');
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some(Self { major, minor })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_read_only_from_tags_of_argo_cds_image() {
        for (image, expected) in [
            ("quay.io/argoproj/argocd:v3.3.2", Some(Version { major: 3, minor: 3 })),
            ("mirror:5000/argocd:3.10.0-rc1@sha256:ab", Some(Version { major: 3, minor: 10 })),
            ("quay.io/argoproj/argocd:latest", None),
            ("quay.io/argoproj/argocd@sha256:ab", None),
            ("example.com/gitops/argocd-rhel9:v1.18.0", None),
        ] {
            let container = Container { image: Some(image.to_owned()), ..Container::default() };
            assert_eq!(Version::of(&container), expected, "{image}");
        }
    }
}
