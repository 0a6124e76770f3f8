//! The key `session:` of a command file.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU16;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tiphys_model::text::joined;
use tiphys_runs::{Name, length};

use super::Provider;

const DEFAULT_TTL: Duration = Duration::from_hours(8);
const MAX_TTL: Duration = Duration::from_hours(366 * 24);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{:?} is not a provider; write one of {}", .0, joined(Provider::ALL.iter().map(|it| it.as_str()), ""))]
    Provider(String),
    #[error("{0:?} is not a size; write a whole number with Mi, Gi or Ti")]
    Size(String),
    #[error("{0:?} is not a number of CPUs; write 0.01 to 1000, such as 2 or 500m")]
    Cpu(String),
    #[error("ttl: {0}")]
    Ttl(String),
    #[error("ttl: write 1s to 366d")]
    TtlRange,
    #[error("maxTtl: write a duration from ttl to 366d")]
    MaxTtl,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Spec {
    pub(crate) provider: Option<Provider>,
    pub(crate) image: Option<String>,
    pub(crate) memory: Option<Size>,
    pub(crate) cpu: Option<Cpu>,
    pub(crate) disk: Option<Size>,
    pub(crate) ttl: Option<String>,
    #[serde(rename = "maxTtl", skip_serializing_if = "Option::is_none")]
    pub(crate) max_ttl: Option<String>,
    /// Further arguments of `docker create` or QEMU, or lines of LXC's configuration.
    pub(crate) options: Vec<String>,
    /// Further fields of the pod's spec.
    pub(crate) pod: Map<String, Value>,
    /// Further fields of its container.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub(crate) container: Map<String, Value>,
    pub(crate) services: BTreeMap<Name, ServiceSpec>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ServiceSpec {
    pub(crate) port: NonZeroU16,
    /// Empty if the image or a user starts the service.
    #[serde(default)]
    pub(crate) argv: Vec<String>,
    /// A program that exits with 0 while the service is healthy.
    #[serde(default)]
    pub(crate) check: Vec<String>,
}

impl Provider {
    /// Whether it uses a key that not all providers have.
    pub(crate) fn takes(self, key: &str) -> bool {
        let keys: &[&str] = match self {
            Self::Kubernetes => &["image", "memory", "cpu", "disk", "pod", "container"],
            Self::Docker | Self::Podman | Self::Qemu => &["image", "memory", "cpu", "disk", "options"],
            Self::Lxc => &["image", "memory", "cpu", "options"],
            Self::Process => &[],
        };
        keys.contains(&key)
    }
}

impl Spec {
    pub(crate) fn image(&self) -> &str {
        self.image.as_deref().unwrap_or_default()
    }

    pub(crate) fn ttl(&self) -> Result<Duration, Error> {
        match self.ttl.as_deref().map_or(Ok(DEFAULT_TTL), length) {
            Ok(ttl) if (Duration::from_secs(1)..=MAX_TTL).contains(&ttl) => Ok(ttl),
            Ok(_) => Err(Error::TtlRange),
            Err(mistake) => Err(Error::Ttl(mistake)),
        }
    }

    /// The longest life of a session that is extended.
    pub(crate) fn max_ttl(&self) -> Result<Duration, Error> {
        let ttl = self.ttl()?;
        let most = self.max_ttl.as_deref().map_or_else(|| Ok(MAX_TTL.min(10 * ttl)), length);
        most.ok().filter(|most| (ttl..=MAX_TTL).contains(most)).ok_or(Error::MaxTtl)
    }

    /// The keys that are wrong, or that the provider would ignore.
    pub(crate) fn mistakes(&self, provider: Provider) -> Vec<String> {
        let has_path = matches!(provider, Provider::Lxc | Provider::Qemu);
        let given = [
            ("image", "use", self.image.is_some()),
            ("memory", "enforce", self.memory.is_some()),
            ("cpu", "enforce", self.cpu.is_some()),
            ("disk", "enforce", self.disk.is_some()),
            ("options", "use", !self.options.is_empty()),
            ("pod", "use", !self.pod.is_empty()),
            ("container", "use", !self.container.is_empty()),
        ];
        let mut mistakes = Vec::from_iter(self.max_ttl().err().map(|error| error.to_string()));
        for (key, verb, _) in given.into_iter().filter(|(key, _, is_given)| *is_given && !provider.takes(key))
        {
            mistakes.push(format!(
                "{key}: the provider {provider} cannot {verb} it; remove it, or choose another"
            ));
        }
        let image = self.image();
        if provider != Provider::Process && (image.is_empty() || image.starts_with('-')) {
            mistakes.push(format!("image: the provider {provider} needs one"));
        } else if has_path && (!image.starts_with('/') || image.contains([':', '\n'])) {
            mistakes.push(format!("image: the provider {provider} needs an absolute path without a colon"));
        }
        if provider == Provider::Qemu && self.cpu.is_some_and(|Cpu(millis)| millis % 1000 != 0) {
            mistakes.push("cpu: a virtual machine has whole CPUs".to_owned());
        }
        for key in super::kubernetes::OWN_FIELDS.iter().filter(|key| self.pod.contains_key(**key)) {
            mistakes.push(format!("pod: the runner sets {key}; remove it"));
        }
        for key in
            super::kubernetes::OWN_CONTAINER_FIELDS.iter().filter(|key| self.container.contains_key(**key))
        {
            mistakes.push(format!("container: the runner sets {key}; remove it"));
        }
        mistakes
    }
}

/// A number of bytes, of at least 1 MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Size(pub(crate) u64);

const UNITS: [(&str, u32); 3] = [("Ti", 40), ("Gi", 30), ("Mi", 20)];

impl FromStr for Size {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let read = |(unit, shift): (&str, u32)| {
            text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(1 << shift)
        };
        let bytes = UNITS.into_iter().find_map(read).filter(|bytes| *bytes > 0);
        bytes.map(Self).ok_or_else(|| Error::Size(text.to_owned()))
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let exact = UNITS.into_iter().find(|(_, shift)| self.0.trailing_zeros() >= *shift);
        let (unit, shift) = exact.unwrap_or(UNITS[2]);
        write!(f, "{}{unit}", self.0.div_ceil(1 << shift))
    }
}

/// Thousandths of a processor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Cpu(pub(crate) u32);

impl FromStr for Cpu {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let (number, scale) = text.strip_suffix('m').map_or((text, 1000.0), |number| (number, 1.0));
        let millis = number.parse::<f64>().map(|number| (number * scale).round());
        match millis {
            // The kernel takes no quota below a hundredth of its period.
            Ok(millis) if (10.0..=1e6).contains(&millis) => Ok(Self(millis as u32)),
            _ => Err(Error::Cpu(text.to_owned())),
        }
    }
}

impl fmt::Display for Cpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", f64::from(self.0) / 1000.0)
    }
}

macro_rules! as_text {
    ($($name:ty),*) => {$(
        impl TryFrom<String> for $name {
            type Error = Error;

            fn try_from(text: String) -> Result<Self, Error> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    )*};
}

as_text!(Size, Cpu, Provider);
