//! DNS over UDP and TCP.

use std::net::SocketAddr;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::RecordType::{self, A, AAAA, SRV};
use hickory_proto::rr::{Name, Record};
use serde_json::json;
use tiphys_catalog::Config;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use crate::stage::Cluster;

fn query(name: &str, kind: RecordType) -> Vec<u8> {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    query.to_vec().unwrap()
}

async fn ask(server: SocketAddr, name: &str, kind: RecordType) -> Message {
    let (socket, mut answer) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), [0; 512]);
    for datagram in [b"no query".to_vec(), query(name, kind)] {
        socket.send_to(&datagram, server).await.unwrap();
    }
    let length = socket.recv(&mut answer).await.unwrap();
    Message::from_vec(&answer[..length]).unwrap()
}

fn data(records: &[Record]) -> Vec<String> {
    records.iter().map(|record| record.data.to_string()).collect()
}

#[tokio::test]
async fn names_give_the_instances_that_are_not_critical() {
    use ResponseCode::{NXDomain, NoError, NotImp, Refused, ServFail};
    let cluster = Cluster::new().await;
    cluster.publish(&[("10.0.0.1", true), ("10.0.0.2", false)]).await;
    let catalog = cluster.start().await;
    catalog
        .caller(2)
        .register(json!({"Name": "db", "Address": "10.9.9.9", "Port": 5432, "Tags": ["v1.2"], "Check": {"TTL": "1h", "Status": "passing"}}))
        .await;
    catalog.caller(2).register(json!({"Name": "far", "Address": "lb.example.com"})).await;
    catalog.caller(2).register(json!({"Name": "near", "Address": "db.service.consul"})).await;
    let server = catalog.addresses.dns.unwrap();
    for (name, kind, code, answers) in [
        ("WEB.service.consul", A, NoError, &["10.0.0.1"][..]),
        ("k8s.web.service.here.consul", A, NoError, &["10.0.0.1"]),
        ("web.service.consul", AAAA, NoError, &[]),
        ("_web._tcp.service.consul", SRV, NoError, &["1 1 8080 10-0-0-1.node.here.consul."]),
        ("10-0-0-1.node.here.consul", A, NoError, &["10.0.0.1"]),
        ("v1.2.db.service.consul", SRV, NoError, &["1 1 5432 0a090909.addr.here.consul."]),
        ("0a090909.addr.here.consul", A, NoError, &["10.9.9.9"]),
        ("far.service.consul", A, NoError, &["lb.example.com."]),
        ("near.service.consul", A, NoError, &["db.service.consul.", "10.9.9.9"]),
        ("_web._tcp.consul", SRV, NoError, &["1 1 8080 10-0-0-1.node.here.consul."]),
        ("consul.service.consul", A, NoError, &["127.0.0.1"]),
        ("127-0-0-1.node.consul", A, NoError, &["127.0.0.1"]),
        ("web.query.consul", A, NotImp, &[]),
        ("web.connect.here.consul", A, NotImp, &[]),
        ("service.consul", A, NoError, &[]),
        ("v2.db.service.consul", A, NXDomain, &[]),
        ("web.service.there.consul", A, ServFail, &[]),
        ("example.com", A, Refused, &[]),
    ] {
        let answer = ask(server, name, kind).await;
        assert_eq!(answer.metadata.response_code, code, "{name}");
        assert_eq!(data(&answer.answers), answers, "{name}");
        assert_eq!(
            answer.authorities.len(),
            usize::from(answers.is_empty() && ![NotImp, Refused, ServFail].contains(&code)),
            "{name}"
        );
    }
}

#[tokio::test]
async fn long_answer_is_cut_for_udp_and_whole_for_tcp() {
    let cluster = Cluster::new().await;
    let addresses: Vec<_> = (1..=100).map(|last| format!("10.0.0.{last}")).collect();
    cluster.publish(&addresses.iter().map(|address| (address.as_str(), true)).collect::<Vec<_>>()).await;
    let server = cluster.start().await.addresses.dns.unwrap();
    let cut = ask(server, "web.service.consul", SRV).await;
    assert!(cut.metadata.truncation && !cut.answers.is_empty());
    let (mut stream, query) = (TcpStream::connect(server).await.unwrap(), query("web.service.consul", SRV));
    stream.write_u16(query.len().try_into().unwrap()).await.unwrap();
    stream.write_all(&query).await.unwrap();
    let mut whole = vec![0; stream.read_u16().await.unwrap().into()];
    stream.read_exact(&mut whole).await.unwrap();
    let whole = Message::from_vec(&whole).unwrap();
    assert_eq!((whole.answers.len(), whole.additionals.len(), whole.metadata.truncation), (100, 100, false));
}

#[tokio::test]
async fn answer_over_udp_is_as_long_as_the_client_offers() {
    let cluster = Cluster::new().await;
    let addresses: Vec<_> = (101..=140).map(|last| format!("10.244.1.{last}")).collect();
    cluster.publish(&addresses.iter().map(|address| (address.as_str(), true)).collect::<Vec<_>>()).await;
    let server = cluster.start().await.addresses.dns.unwrap();
    let (socket, mut bytes) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), [0; 1 << 16]);
    for (offered, is_whole) in [(1232, false), (8192, true), (u16::MAX, true)] {
        let mut query = Message::from_vec(&query("_web._tcp.service.consul", SRV)).unwrap();
        query.edns.insert(Edns::new()).set_max_payload(offered);
        socket.send_to(&query.to_vec().unwrap(), server).await.unwrap();
        let length = socket.recv(&mut bytes).await.unwrap();
        let answer = Message::from_vec(&bytes[..length]).unwrap();
        assert!(length <= offered.into());
        assert_eq!((answer.answers.len() == 40, !answer.metadata.truncation), (is_whole, is_whole));
    }
}

#[tokio::test]
async fn catalog_that_has_not_read_its_cluster_fails() {
    let cluster = Cluster::new().await;
    cluster.set_away(true);
    let server = cluster.start_with(Config::on_loopback("here")).await.addresses.dns.unwrap();
    assert_eq!(ask(server, "web.service.consul", A).await.metadata.response_code, ResponseCode::ServFail);
}
