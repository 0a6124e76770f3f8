use std::collections::BTreeMap;

use clap::ValueEnum;
use tiphys_model::value::InvalidValue;
use tracing::level_filters::LevelFilter;

use super::Problems;

/// Log format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Lines for people.
    Text,
    /// One JSON object per line, for machines.
    Json,
}

/// The parsed `--log-level`: a default level, and other levels for single components.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLevels {
    pub default: LevelFilter,
    pub components: BTreeMap<String, LevelFilter>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Logging {
    pub format: LogFormat,
    pub levels: LogLevels,
}

impl Logging {
    /// Checks the logging options. `levels` are the values of `--log-level`.
    pub fn new(levels: &[String], format: LogFormat) -> Result<Self, Problems> {
        let levels = LogLevels::new(levels.iter().map(String::as_str)).map_err(|mistakes| {
            Problems(mistakes.into_iter().map(|invalid| ("--log-level", invalid).into()).collect())
        })?;
        Ok(Self { format, levels })
    }
}

/// The components of argocd-agent's `--log-level`, with the modules that do their work here.
const COMPONENTS: [(&str, &str); 16] = [
    ("grpc-event", "tiphys_sync::session"),
    ("grpc-event", "tiphys_net::transport"),
    ("grpc-event", "tiphys_principal::fleet::admission::authenticator"),
    ("grpc-event", "tiphys_principal::app"),
    ("grpc-event", "tiphys_principal::fleet::onboarding::login"),
    ("grpc-event", "tiphys_agent::fleet::sessions"),
    ("informer-event-buffer", "tiphys_kube"),
    ("informer-event-buffer", "tiphys_sync::reconciler"),
    ("redis-proxy", "tiphys_sync::redis"),
    ("redis-proxy", "tiphys_principal::proxies::redis"),
    ("redis-proxy", "tiphys_agent::proxies::redis"),
    ("resource-proxy", "audit"),
    ("resource-proxy", "tiphys_net::http"),
    ("resource-proxy", "tiphys_net::transport::tunnel"),
    ("resource-proxy", "tiphys_principal::proxies::resource"),
    ("resource-proxy", "tiphys_agent::proxies::resource"),
];

impl LogLevels {
    /// Parses entries of the forms `level` and `component=level`. The last level without a component is the default, or
    /// `info` if there is none. An unknown level is an error, but an unknown component is not.
    pub fn new<'a>(entries: impl IntoIterator<Item = &'a str>) -> Result<Self, Vec<InvalidValue>> {
        let mut levels = Self { default: LevelFilter::INFO, components: BTreeMap::new() };
        let mut invalid = Vec::new();
        for entry in entries.into_iter().map(str::trim).filter(|entry| !entry.is_empty()) {
            let (component, text) = match entry.split_once('=') {
                Some((component, text)) => (Some(component.trim()), text.trim()),
                None => (None, entry),
            };
            match (level(text), component) {
                (Some(level), None) => levels.default = level,
                (Some(level), Some(component)) => {
                    levels.components.insert(component.to_owned(), level);
                }
                (None, _) => invalid.push(InvalidValue::new(
                    format!("log level {text:?} does not exist"),
                    "use one of fatal, error, warn, info, debug, trace",
                )),
            }
        }
        if invalid.is_empty() { Ok(levels) } else { Err(invalid) }
    }

    /// Returns the components that were given a level but do not exist.
    pub fn unknown_components(&self) -> impl Iterator<Item = &str> {
        let unknown = |name: &&str| COMPONENTS.iter().all(|(known, _)| known != name);
        self.components.keys().map(String::as_str).filter(unknown)
    }

    /// Translates the levels into directives for `tracing_subscriber::filter::Targets`, with a level for each module.
    /// Libraries never log below info, and unknown components are left out.
    pub fn directives(&self) -> String {
        // Libraries log too much at debug and trace, including messages and headers with secrets: they stay at info.
        let libraries = self.default.min(LevelFilter::INFO);

        // kube's client module would log the whole content of objects that it cannot parse, so it is turned off, except
        // for two submodules.
        let mut directives = format!("{libraries},kube_client::client=off");
        for module in ["kube_client::client::builder", "kube_client::client::tls"] {
            directives.push_str(&format!(",{module}={libraries}"));
        }

        // The clients of NATS and Kafka log each attempt and each connection. Our own lines report their errors with a
        // remedy, so theirs are only shown at debug and trace.
        let is_verbose = self.default > libraries;
        let brokers = if is_verbose { libraries } else { LevelFilter::OFF };
        directives.push_str(&format!(",async_nats={brokers},krafka={brokers}"));

        if is_verbose {
            // `tiphys` is a prefix of the names of all our crates.
            directives.push_str(&format!(",tiphys={}", self.default));
        }
        for (name, module) in COMPONENTS {
            if let Some(level) = self.components.get(name) {
                directives.push_str(&format!(",{module}={level}"));
            }
        }
        directives
    }
}

impl std::fmt::Display for LogLevels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.default)?;
        for (name, level) in &self.components {
            write!(f, ",{name}={level}")?;
        }
        Ok(())
    }
}

fn level(text: &str) -> Option<LevelFilter> {
    match text.to_ascii_lowercase().as_str() {
        // Go's logger has levels above error. They all mean error here.
        "panic" | "fatal" | "error" => Some(LevelFilter::ERROR),
        "warn" | "warning" => Some(LevelFilter::WARN),
        "" | "info" => Some(LevelFilter::INFO),
        "debug" => Some(LevelFilter::DEBUG),
        "trace" => Some(LevelFilter::TRACE),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_parsed_by_component() {
        let levels = LogLevels::new(["debug", " grpc-event = trace", "nothing=warn", ""]).unwrap();
        assert_eq!(levels.default, LevelFilter::DEBUG);
        assert_eq!(levels.unknown_components().collect::<Vec<_>>(), ["nothing"]);
        assert!(levels.directives().starts_with("info,kube_client::client=off,"));
        assert!(levels.directives().contains(",tiphys=debug,"));
        assert!(levels.directives().contains(",tiphys_sync::session=trace"));
        assert_eq!(LogLevels::new(["loud", "a=quiet"]).unwrap_err().len(), 2);
    }
}
