//! Errors of connecting to a principal, with a remedy for the operator.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use rustls::{AlertDescription, CertificateError};
use tiphys_model::text;

use super::bus;

/// The value of `during` in an [`Error::Timeout`] if the other side has not even accepted the connection.
pub(super) const CONNECTING: &str = "connecting";

/// The reason why connecting to a principal failed. In all variants, `target` is the host and port that was dialled.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    #[error("{host:?} is neither a host name nor an address")]
    BadHost { host: String },
    #[error("cannot find {host}: {source} (check the address and the dns)")]
    NameNotFound { host: String, source: Arc<io::Error> },
    #[error("{target} refused the connection: nobody listens on this port, or a firewall rejects it")]
    Refused { target: String },
    #[error("{target} did not answer within {after:?} ({during}): {}", timeout_remedy(during))]
    Timeout {
        target: String,
        /// The step that took too long.
        during: &'static str,
        after: Duration,
    },
    #[error("cannot connect to {target}: {source}")]
    Network { target: String, source: Arc<io::Error> },
    #[error(
        "certificate of {target} is signed by an unknown ca: give this side the ca that signed it (or another \
         program uses this port)"
    )]
    UnknownIssuer { target: String },
    #[error(
        "certificate of {target} is not valid for this name, only for {}",
        text::joined(presented, "no name at all")
    )]
    NameMismatch {
        target: String,
        /// The names for which the certificate is valid.
        presented: Vec<String>,
    },
    #[error("certificate of {target} has expired: renew it there, or check this machine's clock")]
    Expired { target: String },
    #[error("certificate of {target} is not yet valid: check both machines' clocks")]
    NotYetValid { target: String },
    #[error("certificate of {target} cannot be used: {reason}")]
    BadCertificate { target: String, reason: String },
    #[error("{target} rejected our client certificate: {reason}")]
    ClientCertificateRejected { target: String, reason: &'static str },
    #[error("{target} requires a client certificate and none is configured here")]
    ClientCertificateRequired { target: String },
    #[error("{target} does not speak tls: wrong port, or it runs without tls (then use plaintext here too)")]
    NotTls { target: String },
    #[error("{target} speaks tls, but plaintext is configured here")]
    PlaintextToTls { target: String },
    #[error("{target} does not speak http/2: wrong port, or a proxy in between does not pass grpc")]
    NotHttp2 { target: String },
    #[error(
        "{target} does not accept grpc over websocket: {reason} (set --enable-websocket there too, or remove it \
         here)"
    )]
    NotWebSocket { target: String, reason: String },
    /// The principal or a proxy in between responded, but not with a WebSocket.
    #[error(
        "{target} answers with {status} instead of a websocket{}: set --enable-websocket there too, and let the \
         proxies in between pass websockets",
        quoted(said)
    )]
    WebSocketRefused {
        target: String,
        status: StatusCode,
        /// The text of the response's body. It is empty if the body had nothing to quote.
        said: String,
    },
    #[error("cannot go through the proxy {proxy} of HTTPS_PROXY: {reason}")]
    Proxy { proxy: String, reason: String },
    #[error("the proxy {proxy} of HTTPS_PROXY refused us: {reason}")]
    ProxyCredentials { proxy: String, reason: &'static str },
    #[error(
        "the proxy {proxy} of HTTPS_PROXY does not connect to {target}: it answers with {status}; allow it there, \
         or add the principal to NO_PROXY to connect directly"
    )]
    ProxyRefused { proxy: String, target: String, status: StatusCode },
    #[error("{target} and this side have no tls version or cipher suite in common: {reason}")]
    NoCommonTls { target: String, reason: String },
    #[error("{target} closed the connection {during}")]
    Closed { target: String, during: &'static str },
    #[error("tls with {target} failed: {reason}")]
    Tls { target: String, reason: String },
    #[error(transparent)]
    Bus(#[from] bus::Error),
}

/// The thing that must change before a retry can succeed: only time must pass; or a certificate or a permission at the NATS
/// broker must change, which needs no restart; or the configuration of either side must.
#[derive(PartialEq, Eq)]
enum Remedy {
    Time,
    /// A certificate must be replaced, or the NATS broker's files or permissions. That can happen while the process runs.
    Certificates,
    Configuration,
}

impl Remedy {
    /// Returns the remedy for an HTTP status that refuses a connection. After a 5xx or 429, waiting may help: the proxy may
    /// be overloaded, or the principal behind it may be restarting.
    fn for_status(status: StatusCode) -> Self {
        let is_transient = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
        if is_transient { Self::Time } else { Self::Configuration }
    }
}

/// Returns the advice for a timeout in the step `during`. A timeout after connecting can mean a wrong MTU, because the
/// packets that open a connection are small, and those of the TLS handshake are the first large ones.
fn timeout_remedy(during: &str) -> &'static str {
    match during {
        CONNECTING => "check the address, routes and firewalls",
        _ => "it may be overloaded, or the path loses large packets (check its MTU)",
    }
}

fn quoted(said: &str) -> String {
    if said.is_empty() { String::new() } else { format!(" ({said:?})") }
}

/// Returns true if an I/O error of this kind means that the other side has closed the connection.
pub(super) fn is_hang_up(kind: io::ErrorKind) -> bool {
    matches!(
        kind,
        io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe
    )
}

impl Error {
    /// Returns this error's label value for metrics, and the thing that must change before a retry can succeed.
    fn classify(&self) -> (&'static str, Remedy) {
        match self {
            Self::BadHost { .. } => ("bad-host", Remedy::Configuration),
            Self::NameNotFound { .. } => ("name-not-found", Remedy::Time),
            Self::Refused { .. } => ("refused", Remedy::Time),
            Self::Timeout { .. } => ("timeout", Remedy::Time),
            Self::Network { .. } => ("network", Remedy::Time),
            Self::UnknownIssuer { .. } => ("unknown-issuer", Remedy::Certificates),
            Self::NameMismatch { .. } => ("name-mismatch", Remedy::Certificates),
            Self::Expired { .. } => ("expired", Remedy::Certificates),
            Self::NotYetValid { .. } => ("not-yet-valid", Remedy::Certificates),
            Self::BadCertificate { .. } => ("bad-certificate", Remedy::Certificates),
            Self::ClientCertificateRejected { .. } => ("client-certificate-rejected", Remedy::Certificates),
            Self::ClientCertificateRequired { .. } => ("client-certificate-required", Remedy::Certificates),
            Self::NotTls { .. } => ("not-tls", Remedy::Configuration),
            Self::PlaintextToTls { .. } => ("plaintext-to-tls", Remedy::Configuration),
            Self::NotHttp2 { .. } => ("not-http2", Remedy::Configuration),
            Self::NotWebSocket { .. } => ("not-websocket", Remedy::Configuration),
            Self::WebSocketRefused { status, .. } => ("not-websocket", Remedy::for_status(*status)),
            Self::Proxy { .. } => ("proxy", Remedy::Time),
            Self::ProxyCredentials { .. } => ("proxy-credentials", Remedy::Configuration),
            Self::ProxyRefused { status, .. } => ("proxy-refused", Remedy::for_status(*status)),
            Self::NoCommonTls { .. } => ("no-common-tls", Remedy::Configuration),
            Self::Closed { .. } => ("closed", Remedy::Time),
            Self::Tls { .. } => ("tls", Remedy::Configuration),
            Self::Bus(error) if error.is_transient() => ("bus", Remedy::Time),
            // The broker's files and permissions can change while processes run, just as certificates can.
            Self::Bus(_) => ("bus-refused", Remedy::Certificates),
        }
    }

    /// Returns the word that stands for this error in the labels of metrics.
    pub fn reason(&self) -> &'static str {
        let (reason, _remedy) = self.classify();
        reason
    }

    fn remedy(&self) -> Remedy {
        let (_reason, remedy) = self.classify();
        remedy
    }

    /// Returns true if a retry may succeed without a change of the configuration or the certificates.
    pub fn is_transient(&self) -> bool {
        self.remedy() == Remedy::Time
    }

    /// Returns true if a retry is useless until the configuration of either side changes. Errors about certificates and
    /// refusals by the NATS broker do not count, because their causes can be corrected while processes run.
    pub fn is_misconfiguration(&self) -> bool {
        self.remedy() == Remedy::Configuration
    }

    /// Returns true if the other side accepted the connection and then closed it or did not respond, as an overloaded
    /// server does.
    pub fn is_overload(&self) -> bool {
        match self {
            Self::Closed { .. } | Self::Bus(bus::Error::NoAnswer { .. }) => true,
            Self::Timeout { during, .. } => *during != CONNECTING,
            _ => false,
        }
    }

    /// Converts an error of opening a TCP connection.
    pub(super) fn from_connect(target: &str, error: io::Error) -> Self {
        let target = target.to_owned();
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused { target },
            _ => Self::Network { target, source: Arc::new(error) },
        }
    }

    /// Converts an I/O error of an open connection, which may wrap an error of rustls or of the bus. `during` says when it
    /// happened, in case the other side has closed the connection.
    pub(super) fn from_tls(target: &str, error: io::Error, during: &'static str) -> Self {
        let target = target.to_owned();
        match error.downcast::<rustls::Error>() {
            Ok(error) => Self::from_rustls(target, error),
            Err(error) if is_hang_up(error.kind()) => Self::Closed { target, during },
            Err(error) => match error.downcast::<bus::Error>() {
                Ok(bus::Error::PeerGone) => Self::Closed { target, during },
                Ok(error) => Self::Bus(error),
                Err(error) => Self::Network { target, source: Arc::new(error) },
            },
        }
    }

    /// Converts an error of the HTTP/2 handshake. It looks for a hang-up among the causes, because if the server has closed
    /// the connection, writing may fail before reading does.
    pub(super) fn from_http2(target: &str, error: &(dyn std::error::Error + 'static)) -> Self {
        let causes = std::iter::successors(Some(error), |error| error.source());
        let failure = causes.filter_map(|cause| cause.downcast_ref::<io::Error>()).last();
        let target = target.to_owned();
        match failure {
            Some(failure) if is_hang_up(failure.kind()) => {
                Self::Closed { target, during: "before it sent anything" }
            }
            _ => Self::Tls { target, reason: error.to_string() },
        }
    }

    fn from_rustls(target: String, error: rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidCertificate(reason) => Self::from_certificate(target, reason),
            rustls::Error::InvalidMessage(_) => Self::NotTls { target },
            rustls::Error::NoApplicationProtocol => Self::NotHttp2 { target },
            rustls::Error::PeerIncompatible(reason) => {
                Self::NoCommonTls { target, reason: format!("{reason:?}") }
            }
            rustls::Error::AlertReceived(alert) => Self::from_alert(target, alert),
            other => Self::Tls { target, reason: other.to_string() },
        }
    }

    /// Converts the reason why this side has rejected the server's certificate.
    fn from_certificate(target: String, reason: CertificateError) -> Self {
        match reason {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                Self::UnknownIssuer { target }
            }
            CertificateError::NotValidForName => Self::NameMismatch { target, presented: Vec::new() },
            CertificateError::NotValidForNameContext { presented, .. } => Self::NameMismatch {
                target,
                presented: presented.iter().map(|name| bare_name(name).to_owned()).collect(),
            },
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => Self::Expired { target },
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                Self::NotYetValid { target }
            }
            CertificateError::Other(cause) => Self::BadCertificate { target, reason: cause.to_string() },
            other => Self::BadCertificate { target, reason: other.to_string() },
        }
    }

    /// Converts a TLS alert that the server has sent. Most alerts mean that it rejects this side's client certificate.
    fn from_alert(target: String, alert: AlertDescription) -> Self {
        let reason = match alert {
            AlertDescription::CertificateRequired => return Self::ClientCertificateRequired { target },
            AlertDescription::NoApplicationProtocol => return Self::NotHttp2 { target },
            AlertDescription::ProtocolVersion | AlertDescription::InsufficientSecurity => {
                return Self::NoCommonTls { target, reason: format!("{alert:?}") };
            }
            AlertDescription::UnknownCA => "it is signed by a ca that is unknown there",
            AlertDescription::CertificateExpired => "it has expired (or the clocks differ)",
            AlertDescription::CertificateRevoked => "it has been revoked",
            AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::AccessDenied => "it cannot be used there",
            AlertDescription::DecryptError => {
                "its signature does not match (perhaps a ca of the same name with another key)"
            }
            other => return Self::Tls { target, reason: format!("it sent the alert {other:?}") },
        };
        Self::ClientCertificateRejected { target, reason }
    }
}

/// Returns a certificate's name without the wrapping in which rustls reports it, as in `DnsName("example.com")`.
fn bare_name(reported: &str) -> &str {
    let inner = reported.strip_suffix(')').and_then(|rest| rest.split_once('('));
    inner.map_or(reported, |(_kind, name)| name.trim_matches('"'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_a_certificate_are_shown_bare() {
        let reported = [r#"DnsName("example.com")"#, "IpAddress(10.0.0.1)", "DirectoryName"];
        assert_eq!(reported.map(bare_name), ["example.com", "10.0.0.1", "DirectoryName"]);
    }

    #[test]
    fn broken_pipe_means_overload() {
        #[derive(Debug, thiserror::Error)]
        #[error("transport error")]
        struct Outer(#[source] io::Error);

        let of = |kind| Error::from_http2("a:1", &Outer(io::Error::from(kind)));
        let turned_away = of(io::ErrorKind::BrokenPipe);
        assert!(matches!(turned_away, Error::Closed { .. }) && turned_away.is_overload(), "{turned_away}");
        assert!(matches!(of(io::ErrorKind::InvalidData), Error::Tls { .. }));
        let connecting =
            Error::Timeout { target: "a:1".into(), during: CONNECTING, after: Duration::from_secs(1) };
        assert!(!connecting.is_overload(), "nobody was there");
    }
}
