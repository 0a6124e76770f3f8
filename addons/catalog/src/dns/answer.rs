//! The answer to a DNS query. No I/O.

use std::collections::HashSet;
use std::net::IpAddr;

use hickory_proto::op::{Edns, Message, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::rdata::{CNAME, SOA, SRV};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::index::{Directory, Index, Instance};
use crate::node::Status;

const DOMAIN: &str = "consul";
const SERVICE: &str = "service";
const NODE: &str = "node";
/// `HEX.addr` is the target of an instance that has another address than its node.
const ADDRESS: &str = "addr";
/// Kinds of names that Consul has for prepared queries and its service mesh.
const UNSUPPORTED: [&str; 4] = ["query", "connect", "ingress", "virtual"];
/// The option "Extended DNS Error" of RFC 8914 with the code "Not Supported". `dig` shows its text.
const EXTENDED_ERROR: u16 = 15;
const NOT_SUPPORTED: &[u8] = b"\0\x15no prepared queries and no Connect: ask for NAME.service[.DC].consul";
const MAX_ALIASES: usize = 3;
/// More do not fit into a message.
const MAX_RECORDS: usize = 1000;

/// `index` is `None` until it is complete.
pub(super) fn answer(query: &Message, index: Option<&Index>, max_payload: u16) -> Message {
    let mut answer = Message::response(query.metadata.id, query.metadata.op_code);
    answer.metadata = Metadata::response_from_request(&query.metadata);
    answer.queries = query.queries.iter().take(1).cloned().collect();
    if query.edns.is_some() {
        answer.edns.insert(Edns::new()).set_max_payload(max_payload);
    }
    answer.metadata.response_code = match (query.metadata.op_code, query.queries.as_slice()) {
        (OpCode::Query, [question]) => follow(question, index, &mut answer),
        (OpCode::Query, _) => ResponseCode::FormErr,
        _ => ResponseCode::NotImp,
    };
    if let (ResponseCode::NotImp, Some(edns)) = (answer.metadata.response_code, &mut answer.edns) {
        edns.options_mut().insert(EdnsOption::Unknown(EXTENDED_ERROR, NOT_SUPPORTED.to_vec()));
    }
    answer
}

/// Adds the addresses behind aliases in this domain, which the resolvers of programs do not ask for.
fn follow(question: &Query, index: Option<&Index>, answer: &mut Message) -> ResponseCode {
    let code = resolve(question, index, answer);
    for _ in 0..MAX_ALIASES {
        let Some(RData::CNAME(CNAME(target))) = answer.answers.last().map(|record| &record.data) else {
            break;
        };
        let mut further = Message::query();
        resolve(&Query::query(target.clone(), question.query_type), index, &mut further);
        if further.answers.is_empty() {
            break;
        }
        answer.answers.append(&mut further.answers);
    }
    code
}

fn resolve(question: &Query, index: Option<&Index>, answer: &mut Message) -> ResponseCode {
    let labels: Vec<_> =
        question.name.iter().map(|label| String::from_utf8_lossy(label).to_lowercase()).collect();
    let labels: Vec<_> = labels.iter().map(String::as_str).collect();
    let [labels @ .., DOMAIN] = labels.as_slice() else { return ResponseCode::Refused };
    let Some(index) = index else { return ResponseCode::ServFail };
    answer.metadata.authoritative = true;
    let exists = match split(labels) {
        None if labels.iter().skip(1).any(|label| UNSUPPORTED.contains(label)) => {
            return ResponseCode::NotImp;
        }
        // The names above those of services exist, or resolvers would not ask for the longer ones.
        None => matches!(labels, []) || index.directory(&labels.join(".")).is_ok(),
        Some((labels, kind, datacenter)) => {
            // Its exports may not have arrived yet.
            let Ok(directory) = index.directory(&datacenter) else { return ResponseCode::ServFail };
            directory.count_lookup();
            match (kind, labels) {
                (_, []) => true,
                (SERVICE, [before @ .., last]) => {
                    let (name, tag) = name_and_tag(before, last);
                    if directory.require_service(name).is_err() {
                        return ResponseCode::ServFail;
                    }
                    service(question, directory, name, &tag, answer)
                }
                (NODE, [name]) => {
                    let node = directory.node(name);
                    node.map(|node| answer.answers.extend(address_record(question, &node.address))).is_some()
                }
                (ADDRESS, [hex]) => from_hex(hex)
                    .map(|it| answer.answers.extend(address_record(question, &it.to_string())))
                    .is_some(),
                _ => false,
            }
        }
    };
    if answer.answers.is_empty() {
        let is_asked = labels.is_empty() && question.query_type == RecordType::SOA;
        if is_asked { &mut answer.answers } else { &mut answer.authorities }.extend(soa());
    }
    if exists { ResponseCode::NoError } else { ResponseCode::NXDomain }
}

/// Splits `LABELS.KIND[.DATACENTER]`. The name of an agent, and so of a datacenter, can have dots.
fn split<'a>(labels: &'a [&'a str]) -> Option<(&'a [&'a str], &'a str, String)> {
    if let [name, protocol] = labels
        && name.starts_with('_')
        && protocol.starts_with('_')
    {
        return Some((labels, SERVICE, String::new()));
    }
    let position = labels.iter().rposition(|label| [SERVICE, NODE, ADDRESS].contains(label))?;
    Some((&labels[..position], labels[position], labels[position + 1..].join(".")))
}

/// RFC 2782 has `_NAME._PROTOCOL`, where Consul also takes a tag.
fn name_and_tag<'a>(before: &[&'a str], last: &'a str) -> (&'a str, String) {
    match (before, last.strip_prefix('_')) {
        ([name], Some("tcp")) if name.starts_with('_') => (&name[1..], String::new()),
        ([name], Some(tag)) if name.starts_with('_') => (&name[1..], tag.to_owned()),
        _ => (last, before.join(".")),
    }
}

/// False if the service has no instance that is not critical.
fn service(question: &Query, directory: &Directory, name: &str, tag: &str, answer: &mut Message) -> bool {
    let is_wanted = |it: &&Instance| it.status() != Status::Critical && (tag.is_empty() || it.has_tag(tag));
    let mut instances: Vec<_> = directory.service(name).0.iter().filter(is_wanted).collect();
    fastrand::shuffle(&mut instances);
    let mut seen = HashSet::new();
    for instance in instances.iter().take(MAX_RECORDS) {
        let (address, service) = (instance.address(), instance.service());
        if question.query_type != RecordType::SRV {
            answer.answers.extend(address_record(question, address).filter(|_| seen.insert((address, 0))));
        } else if let Some(target) =
            target(directory, instance).filter(|_| seen.insert((address, service.port)))
        {
            let weights = service.about.weights;
            let weight = if instance.status() == Status::Passing { weights.passing } else { weights.warning };
            answer.additionals.extend(address.parse::<IpAddr>().ok().map(|it| record(&target, it.into())));
            answer
                .answers
                .push(record(&question.name, RData::SRV(SRV::new(1, weight, service.port, target))));
        }
    }
    // An alias must be the only record of its name.
    let is_alias = |record: &Record| record.record_type() == RecordType::CNAME;
    if answer.answers.iter().all(is_alias) {
        answer.answers.truncate(1);
    } else {
        answer.answers.retain(|record| !is_alias(record));
    }
    !instances.is_empty()
}

fn target(directory: &Directory, instance: &Instance) -> Option<Name> {
    let (label, kind) = match instance.address().parse() {
        Err(_) => return name(instance.address()),
        Ok(_) if instance.address() == instance.node.address => (instance.node.name(), NODE),
        Ok(IpAddr::V4(address)) => (hex::encode(address.octets()), ADDRESS),
        Ok(IpAddr::V6(address)) => (hex::encode(address.octets()), ADDRESS),
    };
    name(&format!("{label}.{kind}.{}.{DOMAIN}", directory.datacenter))
}

fn from_hex(text: &str) -> Option<IpAddr> {
    let bytes = hex::decode(text).ok()?;
    let short = <[u8; 4]>::try_from(bytes.as_slice()).map(IpAddr::from);
    short.or_else(|_| <[u8; 16]>::try_from(bytes.as_slice()).map(IpAddr::from)).ok()
}

/// An A or AAAA record if the question is for that type; an alias for a host name.
fn address_record(question: &Query, address: &str) -> Option<Record> {
    let data = match (address.parse(), question.query_type) {
        (Ok(address @ IpAddr::V4(_)), RecordType::A | RecordType::ANY)
        | (Ok(address @ IpAddr::V6(_)), RecordType::AAAA | RecordType::ANY) => address.into(),
        (Ok(_), _) => return None,
        (Err(_), _) => RData::CNAME(CNAME(name(address)?)),
    };
    Some(record(&question.name, data))
}

fn soa() -> Option<Record> {
    let soa = SOA::new(name("ns.consul")?, name("hostmaster.consul")?, 1, 3600, 600, 86400, 0);
    Some(record(&name(DOMAIN)?, RData::SOA(soa)))
}

/// `None` for a text that is no name in DNS.
fn name(text: &str) -> Option<Name> {
    Name::from_labels(text.trim_end_matches('.').split('.').map(str::as_bytes)).ok()
}

/// Resolvers must not cache it.
fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), 0, data)
}
