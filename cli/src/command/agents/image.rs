//! The image of an agent, which follows from that of its principal.

use super::helm_values::{HelmValues, VERSION};

/// The image that an agent gets from its principal.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Image<'a> {
    pub(super) repository: &'a str,
    pub(super) version: Version<'a>,
}

/// The version of an agent's image. Helm keeps a tag or a digest through all later upgrades, so one is given only if the chart
/// would choose another image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version<'a> {
    OfChart,
    Tag(&'a str),
    Digest(&'a str),
}

impl<'a> Image<'a> {
    /// Splits the reference to the principal's image. `is_published` says that the agent gets the published chart, which names the
    /// digest of its release as the principal's chart does.
    pub(super) fn of(reference: &'a str, is_published: bool) -> Self {
        let (name, digest) = match reference.split_once('@') {
            Some((name, digest)) => (name, Some(digest)),
            None => (reference, None),
        };
        let (repository, tag) = match name.rsplit_once(':') {
            // A colon before a slash belongs to the port of the registry.
            Some((repository, tag)) if !tag.contains('/') => (repository, tag),
            _ => (name, "latest"),
        };
        let version = match digest {
            Some(_) if is_published => Version::OfChart,
            Some(digest) => Version::Digest(digest),
            None if tag == VERSION => Version::OfChart,
            None => Version::Tag(tag),
        };
        Self { repository, version }
    }

    /// Returns the tag, if the chart would choose another.
    pub(super) fn pinned_tag(&self) -> Option<&'a str> {
        match self.version {
            Version::Tag(tag) => Some(tag),
            Version::OfChart | Version::Digest(_) => None,
        }
    }

    /// Sets the tag or the digest, if the chart would choose another.
    pub(super) fn pin(&self, values: &mut HelmValues) {
        match self.version {
            Version::OfChart => {}
            Version::Digest(digest) => values.set("image.digest", digest),
            Version::Tag(tag) => {
                values.set("image.tag", tag);
                // A published chart has a digest, which would override the tag.
                values.set("image.digest", "");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_is_pinned_only_if_the_chart_has_another() {
        let of_release = format!("tiphys:{VERSION}");
        for (reference, is_published, repository, version) in [
            (of_release.as_str(), false, "tiphys", Version::OfChart),
            ("tiphys:patched", true, "tiphys", Version::Tag("patched")),
            ("registry:5000/tiphys", false, "registry:5000/tiphys", Version::Tag("latest")),
            ("registry:5000/tiphys:1@sha256:ab", false, "registry:5000/tiphys", Version::Digest("sha256:ab")),
            ("mirror/tiphys@sha256:ab", true, "mirror/tiphys", Version::OfChart),
        ] {
            assert_eq!(Image::of(reference, is_published), Image { repository, version }, "{reference}");
        }
    }
}
