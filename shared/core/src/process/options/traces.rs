use std::path::PathBuf;

use super::{HostPort, Problem};

/// A collector of OpenTelemetry traces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceCollector {
    /// The collector's endpoint for OTLP over gRPC.
    pub address: HostPort,
    /// If true, the connection to the collector does not use TLS.
    pub insecure: bool,
    /// The file with the CA of the collector's certificate. Without it, the system's trust store is used.
    pub ca: Option<PathBuf>,
}

/// Checks the options for the trace collector. `address` is `--otlp-address`, whose port defaults to 4317. Returns `None`
/// if no address is given.
pub fn trace_collector(
    address: Option<&str>,
    insecure: bool,
    ca: Option<PathBuf>,
) -> Result<Option<TraceCollector>, Problem> {
    const PORT: u16 = 4317;
    let Some(text) = address.map(str::trim).filter(|text| !text.is_empty()) else { return Ok(None) };
    let invalid = |what: String| Problem::new(what, "give host:port, such as --otlp-address collector:4317");
    if text.contains("://") {
        return Err(invalid(format!("--otlp-address {text} is a URL")));
    }

    // The colons of an IPv6 address, with or without brackets, do not begin a port.
    let is_bare_ipv6 = text.parse::<std::net::Ipv6Addr>().is_ok();
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !is_bare_ipv6 && !port.ends_with(']') => {
            let port =
                port.parse().map_err(|_| invalid(format!("--otlp-address {text} has an invalid port")))?;
            (host, port)
        }
        _ => (text, PORT),
    };
    match HostPort::new(host, port) {
        Ok(address) => Ok(Some(TraceCollector { address, insecure, ca })),
        Err(error) => Err(Problem::new(format!("--otlp-address {text}: {}", error.message), error.remedy)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collector_address_gets_default_port() {
        let read = |text: &str| {
            trace_collector(Some(text), true, None).map(|found| found.unwrap().address.to_string())
        };
        assert_eq!(trace_collector(None, false, None), Ok(None));
        assert_eq!(trace_collector(Some(""), false, None), Ok(None));
        for (text, address) in [
            ("localhost:4317", "localhost:4317"),
            ("tempo.monitoring.svc", "tempo.monitoring.svc:4317"),
            ("[::1]:9", "[::1]:9"),
            ("::1", "[::1]:4317"),
        ] {
            assert_eq!(read(text).as_deref(), Ok(address), "{text}");
        }
        for wrong in ["http://localhost:4317", "localhost:", "localhost:x", ":4317", "localhost:0", "a b:1"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
