//! The changes that callers make to a node. No I/O.

mod definition;
mod placement;

use std::net::IpAddr;

use jiff::{SignedDuration, Timestamp};

use self::definition::MAX_CHECKS;
pub(crate) use self::definition::{Registration, read_check, read_service, read_update};
pub(crate) use self::placement::require_checkable;
use crate::node::{Check, Node, Origin, Status};

/// Longest output of a check, in bytes.
const MAX_OUTPUT: usize = 4096;
/// Shortest time between two changes of an output alone. Each is a write, and wakes the queries for its service.
const OUTPUT_INTERVAL: SignedDuration = SignedDuration::from_mins(1);

#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    TooLarge(String),
    #[error("the caller has no {0} with the ID {1:?}; each address reaches only its own")]
    Unknown(&'static str, String),
}

impl Node {
    /// Checks of the service that the registration does not name stay, unless `replaces_checks`. `by` is a caller at another
    /// address.
    pub(crate) fn register(
        &mut self,
        registration: &Registration,
        by: Option<IpAddr>,
        replaces_checks: bool,
        now: Timestamp,
    ) -> Result<(), Error> {
        let Registration { service, checks, .. } = registration;
        if by.is_some() && self.service(&service.id).is_some_and(|known| known.registrant().is_none()) {
            let (address, id) = (&self.address, &service.id);
            return Err(Error::Invalid(format!(
                "{address} has registered the ID {id:?} itself: choose another ID"
            )));
        }
        if replaces_checks {
            let is_named = |known: &Check| checks.iter().any(|check| check.id == known.id);
            self.checks
                .retain(|known| known.service != service.id || known.probe.is_none() || is_named(known));
        }
        self.services.retain(|known| known.id != service.id);
        self.services.push(service.clone());
        self.services.sort_by(|one, other| one.id.cmp(&other.id));
        // The caller may be a new pod at the address of the former one.
        let origin = Some(Origin { registered: now, pod: None, by: None });
        self.services
            .iter_mut()
            .filter(|it| it.id == service.id)
            .for_each(|it| it.origin = Some(Origin { registered: now, pod: None, by }));
        self.checks
            .iter_mut()
            .filter(|it| it.service == service.id)
            .for_each(|it| it.origin.clone_from(&origin));
        checks.iter().try_for_each(|check| self.add_check(check.clone(), now))
    }

    pub(crate) fn deregister(&mut self, id: &str) -> Result<(), Error> {
        self.require_service(id)?;
        self.services.retain(|service| service.id != id);
        self.checks.retain(|check| check.service != id);
        Ok(())
    }

    /// A check that is registered again keeps its status, so that its service stays in the answers.
    pub(crate) fn add_check(&mut self, mut check: Check, now: Timestamp) -> Result<(), Error> {
        if !check.service.is_empty() {
            self.require_service(&check.service)?;
        }
        check.origin = Some(Origin { registered: now, pod: None, by: None });
        let siblings =
            self.checks.iter().filter(|known| known.service == check.service && known.probe.is_some());
        let is_full = check.probe.is_some() && siblings.count() >= MAX_CHECKS;
        match self.checks.iter_mut().find(|known| known.id == check.id) {
            Some(known) if known.service != check.service => {
                let id = check.id;
                return Err(Error::Invalid(format!(
                    "another service has the check {id:?}: choose another ID"
                )));
            }
            Some(known) if known.probe.is_some() => {
                *known = Check { status: known.status, output: std::mem::take(&mut known.output), ..check };
            }
            Some(known) => *known = check,
            None if is_full => {
                return Err(Error::Invalid(format!("a service or node has at most {MAX_CHECKS} checks")));
            }
            None => self.checks.push(check),
        }
        Ok(())
    }

    pub(crate) fn remove_check(&mut self, id: &str) -> Result<(), Error> {
        self.check(id).ok_or_else(|| Error::Unknown("check", id.to_owned()))?;
        self.checks.retain(|check| check.id != id);
        Ok(())
    }

    /// `service` is empty for the whole node. A `reason` begins the maintenance, and `None` ends it.
    pub(crate) fn maintain(
        &mut self,
        service: &str,
        reason: Option<&str>,
        now: Timestamp,
    ) -> Result<(), Error> {
        let (id, name) = match service {
            "" => ("_node_maintenance".to_owned(), "Node Maintenance Mode"),
            _ => {
                self.require_service(service)?;
                (format!("_service_maintenance:{service}"), "Service Maintenance Mode")
            }
        };
        let Some(reason) = reason else {
            self.checks.retain(|check| check.id != id);
            return Ok(());
        };
        let (name, service, notes) = (name.to_owned(), service.to_owned(), reason.to_owned());
        self.add_check(Check { id, name, service, notes, ..Check::default() }, now)
    }

    /// True if [`Self::report`] would change the node.
    pub(crate) fn is_news(&self, id: &str, status: Status, output: &str, now: Timestamp) -> bool {
        self.check(id).is_some_and(|check| {
            let is_due =
                check.output_changed.is_none_or(|last| now.duration_since(last).abs() >= OUTPUT_INTERVAL);
            check.status != status || (is_due && check.output != shortened(output))
        })
    }

    pub(crate) fn report(&mut self, id: &str, status: Status, output: &str, now: Timestamp) {
        if self.is_news(id, status, output, now)
            && let Some(check) = self.checks.iter_mut().find(|check| check.id == id)
        {
            check.output_changed = (check.status == status && !check.output.is_empty()).then_some(now);
            (check.status, check.output) = (status, shortened(output).to_owned());
        }
    }

    pub(crate) fn heartbeat(
        &mut self,
        id: &str,
        status: Status,
        output: &str,
        now: Timestamp,
    ) -> Result<(), Error> {
        if !self.check(id).is_some_and(Check::expects_heartbeats) {
            return Err(Error::Unknown("TTL check", id.to_owned()));
        }
        self.report(id, status, output, now);
        Ok(())
    }

    fn require_service(&self, id: &str) -> Result<(), Error> {
        self.service(id).map(drop).ok_or_else(|| Error::Unknown("service", id.to_owned()))
    }
}

fn shortened(output: &str) -> &str {
    &output[..output.floor_char_boundary(MAX_OUTPUT)]
}

#[cfg(test)]
mod tests;
