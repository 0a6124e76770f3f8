//! Keys of Argo CD's Redis cache that belong to one Application.
//!
//! The form is `app|resources-tree|NAME|1.8.3.gz`. `NAME` is `NAMESPACE_NAME` for an Application outside Argo CD's own
//! namespace. If Argo CD splits a large tree into shards, the number of the shard precedes the version. Publish/subscribe
//! channels have names of the same form without `.gz`.

use super::cluster::CACHE_VERSION;

/// The prefix of the key under which Argo CD caches the live and desired state of an Application's resources.
const MANAGED_RESOURCES: &str = "app|managed-resources|";
/// The prefix of the key under which Argo CD caches the resource tree of an Application.
const RESOURCES_TREE: &str = "app|resources-tree|";
/// Keys with more bytes than this are not parsed. Argo CD writes none that are as long.
const MAX_LENGTH: usize = 1024;

/// A parsed Redis key of an Application's resource tree or managed resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheKey<'a> {
    prefix: &'static str,
    /// The namespace of the Application, or `None` if it is in Argo CD's own namespace.
    pub namespace: Option<&'a str>,
    pub name: &'a str,
    /// The part after the name, such as `1.8.3.gz`.
    suffix: &'a str,
}

impl<'a> CacheKey<'a> {
    /// Parses a key. Returns `None` unless it is that of one Application's resource tree or managed resources, in a form that
    /// Argo CD would write.
    pub fn parse(key: &'a str) -> Option<Self> {
        if key.len() > MAX_LENGTH {
            return None;
        }
        let prefix =
            [MANAGED_RESOURCES, RESOURCES_TREE].into_iter().find(|prefix| key.starts_with(prefix))?;
        let (application, suffix) = key[prefix.len()..].split_once('|')?;
        // The split is unambiguous, because neither namespaces nor names have underscores.
        let (namespace, name) = match application.split_once('_') {
            Some((namespace, name)) => (Some(namespace), name),
            None => (None, application),
        };
        let is_valid = is_suffix(suffix) && namespace.is_none_or(is_name) && is_name(name);
        is_valid.then_some(Self { prefix, namespace, name, suffix })
    }

    /// Returns the channel on which Argo CD announces changes of this resource tree, or `None` if this is no tree's key.
    pub fn tree_channel(&self) -> Option<String> {
        if self.prefix != RESOURCES_TREE {
            return None;
        }
        let version = self.suffix.rsplit('|').next()?;
        let version = version.strip_suffix(".gz").unwrap_or(version);
        // Argo CD names the channel after the key of the managed resources, not after that of the tree.
        let channel = CacheKey { prefix: MANAGED_RESOURCES, suffix: version, ..*self };
        Some(channel.in_namespace(self.namespace))
    }

    /// Returns the key under which the Argo CD that uses this key keeps the resource tree of another Application, or its first
    /// shard. `None` means Argo CD's own namespace.
    pub fn tree_of(&self, namespace: Option<&str>, name: &str) -> String {
        let version = self.suffix.rsplit('|').next().unwrap_or_default();
        CacheKey { prefix: RESOURCES_TREE, namespace, name, suffix: version }.in_namespace(namespace)
    }

    /// Returns the name by which Argo CD tracks the Application's resources: `NAME`, or `NAMESPACE_NAME`.
    pub fn instance_name(&self) -> String {
        match self.namespace {
            Some(namespace) => format!("{namespace}_{}", self.name),
            None => self.name.to_owned(),
        }
    }

    /// Returns true if Argo CD expects the value of this key to be compressed with gzip.
    pub fn is_compressed(&self) -> bool {
        self.suffix.ends_with(".gz")
    }

    /// Returns this key as it would be if the Application were in `namespace`. `None` means Argo CD's own namespace.
    pub fn in_namespace(&self, namespace: Option<&str>) -> String {
        let application = CacheKey { namespace, ..*self }.instance_name();
        format!("{}{application}|{}", self.prefix, self.suffix)
    }
}

/// Returns the keys under which Argo CD may keep the resource tree of an Application, or its first shard: with compression, which
/// is the default, and without. `None` means Argo CD's own namespace.
pub fn tree_keys(namespace: Option<&str>, name: &str) -> [String; 2] {
    with_and_without_compression(RESOURCES_TREE, namespace, name)
}

/// Like [`tree_keys`], for the live and desired state of an Application's resources.
pub fn managed_resources_keys(namespace: Option<&str>, name: &str) -> [String; 2] {
    with_and_without_compression(MANAGED_RESOURCES, namespace, name)
}

fn with_and_without_compression(prefix: &'static str, namespace: Option<&str>, name: &str) -> [String; 2] {
    let key = CacheKey { prefix, namespace, name, suffix: CACHE_VERSION };
    let plain = key.in_namespace(namespace);
    [format!("{plain}.gz"), plain]
}

fn is_suffix(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'|'))
}

fn is_name(text: &str) -> bool {
    (1..=253).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-".contains(&byte))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_application_keys_are_parsed() {
        let parts = |key| CacheKey::parse(key).map(|key| (key.namespace, key.name));
        assert_eq!(parts("app|managed-resources|edge_shop|1.8.3"), Some((Some("edge"), "shop")));
        assert_eq!(parts("app|resources-tree|shop|1.8.3.gz"), Some((None, "shop")));
        assert_eq!(parts("app|resources-tree|edge_shop|2|1.8.3.gz"), Some((Some("edge"), "shop")));
        for other in [
            "",
            "app|resources-tree|",
            "app|resources-tree|shop",
            "app|resources-tree|shop|",
            "app|resources-tree||1.8.3",
            "app|resources-tree|_shop|1.8.3",
            "app|resources-tree|edge_|1.8.3",
            "app|resources-tree|edge_a_b|1.8.3",
            "app|resources-tree|Edge_shop|1.8.3",
            "app|resources-tree|edge_shop|1.8.3\r\n",
            "app|resources-tree-of|edge_shop|1.8.3",
            "mfst|annotation:app.kubernetes.io/instance|edge_shop|abc|guestbook|1|1.8.3.gz",
            "cluster|info|https://kubernetes.default.svc|1.8.3.gz",
            "git-refs|https://example.com/a_b|1.8.3",
            "new-revoked-token",
        ] {
            assert_eq!(CacheKey::parse(other), None, "{other}");
        }
        assert_eq!(CacheKey::parse(&format!("app|resources-tree|a|{}", "1".repeat(1024))), None);
    }

    #[test]
    fn tree_parts_share_one_channel() {
        let channel = |key| CacheKey::parse(key).unwrap().tree_channel();
        for key in ["app|resources-tree|edge_shop|1.8.3.gz", "app|resources-tree|edge_shop|2|1.8.3"] {
            assert_eq!(channel(key).as_deref(), Some("app|managed-resources|edge_shop|1.8.3"), "{key}");
        }
        assert_eq!(channel("app|managed-resources|edge_shop|1.8.3.gz"), None);
    }

    #[test]
    fn tree_of_another_application_has_the_same_version() {
        let shard = CacheKey::parse("app|resources-tree|edge_shop|2|1.8.3.gz").unwrap();
        assert_eq!(shard.tree_of(Some("far"), "cart"), "app|resources-tree|far_cart|1.8.3.gz");
        let plain = CacheKey::parse("app|resources-tree|edge_shop|1.8.3").unwrap();
        assert_eq!(plain.tree_of(None, "cart"), "app|resources-tree|cart|1.8.3");
    }

    proptest! {
        #[test]
        fn key_in_other_namespace_keeps_its_application(
            namespace in proptest::option::of("[a-z][a-z0-9-]{0,9}"),
            there in proptest::option::of("[a-z][a-z0-9-]{0,9}"),
            name in "[a-z][a-z0-9.-]{0,9}", tree in any::<bool>(), part in proptest::option::of(1_u8..9),
        ) {
            let application = namespace.iter().chain([&name]).map(String::as_str).collect::<Vec<_>>().join("_");
            let kind = if tree { "resources-tree" } else { "managed-resources" };
            let part = part.map(|part| format!("{part}|")).unwrap_or_default();
            let key = format!("app|{kind}|{application}|{part}1.8.3.gz");
            let parsed = CacheKey::parse(&key).unwrap();
            prop_assert_eq!((parsed.namespace, parsed.name), (namespace.as_deref(), name.as_str()));
            let moved = parsed.in_namespace(there.as_deref());
            prop_assert_eq!(CacheKey::parse(&moved).unwrap().namespace, there.as_deref());
            prop_assert_eq!(CacheKey::parse(&moved).unwrap().in_namespace(namespace.as_deref()), key);
        }

        #[test]
        fn parsed_key_is_restored_unchanged(key in "(app\\|(resources-tree|managed-resources)\\|)?[a-c_|.1]{0,12}") {
            if let Some(parsed) = CacheKey::parse(&key) {
                prop_assert_eq!(parsed.in_namespace(parsed.namespace), key);
            }
        }
    }
}
