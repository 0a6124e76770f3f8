//! The subjects of the bus. Users write them into the permissions of their brokers.

use async_nats::Subject;
use tiphys_core::model::AgentName;

pub(super) const CONNECT_ALL: &str = "tiphys.connect.*";
pub(super) const QUEUE_GROUP: &str = "tiphys";

pub(super) fn connect(agent: &AgentName) -> Subject {
    format!("tiphys.connect.{agent}").into()
}

/// Replaces the ID in a quoted subject by the wildcard that a permission needs.
pub(super) fn without_id(text: &str) -> String {
    let is_id = |token: &str| token.len() == 32 && token.bytes().all(|byte| byte.is_ascii_hexdigit());
    Vec::from_iter(text.split('.').map(|token| if is_id(token) { "*" } else { token })).join(".")
}

/// The two directions of one stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Subjects {
    pub(super) agent: AgentName,
    /// To the agent.
    pub(super) down: Subject,
    pub(super) up: Subject,
}

impl Subjects {
    pub(super) fn random(agent: &AgentName) -> Self {
        Self::new(agent.clone(), uuid::Uuid::new_v4())
    }

    fn new(agent: AgentName, id: uuid::Uuid) -> Self {
        let [down, up] = ["down", "up"].map(|to| format!("tiphys.agent.{agent}.{}.{to}", id.simple()).into());
        Self { agent, down, up }
    }

    /// `None` unless `reply` belongs to the agent that the broker has allowed to publish to `subject`. The broker does not check
    /// reply subjects, and the principal may publish to those of all agents.
    pub(super) fn of_request(subject: &str, reply: &str) -> Option<Self> {
        let agent = subject.rsplit('.').next()?.parse().ok()?;
        let subjects = Self::new(agent, reply.rsplit('.').nth(1)?.parse().ok()?);
        (subjects.down.as_str() == reply).then_some(subjects)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_names_only_its_own_agents_subjects() {
        let [own, other] = ["a", "b"].map(|name| Subjects::random(&name.parse().unwrap()));
        let subject = connect(&own.agent);
        for reply in [&other.down, &own.up, "tiphys.agent.a.*.down", "tiphys.agent.a.>", "_INBOX.1", ""] {
            assert_eq!(Subjects::of_request(&subject, reply), None, "{reply}");
        }
        assert_eq!(Subjects::of_request(&subject, &own.down), Some(own));
    }
}
