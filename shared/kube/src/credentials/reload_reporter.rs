//! Reports changed and expiring certificates: metrics, log lines, and Kubernetes Events on their Secrets.

use std::time::Duration;

use jiff::Timestamp;
use prometheus::{IntCounterVec, Opts, Registry};
use tiphys_core::process::metrics::{self, Register, register};
use tiphys_core::security::pki::Certificate;
use tiphys_core::security::tls::TlsCredentials;

use super::CredentialSources;
use crate::event_recorder::{Event, EventRecorder, Regarding};

/// Warnings about an expiring certificate begin when its validity period, divided by this number, is left.
const LATE: u32 = 5;
/// How often the warning about an expiring certificate is repeated.
const REMIND: Duration = Duration::from_secs(12 * 3600);

pub(super) fn reloads(registry: &impl Register) -> Result<IntCounterVec, metrics::Error> {
    let reloads = Opts::new(
        "tiphys_certificate_reloads_total",
        "Number of times that changed certificates, keys or passwords were taken into use (replaced), or could not be (refused)",
    );
    register(registry, IntCounterVec::new(reloads, &["kind", "outcome"])?)
}

/// Returns the validity period of the certificate that makes these credentials unusable first, or `None` if they have no
/// certificates. A chain ends with the earliest expiry among its certificates, and a CA bundle with the latest.
pub(super) fn in_use(material: &TlsCredentials) -> Option<Validity> {
    let own = validity(&material.chain, Timestamp::min);
    let roots = validity(&material.ca, Timestamp::max);
    [own, roots].into_iter().flatten().min_by_key(|validity| validity.end)
}

#[derive(Clone)]
pub(super) struct ReloadReporter {
    reloads: IntCounterVec,
    recorder: EventRecorder,
    namespace: String,
}

impl ReloadReporter {
    pub(super) fn new(
        namespace: &str,
        recorder: EventRecorder,
        registry: &Registry,
    ) -> Result<Self, metrics::Error> {
        Ok(Self { reloads: reloads(registry)?, recorder, namespace: namespace.to_owned() })
    }

    pub(super) fn replaced(&self, kind: &str) {
        self.reloads.with_label_values(&[kind, "replaced"]).inc();
        tracing::info!(kind, "certificates, keys or passwords changed; new connections use the new ones");
    }

    pub(super) fn refused(&self, kind: &str, places: &CredentialSources, failure: &str) {
        self.reloads.with_label_values(&[kind, "refused"]).inc();
        tracing::warn!(
            kind,
            error = failure,
            "certificates, keys or passwords changed but cannot be used; the old ones stay in use"
        );
        let note = format!("new credentials for {kind} cannot be used: {failure}; the old ones stay in use");
        self.record_event(places, "CertificateRefused", &note);
    }

    /// Logs a warning, and records an Event, that a certificate in use expires soon or has expired.
    pub(super) fn warn_expiry(
        &self,
        kind: &str,
        places: &CredentialSources,
        validity: Validity,
        now: Timestamp,
    ) {
        let note = if validity.end <= now {
            format!("the certificate for {kind} expired at {}: replace it", validity.end)
        } else {
            format!("the certificate for {kind} expires at {}: replace it before", validity.end)
        };
        tracing::warn!(kind, end = %validity.end, "{note}");
        self.record_event(places, "CertificateEnds", &note);
    }

    /// Records a warning Event on the first Secret among `places`, in the order chain, key, CA, whichever of them it is about.
    fn record_event(&self, places: &CredentialSources, reason: &'static str, note: &str) {
        // Credentials in files have no object for an Event.
        let Some(name) = places.secrets().next() else { return };
        self.recorder
            .record(Regarding::secret(&self.namespace, name), Event::warning(reason, "Reload", note));
    }
}

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Validity {
    begin: Timestamp,
    end: Timestamp,
}

impl Validity {
    /// Returns how long to sleep before checking whether a warning about the expiry is due. After a first warning
    /// (`warned`), that is the interval between reminders. It is never longer than that interval.
    pub(super) fn until_warning(self, warned: bool, now: Timestamp) -> Duration {
        if warned {
            return REMIND;
        }
        let life = Duration::try_from(self.end.duration_since(self.begin)).unwrap_or_default();
        let left = Duration::try_from(self.end.duration_since(now)).unwrap_or_default();
        left.saturating_sub(life / LATE).min(REMIND)
    }

    /// Returns true if so little of the period is left that warnings are due.
    pub(super) fn is_late(self, now: Timestamp) -> bool {
        self.until_warning(false, now).is_zero()
    }
}

/// Returns the validity period of one certificate in `pem`. `which` chooses it by its expiry: the earliest or the latest.
fn validity(pem: &[u8], which: fn(Timestamp, Timestamp) -> Timestamp) -> Option<Validity> {
    let certificates = Certificate::all_from_pem(pem).ok()?;
    let end = certificates.iter().map(|certificate| certificate.not_after).reduce(which)?;
    let found = certificates.iter().find(|certificate| certificate.not_after == end)?;
    Some(Validity { begin: found.not_before, end })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_starts_at_last_fifth_of_validity() {
        let at = |hours: i64| Timestamp::from_second(hours * 3600).unwrap();
        let validity = Validity { begin: at(0), end: at(1000) };
        assert_eq!(validity.until_warning(false, at(799)), Duration::from_secs(3600));
        assert!(!validity.is_late(at(799)));
        assert!(validity.is_late(at(800)) && validity.is_late(at(2000)));
        assert_eq!(validity.until_warning(true, at(900)), REMIND);
    }
}
