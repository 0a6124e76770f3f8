//! Purposes of client certificates.
//!
//! Certificates for agents, for Argo CD and for standby sites come from the same CA and have the same names. Each one that
//! Tiphys issues states its purpose in a URI among its subject alternative names: `tiphys:agent?since=2026-11-21T12:00:00Z`.
//! That URI is called its *mark*. Certificates without one, as other tools issue them, may be used for everything.

use std::fmt;

use jiff::Timestamp;

use super::Certificate;

const SCHEME: &str = "tiphys:";
const SINCE: &str = "?since=";
const RENEWED: &str = "&renewed-by=principal";

/// The one use to which a client certificate is restricted: by an agent, by Argo CD for one cluster, by an operator, or by a
/// principal of the other site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The holder may connect to the principal as the agent that the common name names.
    Agent,
    /// The holder, usually Argo CD, may reach the cluster of the named agent through the resource proxy.
    Cluster,
    /// The holder is an operator, who may reach the clusters of several agents through the resource proxy.
    Operator,
    /// The holder is a principal that connects to the other site of its control plane, as a standby does to the active site.
    Site,
}

impl Purpose {
    const ALL: [Self; 4] = [Self::Agent, Self::Cluster, Self::Operator, Self::Site];

    fn as_str(self) -> &'static str {
        match self {
            Self::Agent => "agent",
            Self::Cluster => "cluster",
            Self::Operator => "operator",
            Self::Site => "site",
        }
    }

    /// Returns the content of the `tiphys:` URI for a certificate with this purpose that is issued `now`, and is not a renewal.
    pub fn since(self, now: Timestamp) -> PurposeMark {
        // The time is cut to milliseconds, because the blocklist compares it with times of that precision.
        let since = Timestamp::from_millisecond(now.as_millisecond()).unwrap_or(now);
        PurposeMark { purpose: Some(self), since, is_renewed: false }
    }
}

/// The content of the URI with which Tiphys marks a client certificate: its purpose, and when it was first issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PurposeMark {
    /// The purpose, or `None` if the URI names one that this release does not support, or has no valid time. The certificate
    /// may then be used for nothing.
    purpose: Option<Purpose>,
    /// When the first certificate was issued. Renewed ones repeat this time, so that one revocation reaches all of them.
    since: Timestamp,
    /// True if the principal should renew the certificate in the cluster Secret that stores it. It does not mean that this
    /// certificate is a renewal.
    is_renewed: bool,
}

impl PurposeMark {
    /// Adds the statement that the principal should renew the certificate, even if its Secret has no label that asks for it.
    #[must_use]
    pub fn renewed_by_principal(self) -> Self {
        Self { is_renewed: true, ..self }
    }

    /// Parses the URI of a mark. Returns `None` if the URI has another scheme than `tiphys:`.
    pub(super) fn parse(uri: &str) -> Option<Self> {
        let text = uri.strip_prefix(SCHEME)?;
        let is_renewed = text.ends_with(RENEWED);
        let text = text.strip_suffix(RENEWED).unwrap_or(text);
        let (purpose, since) = text.split_once(SINCE).unwrap_or((text, ""));
        let Ok(since) = since.parse() else {
            // A mark without a valid time allows no use.
            return Some(Self { purpose: None, since: Timestamp::MIN, is_renewed });
        };
        let purpose = Purpose::ALL.into_iter().find(|known| known.as_str() == purpose);
        Some(Self { purpose, since, is_renewed })
    }
}

/// Writes the mark as the URI that goes into a certificate.
impl fmt::Display for PurposeMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let purpose = self.purpose.map_or("unknown", Purpose::as_str);
        let renewed = if self.is_renewed { RENEWED } else { "" };
        write!(f, "{SCHEME}{purpose}{SINCE}{}{renewed}", self.since)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("client certificate {subject:?} is for the purpose {:?}, not for {:?}", .own.map_or("unknown", Purpose::as_str), .wanted.as_str())]
pub struct WrongPurpose {
    subject: String,
    own: Option<Purpose>,
    wanted: Purpose,
}

impl Certificate {
    /// Checks that this client certificate may be used for `wanted`. One without a `tiphys:` URI, which states the purpose,
    /// may be used for everything.
    pub fn check_purpose(&self, wanted: Purpose) -> Result<(), WrongPurpose> {
        match self.mark {
            Some(PurposeMark { purpose, .. }) if purpose != Some(wanted) => {
                Err(WrongPurpose { subject: self.subject.clone(), own: purpose, wanted })
            }
            _ => Ok(()),
        }
    }

    /// Returns true if the certificate has a `tiphys:` URI, which restricts its use.
    pub fn has_purpose(&self) -> bool {
        self.mark.is_some()
    }

    /// Returns true if the certificate's `tiphys:` URI says that the principal should renew it.
    pub fn is_renewed_by_principal(&self) -> bool {
        self.mark.is_some_and(|mark| mark.is_renewed)
    }

    /// Returns when the first certificate was issued from which this one descends by renewals. Without a `tiphys:` URI that
    /// states this time, it is taken to be the start of this one's validity.
    pub fn since(&self) -> Timestamp {
        self.mark.map_or(self.not_before, |mark| mark.since)
    }

    pub fn has_spiffe_id(&self) -> bool {
        self.uris.iter().any(|uri| uri.starts_with("spiffe:"))
    }

    /// Returns the URIs to put into a renewal of this agent's certificate: its own, and a `tiphys:agent` URI that keeps
    /// [`Self::since`]. A certificate with a SPIFFE ID keeps only its own, so its renewal has neither purpose nor that time.
    pub fn renewed_uris(&self) -> Vec<String> {
        let mut uris = self.uris.clone();
        // Libraries for SPIFFE refuse a certificate that has another URI besides its SPIFFE ID.
        if !self.has_spiffe_id() {
            let mark = PurposeMark { purpose: Some(Purpose::Agent), since: self.since(), is_renewed: false };
            // The mark comes last, because peers may take the first URI for the name.
            uris.push(mark.to_string());
        }
        uris
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::Ca;
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn certificate(uris: &[String]) -> Certificate {
        let now = "2026-11-21T12:00:00.123456Z".parse().unwrap();
        let ca = Ca::generate("root", now, DAY).unwrap();
        ca.issue_client("edge-1", uris, now, DAY).unwrap().leaf().unwrap().unwrap()
    }

    #[test]
    fn marked_certificate_has_only_its_purpose() {
        let now: Timestamp = "2026-11-21T12:00:00.123456Z".parse().unwrap();
        for own in Purpose::ALL {
            let marked = certificate(&["spiffe://td/a".to_owned(), own.since(now).to_string()]);
            assert_eq!(marked.uris, ["spiffe://td/a"], "the mark is no name");
            assert_eq!(marked.since().to_string(), "2026-11-21T12:00:00.123Z");
            for wanted in Purpose::ALL {
                assert_eq!(marked.check_purpose(wanted).is_ok(), own == wanted, "{own:?} for {wanted:?}");
            }
        }
    }

    #[test]
    fn only_a_mark_that_says_so_is_renewed_by_the_principal() {
        let mark = Purpose::Cluster.since("2026-11-21T12:00:00Z".parse().unwrap());
        let renewed = certificate(&[mark.renewed_by_principal().to_string()]);
        assert!(renewed.is_renewed_by_principal() && renewed.check_purpose(Purpose::Cluster).is_ok());
        assert_eq!(renewed.since(), mark.since);
        assert!(!certificate(&[mark.to_string()]).is_renewed_by_principal());
    }

    #[test]
    fn unmarked_certificate_has_every_purpose() {
        let plain = certificate(&["spiffe://td/a".to_owned()]);
        assert!(Purpose::ALL.into_iter().all(|wanted| plain.check_purpose(wanted).is_ok()));
    }

    #[test]
    fn renewal_adds_purpose_except_to_spiffe_ids() {
        let renewed = |uri: &str| certificate(&certificate(&[uri.to_owned()]).renewed_uris());
        let plain = renewed("https://td/a");
        assert_eq!((plain.has_purpose(), plain.since()), (true, plain.not_before));
        let spiffe = renewed("spiffe://td/a");
        assert_eq!((spiffe.has_purpose(), spiffe.uris), (false, vec!["spiffe://td/a".to_owned()]));
    }

    #[test]
    fn certificate_with_unknown_purpose_has_none() {
        for uri in ["tiphys:auditor?since=2026-11-21T12:00:00Z", "tiphys:agent", "tiphys:agent?since=soon"] {
            let strange = certificate(&[uri.to_owned()]);
            assert!(Purpose::ALL.into_iter().all(|wanted| strange.check_purpose(wanted).is_err()), "{uri}");
        }
    }
}
