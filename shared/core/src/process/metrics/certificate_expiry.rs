use prometheus::{GaugeVec, Opts};

use super::{Error, Register, ScrapedGauges};
use crate::security::tls::Validity;

/// Certificates whose expiry is exported: the label that says where they are used, and a function that returns their
/// validity. The function is called on each scrape, because certificates can be replaced at run time.
pub type CertificateInUse = (&'static str, Box<dyn Fn() -> Validity + Send + Sync>);

/// Registers the gauges that say when each certificate in use expires, and when it should have been replaced.
pub fn register_certificate_expiry(
    registry: &impl Register,
    in_use: Vec<CertificateInUse>,
) -> Result<(), Error> {
    let gauge = |name: &str, help: &str| GaugeVec::new(Opts::new(name, help), &["certificate"]);
    let gauges = [
        gauge(
            "tiphys_certificate_expiry_timestamp_seconds",
            "Expiry of each certificate in use, in seconds since 1970; for a CA bundle and for all cluster Secrets, the earliest expiry",
        )?,
        gauge(
            "tiphys_certificate_due_timestamp_seconds",
            "When each certificate in use should have been replaced: 14 days before its expiry, or a fifth of its lifetime if that is less; for a root CA, at least a tenth of its lifetime",
        )?,
    ];
    ScrapedGauges::register(registry, gauges, move |gauges| {
        let [expiries, due_times] = gauges else { return };
        for (purpose, validity) in &in_use {
            for (name, expiry, due) in validity().named(purpose) {
                expiries.with_label_values(&[&name]).set(expiry.as_second() as f64);
                due_times.with_label_values(&[&name]).set(due.as_second() as f64);
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prometheus::Registry;

    use super::super::render;
    use super::*;
    use crate::process::clock;
    use crate::security::pki::Ca;
    use crate::security::tls::{Policy, ServerTls, TlsCredentials};

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn days_left(registry: &Registry, name: &str) -> i64 {
        let text = render(registry).unwrap();
        let value = text
            .split(&format!("expiry_timestamp_seconds{{certificate=\"{name}\"}} "))
            .nth(1)
            .unwrap()
            .lines()
            .next()
            .unwrap();
        let left = value.parse::<f64>().unwrap() - clock::now().as_second() as f64;
        (left / 86400.0).round() as i64
    }

    #[test]
    fn expiry_follows_replaced_certificate_and_its_cas() {
        let now = clock::now();
        let (long, short) =
            (Ca::generate("a", now, 9 * DAY).unwrap(), Ca::generate("b", now, 5 * DAY).unwrap());
        let bundle = [long.certificate_pem(), short.certificate_pem()].concat();
        let issue = |days| TlsCredentials {
            ca: bundle.clone().into_bytes(),
            ..long.issue_server(&["localhost"], now, days * DAY).unwrap()
        };
        let tls = ServerTls::new(&issue(3), Policy::mutual()).unwrap();
        let registry = Registry::new();
        let asked = tls.clone();
        register_certificate_expiry(&registry, vec![("server", Box::new(move || asked.validity()))]).unwrap();
        assert_eq!((days_left(&registry, "server"), days_left(&registry, "server-ca")), (3, 5));
        tls.replace(&issue(7)).unwrap();
        assert_eq!(days_left(&registry, "server"), 7);
    }
}
