//! Checks that Argo CD can decode the status of an Application.
//!
//! A single field of the wrong type makes Argo CD's list of all Applications fail. The API server does not refuse it if the CRD has
//! no schema for statuses, as with `manifests/argocd/opaque-status.yaml` and at an embedded control plane.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use jiff::Timestamp;
use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

use crate::Object;

/// The fields and types of Argo CD's CRD (<https://github.com/argoproj/argo-cd>, Apache-2.0), made by `hack/argocd-status-types.sh`.
#[expect(clippy::expect_used, reason = "the text is a constant, which the tests read")]
static STATUS: LazyLock<Type> =
    LazyLock::new(|| serde_json::from_str(include_str!("status_types.json")).expect("a tree of types"));

#[derive(Debug, thiserror::Error)]
#[error("Argo CD could not read the status: {0:.300}")]
pub struct MalformedStatus(String);

/// Checks the types of the fields that Argo CD knows. It ignores all others, and takes `null` for an absent field.
pub fn check_status(application: &Object) -> Result<(), MalformedStatus> {
    let Some(status) = &application.status else { return Ok(()) };
    let text = status.text();
    let checked = Value { name: "status", expected: &STATUS, may_be_null: true }
        .deserialize(&mut serde_json::Deserializer::from_str(&text));
    checked.map_err(|error| MalformedStatus(error.to_string()))
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Type {
    Scalar(Scalar),
    List(Box<[Self; 1]>),
    /// The name `*` stands for all keys of a map.
    Object(BTreeMap<String, Self>),
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Scalar {
    Boolean,
    Integer,
    IntOrString,
    String,
    Time,
}

/// Checks one value while it is parsed, so that no tree of the status is built.
#[derive(Clone, Copy)]
struct Value<'a> {
    name: &'a str,
    expected: &'a Type,
    /// Argo CD's lists have pointers, which it follows without a check.
    may_be_null: bool,
}

impl Value<'_> {
    fn require<E: de::Error>(self, fits: bool, found: Unexpected<'_>) -> Result<(), E> {
        if fits { Ok(()) } else { Err(E::invalid_type(found, &self)) }
    }
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.expected {
            Type::Scalar(scalar) => write!(f, "{scalar:?} in {:?}", self.name),
            Type::List(_) => write!(f, "a list in {:?}", self.name),
            Type::Object(_) => write!(f, "an object in {:?}", self.name),
        }
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.require(self.may_be_null, Unexpected::Unit)
    }

    fn visit_bool<E: de::Error>(self, found: bool) -> Result<(), E> {
        self.require(matches!(self.expected, Type::Scalar(Scalar::Boolean)), Unexpected::Bool(found))
    }

    fn visit_i64<E: de::Error>(self, found: i64) -> Result<(), E> {
        let fits = match self.expected {
            Type::Scalar(Scalar::Integer) => true,
            Type::Scalar(Scalar::IntOrString) => i32::try_from(found).is_ok(),
            Type::Scalar(_) | Type::List(_) | Type::Object(_) => false,
        };
        self.require(fits, Unexpected::Signed(found))
    }

    fn visit_u64<E: de::Error>(self, found: u64) -> Result<(), E> {
        self.visit_i64(
            i64::try_from(found).map_err(|_| E::invalid_value(Unexpected::Unsigned(found), &self))?,
        )
    }

    fn visit_str<E: de::Error>(self, found: &str) -> Result<(), E> {
        let fits = match self.expected {
            Type::Scalar(Scalar::String | Scalar::IntOrString) => true,
            Type::Scalar(Scalar::Time) => is_time(found),
            Type::Scalar(_) | Type::List(_) | Type::Object(_) => false,
        };
        self.require(fits, Unexpected::Other("text"))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Type::List(item) = self.expected else {
            return Err(de::Error::invalid_type(Unexpected::Seq, &self));
        };
        let item = Self { expected: &item[0], may_be_null: false, ..self };
        while items.next_element_seed(item)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let Type::Object(known) = self.expected else {
            return Err(de::Error::invalid_type(Unexpected::Map, &self));
        };
        while let Some(name) = fields.next_key::<String>()? {
            if let Some(expected) = known.get(&name).or_else(|| known.get("*")) {
                fields.next_value_seed(Value { name: &name, expected, may_be_null: true })?;
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }
}

/// Returns true for a time that Go's layout `RFC3339` takes. jiff also takes other forms of ISO 8601, and leap seconds.
fn is_time(text: &str) -> bool {
    let is_digit = |letter: char| letter.is_ascii_digit();
    let form = text.replace(is_digit, "0");
    let Some(rest) = form.strip_prefix("0000-00-00T00:00:00") else { return false };
    let has_zone = match rest.trim_start_matches(['.', '0']) {
        "Z" => true,
        "+00:00" | "-00:00" => &text[text.len() - 5..] < "24:00",
        _ => false,
    };
    has_zone && &text[17..19] != "60" && text.parse::<Timestamp>().is_ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(status: &serde_json::Value) -> Result<(), MalformedStatus> {
        check_status(&serde_json::from_value(json!({"metadata": {}, "status": status})).unwrap())
    }

    #[test]
    fn status_that_go_decodes_is_accepted() {
        let source = json!({"helm": {"valuesObject": {"a": [1.5, null]}}, "kustomize": {"replicas": [{"count": "2"}]}});
        for status in [
            json!({"health": null, "ofALaterVersion": [1.5], "reconciledAt": "2026-01-01T12:00:00Z"}),
            json!({"history": [{"id": 1, "deployedAt": "2026-01-01T12:00:00.25+01:00", "source": source}]}),
        ] {
            check(&status).unwrap();
        }
    }

    #[test]
    fn status_that_breaks_argo_cd_is_refused() {
        for (status, field) in [
            (json!("text"), "status"),
            (json!({"health": []}), "health"),
            (json!({"resources": {}}), "resources"),
            (json!({"resources": [{"hook": "true"}]}), "hook"),
            (json!({"history": [{"id": 1.5}]}), "id"),
            (json!({"history": [{"id": u64::MAX}]}), "id"),
            (json!({"history": [{"source": {"kustomize": {"commonLabels": {"team": 1}}}}]}), "team"),
            (json!({"operationState": {"syncResult": {"resources": [null]}}}), "resources"),
            (json!({"reconciledAt": ""}), "reconciledAt"),
            (json!({"reconciledAt": "2026-01-01 12:00:00Z"}), "reconciledAt"),
            (json!({"reconciledAt": "2026-02-30T12:00:00Z"}), "reconciledAt"),
            (json!({"reconciledAt": "2026-01-01T23:59:60Z"}), "reconciledAt"),
            (json!({"reconciledAt": "2026-01-01T12:00:00+25:00"}), "reconciledAt"),
        ] {
            let error = check(&status).unwrap_err().to_string();
            assert!(error.contains(&format!("{field:?}")), "{status}: {error}");
        }
    }
}
