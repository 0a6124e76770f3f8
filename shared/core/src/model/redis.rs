//! Redis requests from the principal to a cluster, and the responses, in argocd-agent's JSON form.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedisRequest {
    /// ID of the request. Its responses and all notifications that follow have the same ID.
    pub uuid: String,
    /// ID of the Redis client connection. Its subscriptions expire without pings.
    #[serde(rename = "connectionUuid", alias = "connectionUUID", default)]
    pub connection: String,
    pub body: RedisCommand,
}

/// Keys and channels have the names of the control plane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RedisCommand {
    Get {
        key: String,
    },
    Subscribe {
        channel: String,
    },
    /// Extends the connection's subscriptions.
    Ping {},
}

impl RedisCommand {
    /// For metric labels.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Get { .. } => "get",
            Self::Subscribe { .. } => "subscribe",
            Self::Ping {} => "ping",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedisResponse {
    /// Same as in the request.
    pub uuid: String,
    /// Same as in the request.
    #[serde(rename = "connectionUuid", alias = "connectionUUID", default)]
    pub connection: String,
    pub body: RedisAnswer,
}

/// An empty `error` means success.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RedisAnswer {
    Get {
        /// Base64 in JSON. Only valid with `hit`.
        #[serde(default, with = "bytes")]
        bytes: Option<Vec<u8>>,
        /// The key exists.
        #[serde(rename = "cacheHit", default)]
        hit: bool,
        #[serde(default)]
        error: String,
    },
    SubscribeResponse {
        #[serde(default)]
        error: String,
    },
    /// A message was published.
    PushFromSubscribe {
        /// The control plane's name of the channel.
        #[serde(rename = "channelName", default)]
        channel: String,
    },
    Pong {},
}

mod bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD as BASE64;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub(super) fn serialize<S: Serializer>(
        bytes: &Option<Vec<u8>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        bytes.as_ref().map(|bytes| BASE64.encode(bytes)).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Vec<u8>>, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?;
        text.map(|text| BASE64.decode(text)).transpose().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_and_responses_match_upstream_json() {
        let request = |body| json!({"uuid": "u", "connectionUuid": "c", "body": body});
        for (body, command) in [
            (json!({"get": {"key": "k"}}), RedisCommand::Get { key: "k".into() }),
            (json!({"subscribe": {"channel": "c"}}), RedisCommand::Subscribe { channel: "c".into() }),
            (json!({"ping": {}}), RedisCommand::Ping {}),
        ] {
            let read = RedisRequest::deserialize(request(body.clone())).unwrap();
            assert_eq!(read.body, command);
            assert_eq!(serde_json::to_value(&read).unwrap(), request(body));
        }
        for (body, answer) in [
            (
                json!({"get": {"bytes": "aGk=", "cacheHit": true, "error": ""}}),
                RedisAnswer::Get { bytes: Some(b"hi".into()), hit: true, error: String::new() },
            ),
            (
                json!({"get": {"bytes": null, "cacheHit": false, "error": "away"}}),
                RedisAnswer::Get { bytes: None, hit: false, error: "away".into() },
            ),
            (
                json!({"subscribeResponse": {"error": ""}}),
                RedisAnswer::SubscribeResponse { error: String::new() },
            ),
            (
                json!({"pushFromSubscribe": {"channelName": "c"}}),
                RedisAnswer::PushFromSubscribe { channel: "c".into() },
            ),
            (json!({"pong": {}}), RedisAnswer::Pong {}),
        ] {
            let read = RedisResponse::deserialize(request(body.clone())).unwrap();
            assert_eq!(read.body, answer);
            assert_eq!(serde_json::to_value(&read).unwrap(), request(body));
        }
        for nonsense in [json!({}), json!({"get": {"key": "k"}, "ping": {}}), json!({"set": {"key": "k"}})] {
            assert!(RedisRequest::deserialize(request(nonsense)).is_err());
        }
    }
}
