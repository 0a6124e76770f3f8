//! `pki inspect`: shows the certificates at the control plane.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use serde::Serialize;
use tiphys_core::process::clock;
use tiphys_core::security::pki::{self, Certificate};

use crate::failure::Failure;
use crate::operator::authority::no_ca;
use crate::operator::keys::rfc1123;
use crate::operator::{Targets, names, write};
use crate::output::{self, Format, Table};

/// The description of a certificate, with the field names of argocd-agentctl's output.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Summary {
    subject: String,
    key_type: &'static str,
    key_length: usize,
    #[serde(serialize_with = "rfc1123")]
    not_before: Timestamp,
    #[serde(serialize_with = "rfc1123")]
    not_after: Timestamp,
    sha256: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ips: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    dns: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    /// The readable certificates, by their keys in [`CERTIFICATES`].
    #[serde(flatten)]
    certificates: BTreeMap<&'static str, Summary>,
    /// The reason for each certificate whose Secret exists but cannot be parsed. A missing Secret is in neither map.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    unreadable: BTreeMap<&'static str, String>,
}

/// The certificates of a control plane. Each has a name for tables, a key for JSON and YAML, and the name of its Secret.
const CERTIFICATES: [(&str, &str, &str); 3] = [
    ("ca", "ca", names::CA),
    ("principal", "principal", names::PRINCIPAL_TLS),
    ("resource-proxy", "resourceProxy", names::PROXY_TLS),
];

/// The reason why a Secret has no readable certificate.
#[derive(Debug, thiserror::Error)]
enum Unreadable {
    #[error("it has no tls.crt")]
    Missing,
    #[error("it cannot be read: {0}")]
    Invalid(pki::Error),
}

/// Describes the certificates of the control plane, or with `full` prints them in PEM. If one is unreadable, the command
/// fails only after it has shown the others. A missing CA fails at once, and another missing certificate is no failure.
pub(super) async fn run(targets: &Targets, format: Format, full: bool) -> Result<(), Failure> {
    let site = targets.control_plane().await?;
    let mut report = Report::default();
    let mut pem = String::new();
    let mut unreadable = Vec::new();
    for (_, key, name) in CERTIFICATES {
        let is_ca = name == names::CA;
        match write::read(&site, name).await?.map(|secret| certificate(&secret)) {
            Some(Ok(certificate)) => {
                pem.push_str(&certificate.to_pem());
                report.certificates.insert(key, summary(certificate, is_ca));
            }
            Some(Err(why)) => {
                report.unreadable.insert(key, why.to_string());
                unreadable.push(format!("{}/{name}", site.namespace));
            }
            None if is_ca => return Err(no_ca(&site)),
            None => {}
        }
    }

    if full {
        output::text(&pem)?;
    } else {
        format.print(&report, || table(&report))?;
    }
    if unreadable.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!("no readable certificate in Secret {}", unreadable.join(", ")))
        .remedy("issue a new one with `pki issue … --upsert`, or create a new CA with `pki init --force`"))
}

fn certificate(secret: &Secret) -> Result<Certificate, Unreadable> {
    let pem = secret.data.as_ref().and_then(|data| data.get("tls.crt")).ok_or(Unreadable::Missing)?;
    Certificate::from_pem(&pem.0).map_err(Unreadable::Invalid)
}

/// Returns a table with a row for each of the control plane's certificates, including missing and unreadable ones.
fn table(report: &Report) -> Table {
    let header = ["CERTIFICATE", "SUBJECT", "KEY", "NAMES", "NOT AFTER", "WARNINGS"];
    Table::of(header, CERTIFICATES, |(name, key, _)| {
        let Some(summary) = report.certificates.get(key) else {
            let why = report.unreadable.get(key).map_or("missing", String::as_str);
            return [name, "", "", "", "", why].map(str::to_owned);
        };
        [
            name.to_owned(),
            summary.subject.clone(),
            format!("{} {}", summary.key_type, summary.key_length),
            [&summary.dns[..], &summary.ips[..]].concat().join(","),
            summary.not_after.to_string(),
            summary.warnings.join("; "),
        ]
    })
}

/// Describes a certificate, with a warning if it is not valid now, or if it must be a CA's and is not.
fn summary(certificate: Certificate, must_be_ca: bool) -> Summary {
    let now = clock::now();
    let mut warnings = Vec::new();
    if must_be_ca && !certificate.is_ca {
        warnings.push("this is not a CA certificate".to_owned());
    }
    if now > certificate.not_after {
        warnings.push("it has expired".to_owned());
    } else if now < certificate.not_before {
        warnings.push("it is not valid yet".to_owned());
    }
    Summary {
        subject: certificate.subject,
        key_type: certificate.public_key.kind,
        key_length: certificate.public_key.bits,
        not_before: certificate.not_before,
        not_after: certificate.not_after,
        sha256: certificate.fingerprint.to_ascii_lowercase(),
        ips: certificate.addresses.iter().map(ToString::to_string).collect(),
        dns: certificate.dns_names,
        warnings,
    }
}
