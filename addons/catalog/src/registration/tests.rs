use serde_json::{Value, json};

use super::*;
use crate::node::{Protocol, Target};

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn read(body: &Value) -> Result<Registration, Error> {
    read_service(body.to_string().as_bytes(), None)
}

fn target(check: Value) -> Target {
    let checks = read(&json!({"Name": "web", "Check": check})).unwrap().checks;
    checks[0].probe.as_ref().unwrap().target.clone().unwrap()
}

#[test]
fn spellings_of_all_clients_give_one_registration() {
    let go = json!({
        "Name": "web", "Port": 80, "Checks": null, "Connect": {"Native": false}, "Namespace": "default",
        "Check": {"TTL": "30s", "DeregisterCriticalServiceAfter": "2m", "Interval": "0s", "Header": null},
    });
    let python = json!({"name": "web", "port": 80, "check": {"ttl": "30s", "deregister_critical_service_after": "120s"}});
    let numbers = json!({"NAME": "web", "Port": 80, "Checks": [{}, {"TTL": 30_000_000_000_u64, "DeregisterCriticalServiceAfter": "2m"}]});
    let expected = read(&go).unwrap();
    assert_eq!(expected.checks[0].id, "service:web");
    let from_windows: Vec<u8> =
        format!("\u{feff}{go:#}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for other in [read(&python), read(&numbers), read_service(&from_windows, None)] {
        let other = other.unwrap();
        assert_eq!((&other.service, &other.checks), (&expected.service, &expected.checks));
    }
}

#[test]
fn mistakes_are_refused_with_their_field() {
    for (body, reason) in [
        (json!({"Port": 80}), "no Name"),
        (json!({"Name": "web", "Port": 70_000}), "Port"),
        (json!({"Name": "web", "Chek": {"TTL": "5s"}}), "\"Chek\""),
        (json!({"Name": "web", "Kind": "connect-proxy"}), "\"Kind\""),
        (json!({"Name": "web", "Check": {"Args": ["true"], "Interval": "5s"}}), "other kinds"),
        (json!({"Name": "web", "Check": {"HTTP": "http://a/"}}), "Interval"),
        (json!({"Name": "web", "Check": {"HTTP": "a:80/x", "Interval": "5s"}}), "URL"),
        (json!({"Name": "web", "Check": {"HTTP": "http://a:99999/", "Interval": "5s"}}), "URL"),
        (json!({"Name": "web", "Check": {"TCP": "a", "Interval": "5s"}}), "TCP"),
        (json!({"Name": "web", "Check": {"TTL": 10}}), "unit"),
        (json!({"Name": "web", "Check": {"TTL": "5s", "Status": "unknown"}}), "Status"),
        (json!({"Name": "web", "Address": "[::]"}), "Address"),
        (json!({"Name": "web", "Tags": ["x".repeat(40_000)]}), "Tags"),
        (json!({"Name": "web", "Connect": {"SidecarService": {}}}), "no service mesh"),
        (json!({"Name": "web", "connect": {"native": true}}), "no service mesh"),
        (json!([]), "object"),
    ] {
        let refusal = read(&body).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{body}: {refusal}");
    }
}

#[test]
fn url_of_a_check_gives_port_host_header_and_credentials() {
    let Target { port, tls, protocol } =
        target(json!({"HTTP": "https://a:b%21@[::1]?x=1", "Interval": "1s"}));
    let Protocol::Http(request) = protocol else { panic!("{protocol:?}") };
    assert_eq!((port, tls.unwrap().server_name.as_str()), (443, "::1"));
    assert_eq!((request.authority.as_str(), request.path.as_str()), ("[::1]", "/?x=1"));
    assert_eq!(request.headers, [("Authorization".to_owned(), "Basic YTpiIQ==".to_owned())]);
    let grpc = Protocol::Grpc { authority: "localhost:9".to_owned(), service: "a.B".to_owned() };
    assert_eq!(target(json!({"GRPC": ":9/a.B", "Interval": "1s"})).protocol, grpc);
}

#[test]
fn registering_again_keeps_status_and_maintenance() {
    let registration = read(&json!({"Name": "web", "Checks": [{"TTL": "5s"}, {"TTL": "9s"}]})).unwrap();
    let mut node = Node::default();
    node.register(&registration, None, false, NOW).unwrap();
    node.heartbeat("service:web:1", Status::Passing, "", NOW).unwrap();
    node.maintain("web", Some("lunch"), NOW).unwrap();
    let before = node.clone();
    node.register(&registration, None, true, NOW).unwrap();
    assert_eq!(node, before);
    node.register(&read(&json!({"Name": "web"})).unwrap(), None, true, NOW).unwrap();
    assert_eq!(node.checks.iter().map(|check| &check.id).collect::<Vec<_>>(), ["_service_maintenance:web"]);
    assert!(node.heartbeat("_service_maintenance:web", Status::Passing, "", NOW).is_err());
    node.deregister("web").unwrap();
    assert!(node.is_empty());
}

#[test]
fn output_alone_changes_at_once_and_then_once_a_minute() {
    let mut node = Node::default();
    node.register(&read(&json!({"Name": "web", "Check": {"TTL": "5s"}})).unwrap(), None, false, NOW).unwrap();
    for (second, status, output, shown) in [
        (0, Status::Critical, "refused", "refused"),
        (1, Status::Critical, "HTTP 503", "HTTP 503"),
        (2, Status::Critical, "HTTP 500", "HTTP 503"),
        (61, Status::Critical, "HTTP 500", "HTTP 500"),
        (62, Status::Passing, "HTTP 200", "HTTP 200"),
    ] {
        node.heartbeat("service:web", status, output, Timestamp::from_second(second).unwrap()).unwrap();
        assert_eq!(node.checks[0].output, shown);
    }
}

#[test]
fn checks_of_a_service_are_limited() {
    let with = |checks: Vec<Value>| json!({"Name": "web", "Checks": checks});
    for count in [MAX_CHECKS, MAX_CHECKS + 1] {
        assert_eq!(read(&with(vec![json!({"TTL": "5s"}); count])).is_ok(), count == MAX_CHECKS);
    }
    let mut node = Node::default();
    for id in 0..=MAX_CHECKS {
        let registration = read(&with(vec![json!({"CheckID": id.to_string(), "TTL": "5s"})])).unwrap();
        assert_eq!(node.register(&registration, None, false, NOW).is_ok(), id < MAX_CHECKS);
    }
}

/// Later releases must read this text.
#[test]
fn stored_form_is_kept() {
    let stored = json!({
        "address": "10.0.0.1",
        "services": [{
            "id": "web", "port": 80, "origin": {"registered": "1970-01-01T00:00:00Z"},
            "about": {"name": "web", "tags": ["a"], "meta": {"k": "v"}, "weights": {"passing": 1, "warning": 1}},
        }],
        "checks": [{
            "id": "service:web", "name": "Service 'web' check", "service": "web", "status": "critical",
            "origin": {"registered": "1970-01-01T00:00:00Z"},
            "probe": {
                "intervalMs": 5000, "timeoutMs": 10_000, "deregisterAfterMs": null,
                "successesBeforePassing": 0, "failuresBeforeWarning": 0, "failuresBeforeCritical": 0,
                "target": {"port": 443, "tls": {"serverName": "a", "skipsVerification": false}, "protocol": {"http": {
                    "method": "GET", "authority": "a", "path": "/", "headers": [], "body": "", "followsRedirects": true,
                }}},
            },
        }],
    });
    let check = json!({"HTTP": "https://a", "Interval": "5s"});
    let given = json!({"Name": "web", "Port": 80, "Tags": ["a"], "Meta": {"k": "v"}, "Check": check});
    let mut node = Node::new([10, 0, 0, 1].into());
    node.register(&read(&given).unwrap(), None, false, NOW).unwrap();
    assert_eq!(serde_json::to_value(&node).unwrap(), stored);
    assert_eq!(serde_json::from_value::<Node>(stored).unwrap(), node);
}

#[test]
fn refusals_are_short_and_have_no_credentials() {
    let http = |header| json!({"Name": "a", "Check": {"HTTP": "http://localhost/", "Interval": "1s", "Header": header}});
    for (body, part) in [
        (
            http(json!({"Authorization": "Bearer secret"})),
            "Header: a value has the wrong type, expected a sequence",
        ),
        (http(json!({"x".repeat(20_000): vec![""; 16_000]})), "Header has more than"),
        (json!({"Name": "a", "x".repeat(400_000): 1}), "the field"),
    ] {
        let reason = read_service(body.to_string().as_bytes(), None).unwrap_err().to_string();
        assert!(reason.starts_with(part) && reason.len() <= 500 && !reason.contains("secret"), "{reason}");
    }
}
