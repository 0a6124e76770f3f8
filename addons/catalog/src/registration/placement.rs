//! The node that a registration belongs to: the caller's, or that of another host. No I/O.
//!
//! Checks connect only to the address of their node, and a registration ends with the pod at that address. So a service that
//! a Job or an operator registers for another host is checked at that host, and outlives the caller.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{Error, Registration};
use crate::node::{Check, Protocol};

/// The IPv6 address of EC2's metadata service.
const EC2_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

impl Registration {
    /// The address of its node. That is another host's if `Address` is its IP address, and no check is about the caller.
    pub(crate) fn place(&self, caller: IpAddr) -> Result<IpAddr, Error> {
        let is_checked_at =
            |address| self.hosts.iter().all(|host| host.as_deref().and_then(ip) == Some(address));
        let other = ip(&self.service.address)
            .filter(|address| !means_caller(*address, caller) && is_checked_at(*address));
        let node = other.unwrap_or(caller);
        let mut checks = self.checks.iter().zip(&self.hosts);
        checks
            .try_for_each(|(check, host)| require_checkable(check, host.as_deref(), node, caller))
            .map(|()| node)
    }

    /// A name with dots that is both the `Address` and the host of a check, and not the name of a Service or a pod.
    pub(crate) fn checked_name(&self) -> Option<&str> {
        let name = self.service.address.as_str();
        let is_outside = name.contains('.') && !name.split('.').any(|label| ["svc", "pod"].contains(&label));
        (is_outside && ip(name).is_none() && self.hosts.iter().flatten().any(|host| host == name))
            .then_some(name)
    }
}

/// Refuses a check that would give the health of another host than the one it names, or that could misuse the catalog.
pub(crate) fn require_checkable(
    check: &Check,
    host: Option<&str>,
    node: IpAddr,
    caller: IpAddr,
) -> Result<(), Error> {
    let Some(target) = check.probe.as_ref().and_then(|probe| probe.target.as_ref()) else { return Ok(()) };
    let is_other = |named: &IpAddr| *named != node && !named.is_loopback() && !named.is_unspecified();
    if let Some(named) = host.and_then(ip).filter(is_other) {
        return Err(Error::Invalid(format!(
            "a check names {named}, but would connect to {node}: write localhost for the caller, or register a service whose \
             Address and checks all have {named}"
        )));
    }
    if node == caller {
        return Ok(());
    }
    let is_link_local = match node {
        IpAddr::V4(node) => node.is_link_local(),
        IpAddr::V6(node) => node.is_unicast_link_local() || node == EC2_METADATA,
    };
    let is_read = |method: &str, body: &str| ["GET", "HEAD"].contains(&method) && body.is_empty();
    match &target.protocol {
        _ if is_link_local => {
            Err(Error::Invalid(format!("{node} is link-local, and is not checked: use a TTL check")))
        }
        Protocol::Http(request) if !is_read(&request.method, &request.body) => {
            Err(Error::Invalid("another host is checked only by GET or HEAD, without a body".to_owned()))
        }
        Protocol::Http(_) | Protocol::Tcp | Protocol::Grpc { .. } => Ok(()),
    }
}

fn ip(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok().map(|address: IpAddr| address.to_canonical())
}

/// Other addresses on loopback are hosts of their own only for a caller that is there, too.
fn means_caller(address: IpAddr, caller: IpAddr) -> bool {
    let is_localhost = address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST;
    address == caller
        || address.is_unspecified()
        || is_localhost
        || (address.is_loopback() && !caller.is_loopback())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::registration::read_service;

    #[test]
    fn service_belongs_to_the_host_that_its_checks_name() {
        let tcp = |host: &str| json!({"TCP": format!("{host}:80"), "Interval": "1s"});
        let post = json!({"HTTP": "http://10.0.0.9/", "Method": "POST", "Interval": "1s"});
        for (address, checks, expected) in [
            ("", vec![tcp("localhost"), tcp("0.0.0.0"), tcp("10.0.0.2")], "10.0.0.2"),
            ("web-0", vec![tcp("web-0")], "10.0.0.2"),
            ("127.0.0.1", vec![], "10.0.0.2"),
            ("::ffff:127.0.0.9", vec![tcp("127.0.0.9")], "10.0.0.2"),
            ("10.0.0.9", vec![], "10.0.0.9"),
            ("10.0.0.9", vec![tcp("10.0.0.9")], "10.0.0.9"),
            ("[fd00::9]", vec![tcp("[fd00::9]")], "fd00::9"),
            // A pod behind a load balancer.
            ("10.0.0.9", vec![tcp("localhost")], "10.0.0.2"),
            ("10.0.0.9", vec![json!({"TTL": "5s"})], "10.0.0.2"),
            ("", vec![tcp("10.0.0.9")], "a check names 10.0.0.9"),
            ("10.0.0.9", vec![tcp("10.0.0.9"), tcp("localhost")], "a check names 10.0.0.9"),
            ("10.0.0.9", vec![post], "another host is checked only by GET"),
            ("169.254.0.1", vec![tcp("169.254.0.1")], "169.254.0.1 is link-local"),
        ] {
            let body = json!({"Name": "web", "Address": address, "Checks": Value::from(checks)});
            let place = read_service(body.to_string().as_bytes(), None).unwrap().place([10, 0, 0, 2].into());
            let place = place.map_or_else(|error| error.to_string(), |node| node.to_string());
            assert!(place.starts_with(expected), "{body}: {place}");
        }
    }

    #[test]
    fn only_names_outside_the_cluster_are_resolved() {
        for (name, expected) in
            [("db.example.com", true), ("web-0", false), ("a.shop.svc.cluster.local", false)]
        {
            let body = json!({"Name": "db", "Address": name, "Check": {"TCP": format!("{name}:80"), "Interval": "1s"}});
            assert_eq!(
                read_service(body.to_string().as_bytes(), None).unwrap().checked_name().is_some(),
                expected
            );
        }
    }
}
