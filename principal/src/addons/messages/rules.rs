//! Decides which agents may send messages to which.

use std::collections::BTreeMap;
use std::str::FromStr;

use tiphys_model::AgentName;
use tiphys_model::pattern::NamePattern;
use tiphys_model::selector::Selector;

/// The value of `--message-rules`: rules of the form `FROM -> TO`, separated by semicolons or line breaks. Each allows one
/// direction, and a message that no rule allows is refused.
#[derive(Clone, Debug)]
pub struct MessageRules(Vec<Rule>);

#[derive(Clone, Debug)]
struct Rule {
    from: Side,
    to: Side,
}

/// The agents on one side of a rule.
#[derive(Clone, Debug)]
enum Side {
    Names(NamePattern),
    Labels(Selector),
}

/// A sender or a receiver, with the labels of its cluster Secret.
pub(super) struct Party {
    pub(super) name: AgentName,
    pub(super) labels: BTreeMap<String, String>,
}

impl MessageRules {
    pub(super) fn allow(&self, sender: &Party, receiver: &Party) -> bool {
        self.0.iter().any(|rule| rule.from.includes(sender) && rule.to.includes(receiver))
    }
}

impl FromStr for MessageRules {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut rules = Vec::new();
        for rule in text.split([';', '\n']).map(str::trim).filter(|rule| !rule.is_empty()) {
            let sides: Vec<&str> = rule.split("->").map(str::trim).collect();
            let [from, to] = sides[..] else {
                return Err(format!("{rule:?} is not FROM -> TO; separate rules with semicolons"));
            };
            rules.push(Rule { from: Side::parse(from)?, to: Side::parse(to)? });
        }
        Ok(Self(rules))
    }
}

impl Side {
    /// Reads a text with an operator as a label selector, and any other as a name or a glob.
    fn parse(text: &str) -> Result<Self, String> {
        if text.contains(['=', '!', '(']) {
            let selector =
                Selector::parse(text).map_err(|mistake| format!("selector {text:?}: {mistake}"))?;
            return Ok(Self::Labels(selector));
        }
        match NamePattern::new(text) {
            Ok(pattern) => Ok(Self::Names(pattern)),
            Err(_) => {
                Err(format!("{text:?} is not a name, a glob such as shop-*, or a selector such as role=shop"))
            }
        }
    }

    fn includes(&self, party: &Party) -> bool {
        match self {
            Self::Names(pattern) => pattern.matches(party.name.as_str()),
            Self::Labels(selector) => selector.matches(&party.labels),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn party(name: &str) -> Party {
        let role = if name.starts_with("shop") { "shop" } else { "office" };
        Party { name: name.parse().unwrap(), labels: [("role".to_owned(), role.to_owned())].into() }
    }

    #[test]
    fn rule_allows_only_its_own_direction() {
        let rules: MessageRules = "shop-* -> warehouse;\n hq->role in (shop,kiosk),!closed;".parse().unwrap();
        for (sender, receiver, is_allowed) in [
            ("shop-1", "warehouse", true),
            ("warehouse", "shop-1", false),
            ("shop-1", "shop-2", false),
            ("hq", "shop-2", true),
            ("hq", "warehouse", false),
            ("hq-2", "shop-2", false),
        ] {
            assert_eq!(rules.allow(&party(sender), &party(receiver)), is_allowed, "{sender} {receiver}");
        }
    }

    #[test]
    fn malformed_rules_are_refused() {
        for wrong in ["a", "a ->", "-> b", "a -> b, c -> d", "a, b -> c", "a -> role=shop*", "A -> b"] {
            assert!(wrong.parse::<MessageRules>().is_err(), "{wrong}");
        }
    }
}
