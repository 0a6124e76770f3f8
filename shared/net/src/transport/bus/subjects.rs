//! The subjects of the bus. Users write them into the permissions of their brokers.

use async_nats::Subject;
use tiphys_model::AgentName;

/// The NATS queue group of the principals. The broker delivers each request to only one of its members.
pub(super) const QUEUE_GROUP: &str = "tiphys";

/// The site of a control plane that an agent asks for a stream. Each has its own subject, which takes the place of its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recipient {
    /// The only site, or of two the one that is active or was so last.
    Active,
    /// The site that copies the other one.
    Standby,
}

impl Recipient {
    /// Returns the subject on which `agent` asks this site for a stream. With `*`, it matches the requests of all agents.
    pub(super) fn subject(self, agent: &str) -> Subject {
        match self {
            Self::Active => format!("tiphys.connect.{agent}").into(),
            // This has the form of a stream's subject, so that the permissions for streams cover it.
            Self::Standby => format!("tiphys.agent.{agent}.standby.up").into(),
        }
    }
}

/// Replaces the random stream ID in a subject that `text` quotes by `*`, so that users can copy it into a permission.
pub(super) fn without_id(text: &str) -> String {
    let is_id = |token: &str| token.len() == 32 && token.bytes().all(|byte| byte.is_ascii_hexdigit());
    let tokens: Vec<&str> = text.split('.').map(|token| if is_id(token) { "*" } else { token }).collect();
    tokens.join(".")
}

/// The NATS subjects for the two directions of one stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Subjects {
    pub(super) agent: AgentName,
    /// The subject for messages from the principal to the agent.
    pub(super) down: Subject,
    /// The subject for messages from the agent to the principal.
    pub(super) up: Subject,
}

impl Subjects {
    pub(super) fn random(agent: &AgentName) -> Self {
        Self::new(agent.clone(), uuid::Uuid::new_v4())
    }

    fn new(agent: AgentName, id: uuid::Uuid) -> Self {
        let id = id.simple();
        let down = format!("tiphys.agent.{agent}.{id}.down").into();
        let up = format!("tiphys.agent.{agent}.{id}.up").into();
        Self { agent, down, up }
    }

    /// Returns the subjects of the stream that a request to `recipient` asks for, or `None` if its `reply` subject does not
    /// belong to the agent that `subject` names.
    ///
    /// The broker checks who may publish to `subject`, but does not check reply subjects. Without this check, one agent
    /// could make the principal publish to the subjects of another.
    pub(super) fn of_request(recipient: Recipient, subject: &str, reply: &str) -> Option<Self> {
        let agent = reply.rsplit('.').nth(2)?.parse().ok()?;
        let id = reply.rsplit('.').nth(1)?.parse().ok()?;
        let subjects = Self::new(agent, id);
        let is_of_agent = recipient.subject(subjects.agent.as_str()).as_str() == subject;
        (is_of_agent && subjects.down.as_str() == reply).then_some(subjects)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_names_only_its_own_agents_subjects() {
        for recipient in [Recipient::Active, Recipient::Standby] {
            let [own, other] = ["a", "b"].map(|name| Subjects::random(&name.parse().unwrap()));
            let subject = recipient.subject("a");
            for reply in [&other.down, &own.up, "tiphys.agent.a.*.down", "tiphys.agent.a.>", "_INBOX.1", ""] {
                assert_eq!(Subjects::of_request(recipient, &subject, reply), None, "{reply}");
            }
            assert_eq!(Subjects::of_request(recipient, &subject, &own.down), Some(own));
        }
    }
}
