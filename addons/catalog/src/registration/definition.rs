//! Reads the JSON with which clients register services and checks.
//!
//! Consul reads names in any case and with underscores, and clients rely on that. A field that is not known here is refused
//! unless it is empty: a mistyped `Check` would otherwise give a service that is always healthy.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, Uri};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tiphys_model::{text, value};

use super::Error;
use crate::node::{
    About, Check, EXPORT_META, HttpRequest, Probe, Protocol, Service, Status, Target, Tls, Weights,
};

/// Longest name or ID, in bytes.
const MAX_NAME: usize = 256;
/// Bytes of a service's tags and metadata, and number of its checks. Answers repeat the tags for each check.
const MAX_ABOUT: usize = 32 << 10;
pub(super) const MAX_CHECKS: usize = 16;
/// Bytes of a check's headers as they are sent.
const MAX_HEADERS: usize = 32 << 10;
/// Characters of a refusal, which can quote the request and is logged.
const MAX_REASON: usize = 500;
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Longer durations would overflow the clock.
const MAX_DURATION: Duration = Duration::from_hours(10 * 365 * 24);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// As in Consul: a service must have the time to start.
const MIN_DEREGISTER_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) service: Service,
    pub(crate) checks: Vec<Check>,
    /// The host that each check names; `None` for a TTL.
    pub(super) hosts: Vec<Option<String>>,
}

/// `interval` is for checks that name none.
pub(crate) fn read_service(body: &[u8], interval: Option<Duration>) -> Result<Registration, Error> {
    let mut fields = Fields::parse(body)?;
    let name = fields.name("Name")?.ok_or_else(|| invalid("the service has no Name"))?;
    let id = fields.name("ID")?.unwrap_or_else(|| name.clone());
    let mut tagged_addresses = BTreeMap::new();
    for (tag, given) in fields.take::<Map<_, _>>("TaggedAddresses")?.unwrap_or_default() {
        let mut given = Fields::new(given)?;
        tagged_addresses.insert(tag, (given.text("Address")?, given.take("Port")?.unwrap_or_default()));
    }
    let about = About {
        name,
        tags: fields.take("Tags")?.unwrap_or_default(),
        meta: fields.take("Meta")?.unwrap_or_default(),
        weights: fields.take("Weights")?.map_or_else(|| Ok(Weights::default()), weights)?,
        tagged_addresses,
    };
    let texts = about.tags.iter().chain(about.meta.keys()).chain(about.meta.values());
    if texts.map(|text| text.len() + 1).sum::<usize>() > MAX_ABOUT {
        return Err(invalid(format!("Tags and Meta have more than {MAX_ABOUT} bytes")));
    }
    if let Some(Err(error)) = about.meta.get(EXPORT_META).map(|text| value::boolean(text)) {
        return Err(invalid(format!("Meta: {EXPORT_META}: {error}")));
    }
    let given = fields.take::<Value>("Check")?.into_iter();
    let given = given.chain(fields.take::<Vec<Value>>("Checks")?.unwrap_or_default());
    let given: Vec<_> = given.filter(|check| !is_empty(check)).collect();
    if given.len() > MAX_CHECKS {
        return Err(invalid(format!("a service has at most {MAX_CHECKS} checks")));
    }
    let is_single = given.len() == 1;
    let read = |(position, given)| {
        let (mut read, host) = check(Fields::new(given)?, interval)?;
        if read.id.is_empty() {
            read.id = if is_single { format!("service:{id}") } else { format!("service:{id}:{position}") };
        }
        if read.name.is_empty() {
            read.name = format!("Service '{}' check", about.name);
        }
        Ok((Check { service: id.clone(), ..read }, host))
    };
    let (checks, hosts) = (1..).zip(given).map(read).collect::<Result<_, Error>>()?;
    let (address, port) =
        (fields.text("Address")?.replace(['[', ']'], ""), fields.take("Port")?.unwrap_or_default());
    if address.parse().is_ok_and(|address: IpAddr| address.is_unspecified()) {
        return Err(invalid(format!(
            "Address: clients cannot connect to {address}; leave it out for the caller's"
        )));
    }
    // `{"SidecarService": {}}` asks for a proxy with all defaults.
    let connect = fields.take::<Map<_, _>>("Connect")?.unwrap_or_default();
    if connect.values().any(|value| value.is_object() || !is_empty(value)) {
        return Err(invalid(
            "Connect: this catalog has no service mesh; leave the field out, and use the cluster's mesh",
        ));
    }
    fields.end(&["EnableTagOverride", "Locality", "Token"])?;
    Ok(Registration {
        service: Service { id, address, port, about: Arc::new(about), origin: None },
        checks,
        hosts,
    })
}

/// With the host that it names.
pub(crate) fn read_check(body: &[u8], interval: Option<Duration>) -> Result<(Check, Option<String>), Error> {
    let (read, host) = check(Fields::parse(body)?, interval)?;
    if read.name.is_empty() {
        return Err(invalid("the check has no Name"));
    }
    Ok((Check { id: if read.id.is_empty() { read.name.clone() } else { read.id }, ..read }, host))
}

/// The status and output of a heartbeat.
pub(crate) fn read_update(body: &[u8]) -> Result<(Status, String), Error> {
    let mut fields = Fields::parse(body)?;
    Ok((status(&fields.text("Status")?)?, fields.text("Output")?))
}

fn status(text: &str) -> Result<Status, Error> {
    Status::parse(text)
        .ok_or_else(|| invalid(format!("Status: {text:?} is not passing, warning or critical")))
}

fn weights(given: Value) -> Result<Weights, Error> {
    let mut fields = Fields::new(given)?;
    let passing = fields.take("Passing")?.ok_or_else(|| invalid("Weights: Passing must be at least 1"))?;
    let warning = fields.take("Warning")?.unwrap_or_default();
    fields.end(&[]).map(|()| Weights { passing, warning })
}

fn check(mut fields: Fields, default_interval: Option<Duration>) -> Result<(Check, Option<String>), Error> {
    let ((target, host), ttl) = (target(&mut fields)?.unzip(), fields.duration("TTL")?);
    let interval = fields.duration("Interval")?.or_else(|| target.as_ref().and(default_interval));
    let interval = match (&target, ttl, interval) {
        (Some(_), None, Some(interval)) => interval.max(MIN_INTERVAL),
        (None, Some(ttl), None) => ttl,
        _ => {
            return Err(invalid(
                "a check has either a TTL, or an Interval and one of HTTP, TCP and GRPC; other kinds are not run",
            ));
        }
    };
    let milliseconds = |time: Duration| u64::try_from(time.min(MAX_DURATION).as_millis()).unwrap_or(u64::MAX);
    let failures_before_critical = fields.take("FailuresBeforeCritical")?.unwrap_or_default();
    let after = fields.duration("DeregisterCriticalServiceAfter")?;
    let probe = Probe {
        target,
        interval_ms: milliseconds(interval),
        timeout_ms: milliseconds(fields.duration("Timeout")?.unwrap_or(DEFAULT_TIMEOUT)),
        successes_before_passing: fields.take("SuccessBeforePassing")?.unwrap_or_default(),
        failures_before_warning: fields.take("FailuresBeforeWarning")?.unwrap_or(failures_before_critical),
        failures_before_critical,
        deregister_after_ms: after.map(|after| milliseconds(after.max(MIN_DEREGISTER_AFTER))),
    };
    let check = Check {
        id: fields.name("CheckID")?.or(fields.name("ID")?).unwrap_or_default(),
        name: fields.text("Name")?,
        service: fields.text("ServiceID")?,
        status: fields.take::<String>("Status")?.map_or(Ok(Status::Critical), |text| status(&text))?,
        notes: fields.text("Notes")?,
        probe: Some(Arc::new(probe)),
        ..Check::default()
    };
    // Clients send the options of other kinds of checks along.
    let ignored =
        ["Method", "Header", "Body", "DisableRedirects", "GRPCUseTLS", "TCPUseTLS", "OutputMaxSize", "Token"];
    fields.end(&ignored).map(|()| (check, host))
}

/// With its host.
fn target(fields: &mut Fields) -> Result<Option<(Target, String)>, Error> {
    let (server_name, skips_verification) = (fields.take("TLSServerName")?, fields.flag("TLSSkipVerify")?);
    let given: [Option<String>; 3] = [fields.take("HTTP")?, fields.take("TCP")?, fields.take("GRPC")?];
    let (host, port, uses_tls, protocol) = match &given {
        [None, None, None] => return Ok(None),
        [Some(url), None, None] => {
            let wrong = || invalid("HTTP: write a URL such as http://localhost:8080/health");
            let url: Uri = url.parse().map_err(|_| wrong())?;
            let (uses_tls, default_port) = match url.scheme_str() {
                Some("http") => (false, 80),
                Some("https") => (true, 443),
                _ => return Err(wrong()),
            };
            let host = url.host().ok_or_else(wrong)?.to_owned();
            let has_port = url.authority().is_some_and(|authority| !authority.as_str().ends_with(&host));
            let port = if has_port { url.port_u16().ok_or_else(wrong)? } else { default_port };
            (host, port, uses_tls, Protocol::Http(http_request(&url, fields)?))
        }
        [None, Some(address), None] => {
            let (host, port) = host_and_port("TCP", address)?;
            (host, port, fields.flag("TCPUseTLS")?, Protocol::Tcp)
        }
        [None, None, Some(address)] => {
            let (address, service) = address.split_once('/').unwrap_or((address, ""));
            let (host, port) = host_and_port("GRPC", address)?;
            let protocol =
                Protocol::Grpc { authority: format!("{host}:{port}"), service: service.to_owned() };
            (host, port, fields.flag("GRPCUseTLS")?, protocol)
        }
        _ => return Err(invalid("a check has only one of HTTP, TCP and GRPC")),
    };
    let server_name = server_name.unwrap_or_else(|| host.trim_matches(['[', ']']).to_owned());
    let tls = uses_tls.then_some(Tls { server_name, skips_verification });
    Ok(Some((Target { port, tls, protocol }, host)))
}

fn host_and_port(field: &str, address: &str) -> Result<(String, u16), Error> {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) =
        parts.ok_or_else(|| invalid(format!("{field}: write an address such as localhost:8080")))?;
    Ok((if host.is_empty() { "localhost" } else { host }.to_owned(), port))
}

fn http_request(url: &Uri, fields: &mut Fields) -> Result<HttpRequest, Error> {
    use base64::prelude::{BASE64_STANDARD, Engine as _};

    let method = fields.take("Method")?.unwrap_or_else(|| "GET".to_owned());
    Method::try_from(method.as_str())
        .map_err(|_| invalid(format!("Method: {method:?} is no HTTP method")))?;
    let given: BTreeMap<String, Vec<String>> = fields.take("Header")?.unwrap_or_default();
    let lengths =
        given.iter().flat_map(|(name, values)| values.iter().map(|value| name.len() + value.len() + 4));
    if lengths.sum::<usize>() > MAX_HEADERS {
        return Err(invalid(format!("Header has more than {MAX_HEADERS} bytes")));
    }
    let mut headers = Vec::new();
    for (name, values) in given {
        if HeaderName::try_from(&name).is_err() || values.iter().any(|it| HeaderValue::try_from(it).is_err())
        {
            return Err(invalid(format!("Header: {name:?} cannot be sent")));
        }
        headers.extend(values.into_iter().map(|value| (name.clone(), value)));
    }
    let mut authority = url.authority().map_or("", |authority| authority.as_str());
    if let Some((credentials, rest)) = authority.rsplit_once('@') {
        let credentials: Vec<u8> = percent_encoding::percent_decode_str(credentials).collect();
        headers.push(("Authorization".to_owned(), format!("Basic {}", BASE64_STANDARD.encode(credentials))));
        authority = rest;
    }
    Ok(HttpRequest {
        method,
        authority: authority.to_owned(),
        path: url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path())),
        headers,
        body: fields.text("Body")?,
        follows_redirects: !fields.flag("DisableRedirects")?,
    })
}

/// The fields of a JSON object that are not empty and have not been taken.
struct Fields(Vec<(String, Value)>);

impl Fields {
    fn parse(body: &[u8]) -> Result<Self, Error> {
        let parsed = serde_json::from_slice(&text::to_utf8(body));
        Self::new(parsed.map_err(|error| invalid(format!("the body is not JSON: {error}")))?)
    }

    fn new(given: Value) -> Result<Self, Error> {
        let Value::Object(fields) = given else { return Err(invalid("a JSON object was expected")) };
        Ok(Self(fields.into_iter().collect()))
    }

    fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, Error> {
        let taken = self.remove(name).map(serde_json::from_value).transpose();
        // The value may be a credential.
        taken.map_err(|error| match error.to_string().rsplit_once(", expected ") {
            Some((_, expected)) => {
                invalid(format!("{name}: a value has the wrong type, expected {expected}"))
            }
            None => invalid(format!("{name}: {error}")),
        })
    }

    fn remove(&mut self, name: &str) -> Option<Value> {
        let named = self.0.extract_if(.., |(given, _)| given.replace('_', "").eq_ignore_ascii_case(name));
        named.map(|(_, value)| value).filter(|value| !is_unset(value)).last()
    }

    fn text(&mut self, name: &str) -> Result<String, Error> {
        Ok(self.take(name)?.unwrap_or_default())
    }

    fn flag(&mut self, name: &str) -> Result<bool, Error> {
        Ok(self.take(name)?.unwrap_or_default())
    }

    fn name(&mut self, field: &str) -> Result<Option<String>, Error> {
        match self.take::<String>(field)? {
            Some(name) if name.len() > MAX_NAME => {
                Err(invalid(format!("{field} has more than {MAX_NAME} bytes")))
            }
            name => Ok(name),
        }
    }

    /// Go writes a duration as text, or as a number of nanoseconds. 0 is none.
    fn duration(&mut self, name: &str) -> Result<Option<Duration>, Error> {
        let duration = match self.remove(name) {
            None => Duration::ZERO,
            Some(Value::String(text)) => {
                value::duration(&text).map_err(|it| invalid(format!("{name}: {it}")))?
            }
            Some(number) => {
                let duration = number.as_u64().map(Duration::from_nanos).filter(|it| it.as_millis() > 0);
                duration.ok_or_else(|| {
                    invalid(format!("{name}: write a duration with its unit, such as \"10s\""))
                })?
            }
        };
        Ok(Some(duration).filter(|duration| !duration.is_zero()))
    }

    fn end(mut self, ignored: &[&str]) -> Result<(), Error> {
        for name in ignored {
            self.remove(name);
        }
        match self.0.iter().find(|(_, value)| !is_empty(value) && value != "default") {
            Some((name, _)) => {
                Err(invalid(format!("the field {name:?} is mistyped, or not supported by this catalog")))
            }
            None => Ok(()),
        }
    }
}

/// Clients write these for the fields that their users have not set.
fn is_unset(value: &Value) -> bool {
    value.is_null() || value == "" || value == 0 || value.as_object().is_some_and(Map::is_empty)
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
        other => is_unset(other) || other == false,
    }
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::Invalid(reason.into().chars().take(MAX_REASON).collect())
}
