//! Renews the principal's own certificates in their Secrets, if it has the key of the CA that has issued them. The new
//! certificate is then loaded like any other change of its Secret.
//!
//! Every principal does this, also on a standby. Only the first of several simultaneous writes succeeds.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{Api, PostParams};
use tiphys_core::process::clock;
use tiphys_core::security::pki::{self, Ca, Certificate, Usage};
use tiphys_core::security::tls::TlsCredentials;
use tiphys_kube::client::{api_message, is_conflict, is_forbidden};
use tiphys_kube::credentials::{first_filled, pem_bundle};
use tiphys_model::argocd::label;

/// A Secret is read at least this often, because its certificate may be replaced, and the system clock may change.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// The delay after the API server has failed to answer a request.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// cert-manager puts this annotation on each Secret that it writes.
const CERT_MANAGER: &str = "cert-manager.io/certificate-name";

type Data = BTreeMap<String, ByteString>;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(
        "{}; allow the principal to update this Secret: apply the Role and the admission policy of this release, and if the \
         Secret does not have its default name, give it the label {}=true",
        api_message(.0),
        label::RENEW
    )]
    Forbidden(kube::Error),
    #[error("{}", api_message(.0))]
    Api(kube::Error),
    #[error("{0}; `tiphys validate principal` names the remedy")]
    Issue(#[from] pki::Error),
    #[error(
        "another root CA has signed it, and peers may not trust the present one yet; when they do, replace it with \
         `tiphys pki issue`"
    )]
    OtherRoot,
    #[error("no key could be generated: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Self {
        if is_forbidden(&error) { Self::Forbidden(error) } else { Self::Api(error) }
    }
}

/// The task that renews the certificate in one Secret.
pub(crate) struct OwnCertificate {
    pub(crate) secrets: Api<Secret>,
    /// The name of the Secret with the certificate.
    pub(crate) name: String,
    /// The name of the Secret with the CA.
    pub(crate) ca_secret: String,
    pub(crate) terms: Terms,
}

/// The properties of a renewed certificate that are not taken from the old one.
#[derive(Clone, Copy)]
pub(crate) struct Terms {
    pub(crate) usage: Usage,
    /// A shorter lifetime of the old certificate is raised to this one, because it may have been cut to that of its CA.
    pub(crate) min_lifetime: Duration,
}

impl OwnCertificate {
    /// Renews the certificate whenever it is due. This never returns.
    pub(crate) async fn keep_renewed(self) {
        loop {
            let outcome = self.renew_if_due().await;
            if let Err(error) = &outcome {
                tracing::warn!(secret = self.name, %error, "a certificate of the principal cannot be renewed");
            }
            let delay = match outcome {
                Ok(Some(renew_at)) => clock::until(renew_at).min(CHECK_INTERVAL),
                Err(Error::Api(_)) => RETRY_DELAY,
                Ok(None) | Err(_) => CHECK_INTERVAL,
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Reads the Secret, and renews its certificate if that is due and possible. Returns the time of the next renewal, if one
    /// is planned.
    async fn renew_if_due(&self) -> Result<Option<Timestamp>, Error> {
        let Some(mut secret) = self.secrets.get_opt(&self.name).await? else { return Ok(None) };
        let Some(renew_at) = renewal_time(&secret) else { return Ok(None) };
        let now = clock::now();
        if now < renew_at {
            return Ok(Some(renew_at));
        }

        let Some(ca_secret) = self.secrets.get_opt(&self.ca_secret).await? else { return Ok(None) };
        let authority = ca_secret.data.unwrap_or_default();
        let chain = chain_in(&secret).to_vec();
        let terms = self.terms;
        // Generating an RSA key takes seconds.
        let issuing = tokio::task::spawn_blocking(move || renewed(&chain, &authority, terms, now));
        let Some(TlsCredentials { chain, key, .. }) = issuing.await?? else { return Ok(None) };

        let data = secret.data.get_or_insert_default();
        data.insert("tls.crt".to_owned(), ByteString(chain));
        data.insert("tls.key".to_owned(), ByteString(key.expose().to_vec()));
        match self.secrets.replace(&self.name, &PostParams::default(), &secret).await {
            Ok(_) => tracing::info!(secret = self.name, "certificate of the principal renewed"),
            // Another principal or a user was first, and the next check reads the result.
            Err(error) if is_conflict(&error) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(renewal_time(&secret))
    }
}

fn chain_in(secret: &Secret) -> &[u8] {
    secret.data.as_ref().and_then(|data| first_filled(data, &["tls.crt"])).unwrap_or_default()
}

/// Returns when the certificate in a Secret is due for renewal, or `None` if the principal must leave the Secret alone. Its
/// label for renewal decides that. Without the label, a Secret is left alone if cert-manager or another controller writes it.
fn renewal_time(secret: &Secret) -> Option<Timestamp> {
    let is_renewed = match secret.labels().get(label::RENEW) {
        Some(value) => value == "true",
        None => !secret.annotations().contains_key(CERT_MANAGER) && secret.owner_references().is_empty(),
    };
    let first = pki::first_to_expire(chain_in(secret))?;
    is_renewed.then(|| first.renew_at())
}

/// Issues the successor of the certificate in `chain` with the CA in the data of its Secret, `authority`.
///
/// Returns `None` if that Secret has no key, if the certificate is a CA's, names another issuer, or has URIs that a renewal would
/// lose, or if the CA expires no later than the certificate. The warnings about expiring certificates cover all these cases.
///
/// # Errors
/// Fails with [`Error::OtherRoot`] unless each peer that accepts the old certificate would accept the new one.
fn renewed(
    chain: &[u8],
    authority: &Data,
    terms: Terms,
    now: Timestamp,
) -> Result<Option<TlsCredentials>, Error> {
    let Some(ca_key) = first_filled(authority, &["tls.key"]) else { return Ok(None) };
    let ca = Ca::from_pem(first_filled(authority, &["tls.crt"]).unwrap_or_default(), ca_key)?;
    let old = Certificate::from_pem(chain)?;
    if old.is_ca || !ca.has_issued(&old) || !old.uris.is_empty() {
        return Ok(None);
    }

    let new = ca.renew(&old, terms.usage, now, old.lifetime().max(terms.min_lifetime))?;
    let end = |chain: &[u8]| pki::first_to_expire(chain).map(|first| first.not_after);
    if end(&new.chain) <= end(chain) {
        return Ok(None);
    }

    let bundle = pem_bundle(authority, &["ca.crt", "tls.crt"]).unwrap_or_default();
    let leads_to = |root: &Certificate, chain: &[u8]| {
        let chain = pki::whole_chain(chain, &bundle);
        pki::verify_despite_expiry(&chain, root.to_pem().as_bytes(), terms.usage, now).is_some()
    };
    let roots = Certificate::all_from_pem(&pki::roots(&bundle))?;
    if !roots.iter().any(|root| leads_to(root, chain) && leads_to(root, &new.chain)) {
        return Err(Error::OtherRoot);
    }
    Ok(Some(new))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);
    const TERMS: Terms = Terms { usage: Usage::Server, min_lifetime: Duration::from_secs(90 * 86_400) };

    fn day(number: u32) -> Timestamp {
        Timestamp::UNIX_EPOCH + (number + 1) * DAY
    }

    fn root(days: u32) -> Ca {
        Ca::generate("root", day(0), days * DAY).unwrap()
    }

    fn server(ca: &Ca, days: u32) -> Vec<u8> {
        ca.issue_server(&["principal.example", "192.0.2.1"], day(0), days * DAY).unwrap().chain
    }

    /// Returns the data of a Secret with the CA `signer`, and with `trusted` in its `ca.crt`.
    fn authority(signer: &Ca, trusted: &Ca) -> Data {
        let entries = [
            ("tls.crt", signer.certificate_pem().as_bytes()),
            ("tls.key", signer.key_pem().expose()),
            ("ca.crt", trusted.certificate_pem().as_bytes()),
        ];
        entries.map(|(key, value)| (key.to_owned(), ByteString(value.to_vec()))).into()
    }

    #[test]
    fn secret_of_another_controller_is_left_alone() {
        let chain = ByteString(server(&root(1000), 180));
        let owner = json!({"apiVersion": "v1", "kind": "ExternalSecret", "name": "tls", "uid": "1"});
        for (metadata, expected) in [
            (json!({}), Some(day(120))),
            (json!({"labels": {label::RENEW: "false"}}), None),
            (json!({"annotations": {CERT_MANAGER: "principal"}}), None),
            (json!({"ownerReferences": [owner]}), None),
            (json!({"ownerReferences": [owner], "labels": {label::RENEW: "true"}}), Some(day(120))),
        ] {
            let secret = json!({"metadata": metadata, "data": {"tls.crt": chain}});
            assert_eq!(renewal_time(&serde_json::from_value(secret).unwrap()), expected, "{metadata}");
        }
    }

    #[test]
    fn renewal_lasts_as_long_as_before_but_ends_with_ca() {
        let long = root(1000);
        let short = root(200);
        let first = long.issue_intermediate("signer", day(0), 90 * DAY).unwrap();
        let second = long.issue_intermediate("signer", day(60), 90 * DAY).unwrap();
        let mut keyless = authority(&long, &long);
        keyless.remove("tls.key");
        for (case, chain, authority, today, end) in [
            ("due", server(&long, 180), authority(&long, &long), 120, Some(300)),
            ("expired", server(&long, 180), authority(&long, &long), 400, Some(580)),
            ("short", server(&long, 30), authority(&long, &long), 20, Some(110)),
            ("CA ends soon", server(&short, 180), authority(&short, &short), 120, Some(200)),
            ("CA ends with it", server(&short, 200), authority(&short, &short), 150, None),
            ("renewed intermediate", server(&first, 90), authority(&second, &long), 100, Some(150)),
            ("other issuer", server(&long, 90), authority(&second, &long), 70, None),
            ("the CA itself", long.certificate_pem().into(), authority(&long, &long), 700, None),
            ("no key", server(&long, 180), keyless, 120, None),
        ] {
            let new = renewed(&chain, &authority, TERMS, day(today)).unwrap();
            assert_eq!(new.and_then(|new| new.validity().certificate), end.map(day), "{case}");
        }
    }

    #[test]
    fn certificate_is_not_moved_to_a_new_root() {
        let old = root(1000);
        let new = root(1000);
        let outcome = renewed(&server(&old, 180), &authority(&new, &old), TERMS, day(120));
        assert!(matches!(outcome, Err(Error::OtherRoot)), "{outcome:?}");
    }
}
