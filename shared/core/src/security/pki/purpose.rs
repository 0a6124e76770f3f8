//! Purposes of client certificates.
//!
//! Certificates for agents, for Argo CD and for sites come from the same CA and have the same names. Each one that Tiphys
//! issues says what it is for, in a URI among its subject alternative names: `tiphys:agent?since=2026-11-21T12:00:00Z`.
//! Certificates without such a mark, as other tools issue them, may be used for everything.

use std::fmt;

use jiff::Timestamp;

use super::Certificate;

const SCHEME: &str = "tiphys:";
const SINCE: &str = "?since=";
const RENEWED: &str = "&renewed-by=principal";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// To connect as the agent of the common name.
    Agent,
    /// To reach the cluster of that agent through the resource proxy.
    Cluster,
    /// To reach the clusters of several agents, as an operator of the resource proxy.
    Operator,
    /// To connect as the other site of a control plane.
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

    /// The mark of a certificate that is issued `now`, and is not a renewal.
    pub fn since(self, now: Timestamp) -> Mark {
        // The blocklist stores milliseconds.
        let since = Timestamp::from_millisecond(now.as_millisecond()).unwrap_or(now);
        Mark { purpose: Some(self), since, is_renewed: false }
    }
}

/// The purpose in a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// `None` if this release does not know it. Then the certificate may be used for nothing.
    purpose: Option<Purpose>,
    /// When the first certificate was issued. Renewed ones repeat it, so that one revocation reaches all of them.
    since: Timestamp,
    /// The principal renews the certificate, in whatever Secret it is.
    is_renewed: bool,
}

impl Mark {
    #[must_use]
    pub fn renewed_by_principal(self) -> Self {
        Self { is_renewed: true, ..self }
    }

    /// Returns `None` for other URIs.
    pub(super) fn parse(uri: &str) -> Option<Self> {
        let text = uri.strip_prefix(SCHEME)?;
        let (text, is_renewed) = text.strip_suffix(RENEWED).map_or((text, false), |text| (text, true));
        let (purpose, since) = text.split_once(SINCE).unwrap_or((text, ""));
        let since = since.parse().ok();
        let purpose = Purpose::ALL.into_iter().find(|known| known.as_str() == purpose && since.is_some());
        Some(Self { purpose, since: since.unwrap_or(Timestamp::MIN), is_renewed })
    }
}

/// The URI.
impl fmt::Display for Mark {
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
    /// Whether somebody with this client certificate may use it for `wanted`.
    pub fn check_purpose(&self, wanted: Purpose) -> Result<(), WrongPurpose> {
        match self.mark {
            Some(Mark { purpose, .. }) if purpose != Some(wanted) => {
                Err(WrongPurpose { subject: self.subject.clone(), own: purpose, wanted })
            }
            _ => Ok(()),
        }
    }

    /// Whether it says what it may be used for.
    pub fn has_purpose(&self) -> bool {
        self.mark.is_some()
    }

    /// Whether it says that the principal renews it.
    pub fn is_renewed_by_principal(&self) -> bool {
        self.mark.is_some_and(|mark| mark.is_renewed)
    }

    /// When the first certificate was issued of which this one is a renewal. Without a mark, that of this one.
    pub fn since(&self) -> Timestamp {
        self.mark.map_or(self.not_before, |mark| mark.since)
    }

    pub fn has_spiffe_id(&self) -> bool {
        self.uris.iter().any(|uri| uri.starts_with("spiffe:"))
    }

    /// The URIs for a renewal of this agent's certificate.
    pub fn renewed_uris(&self) -> Vec<String> {
        let mark = Mark { purpose: Some(Purpose::Agent), since: self.since(), is_renewed: false };
        // Libraries for SPIFFE refuse a certificate that has another URI besides its SPIFFE ID.
        let has_spiffe_id = self.has_spiffe_id();
        // The mark comes last, because peers may take the first URI for the name.
        self.uris.iter().cloned().chain((!has_spiffe_id).then(|| mark.to_string())).collect()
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
