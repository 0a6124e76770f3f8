//! Decides whether credentials that were read again replace those in use, and remembers which outcomes were reported.

use jiff::Timestamp;
use tiphys_core::process::clock;
use tiphys_core::process::options::Problem;
use tiphys_core::security::tls::TlsCredentials;

use super::reload_reporter::{self, Validity};

/// A function that takes new credentials into use, or returns the text of its error.
pub(super) type Replace<'a> = dyn Fn(&TlsCredentials) -> Result<(), String> + Send + Sync + 'a;

/// The result of reading the credentials again.
pub(super) enum ReloadOutcome {
    /// The credentials are unchanged, or fail in a way that has been reported already.
    NothingNew,
    Replaced,
    /// The credentials cannot be read or used, for this reason. The old ones stay in use.
    Refused(String),
}

/// The memory of the task that reloads one set of credentials.
pub(super) struct ReloadState {
    in_use: TlsCredentials,
    /// The validity period of the certificate whose expiry makes `in_use` unusable, or `None` if that has no certificates.
    validity: Option<Validity>,
    has_warned_of_expiry: bool,
    /// The reason of the last reported refusal, so that it is not reported again. It is empty after a success.
    last_refusal: String,
    /// True if the last new credentials were refused because they are outside their validity period.
    awaits_validity: bool,
    /// The last credentials that the `Replace` function has refused. They are not tried again, unlike those that are only
    /// outside their validity period.
    unusable: Option<TlsCredentials>,
}

impl ReloadState {
    pub(super) fn new(in_use: TlsCredentials) -> Self {
        Self {
            validity: reload_reporter::in_use(&in_use),
            in_use,
            has_warned_of_expiry: false,
            last_refusal: String::new(),
            awaits_validity: false,
            unusable: None,
        }
    }

    /// Returns true if refused credentials may become usable without a change, when their validity period begins.
    pub(super) fn awaits_validity(&self) -> bool {
        self.awaits_validity
    }

    /// Sleeps until it is time to call [`Self::take_expiry_warning`]. Without certificates, it sleeps for ever.
    pub(super) async fn expiry_check_due(&self) {
        match self.validity {
            Some(validity) => {
                tokio::time::sleep(validity.until_warning(self.has_warned_of_expiry, clock::now())).await;
            }
            None => std::future::pending().await,
        }
    }

    /// Returns the validity period to warn about if at most a fifth of it is left for the credentials in use, and `None`
    /// otherwise. It notes that a warning was given, which delays the next check, but returns the period again at each call.
    pub(super) fn take_expiry_warning(&mut self, now: Timestamp) -> Option<Validity> {
        let validity = self.validity.filter(|validity| validity.is_late(now))?;
        self.has_warned_of_expiry = true;
        Some(validity)
    }

    /// Passes the credentials that were just read to `replace`, if they differ from those in use, are valid now, and are not
    /// the last ones that it has refused. On any failure the old ones stay in use, and a repeated failure gives `NothingNew`.
    pub(super) fn reload(
        &mut self,
        read: Result<TlsCredentials, Problem>,
        replace: &Replace<'_>,
    ) -> ReloadOutcome {
        let credentials = match read {
            Ok(credentials) => credentials,
            Err(problem) => return self.refuse(problem.message),
        };
        if credentials == self.in_use {
            self.last_refusal.clear();
            self.awaits_validity = false;
            return ReloadOutcome::NothingNew;
        }
        if self.unusable.as_ref() == Some(&credentials) {
            return ReloadOutcome::NothingNew;
        }

        // The dates of unchanged CAs must not hold a new certificate back: an agent's copy of its CA expires even if that is renewed.
        let mut changed = credentials.clone();
        if changed.ca == self.in_use.ca {
            changed.ca.clear();
        }
        if let Err(error) = changed.check_validity(clock::now()) {
            self.awaits_validity = true;
            return self.refuse(error.to_string());
        }
        self.awaits_validity = false;
        if let Err(reason) = replace(&credentials) {
            self.unusable = Some(credentials);
            return self.refuse(reason);
        }

        self.validity = reload_reporter::in_use(&credentials);
        self.in_use = credentials;
        self.has_warned_of_expiry = false;
        self.last_refusal.clear();
        ReloadOutcome::Replaced
    }

    /// Returns a refusal for `reason`, unless the last one had the same reason.
    fn refuse(&mut self, reason: String) -> ReloadOutcome {
        if reason == self.last_refusal {
            return ReloadOutcome::NothingNew;
        }
        self.last_refusal.clone_from(&reason);
        ReloadOutcome::Refused(reason)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tiphys_core::security::pki::Ca;

    use super::*;

    #[test]
    fn expired_ca_is_refused_only_if_it_is_new() {
        let day = Duration::from_secs(86_400);
        let expired = Ca::generate("root", clock::now() - 2 * day, day).unwrap();
        let renewed = expired.with_validity(clock::now(), day).unwrap();
        let issue = |ca: &Ca| ca.issue_client::<&str>("edge-1", &[], clock::now(), day).unwrap();
        let replace = |_: &TlsCredentials| Ok::<(), String>(());
        let outcome = ReloadState::new(issue(&expired)).reload(Ok(issue(&expired)), &replace);
        assert!(matches!(outcome, ReloadOutcome::Replaced));
        let outcome = ReloadState::new(issue(&renewed)).reload(Ok(issue(&expired)), &replace);
        assert!(matches!(outcome, ReloadOutcome::Refused(_)));
    }
}
