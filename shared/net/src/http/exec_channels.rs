//! Kubernetes' WebSocket protocol for commands in containers. The first byte of a message is the number of its channel.
//!
//! Version 4 cannot signal the end of stdin. Version 5 can close a channel.

use bytes::{BufMut as _, Bytes, BytesMut};
use http::HeaderMap;
use http::header::SEC_WEBSOCKET_PROTOCOL;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

use crate::headers::items;

/// Largest message, in bytes. Clients send 32 KiB at a time.
pub const LARGEST: usize = 1 << 20;
/// Prefix of the error text by which argocd-agent and Kubernetes' clients report an exit code.
const EXIT: &str = "command terminated with exit code ";
/// Longest error text that is passed on, in characters.
const TEXT: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// Cannot close stdin.
    V4,
    /// Can close each channel.
    V5,
}

impl Version {
    /// Value of `Sec-WebSocket-Protocol` in requests to an API server.
    pub const OFFER: &str = "v5.channel.k8s.io, v4.channel.k8s.io";

    pub fn as_str(self) -> &'static str {
        match self {
            Self::V4 => "v4.channel.k8s.io",
            Self::V5 => "v5.channel.k8s.io",
        }
    }

    /// The newest version that `Sec-WebSocket-Protocol` names.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let is_named =
            |version: &Self| items(headers, SEC_WEBSOCKET_PROTOCOL).any(|name| name == version.as_str());
        [Self::V5, Self::V4].into_iter().find(is_named)
    }
}

pub fn config() -> WebSocketConfig {
    WebSocketConfig::default().max_message_size(Some(LARGEST)).max_frame_size(Some(LARGEST))
}

/// Each channel has the number by which messages name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Channel {
    Stdin = 0,
    Stdout = 1,
    Stderr = 2,
    /// Result of the command: [`CommandResult`].
    Status = 3,
    /// New terminal size: [`Size`].
    Resize = 4,
    /// Closes the channel whose number is the data.
    Close = 255,
}

impl Channel {
    const ALL: [Self; 6] = [Self::Stdin, Self::Stdout, Self::Stderr, Self::Status, Self::Resize, Self::Close];

    /// Splits a message into its channel and data. `None` if the channel is unknown.
    pub fn split(mut message: Bytes) -> Option<(Self, Bytes)> {
        let number = *message.first()?;
        let channel = Self::ALL.into_iter().find(|channel| *channel as u8 == number)?;
        Some((channel, message.split_off(1)))
    }

    pub fn message(self, data: &[u8]) -> Bytes {
        let mut message = BytesMut::with_capacity(1 + data.len());
        message.put_u8(self as u8);
        message.put_slice(data);
        message.freeze()
    }

    /// The message that closes this channel, in version 5.
    pub fn close_message(self) -> Bytes {
        Self::Close.message(&[self as u8])
    }

    /// True if `data`, received on [`Channel::Close`], closes this channel.
    pub fn is_closed_by(self, data: &[u8]) -> bool {
        data == [self as u8]
    }
}

/// Terminal size, in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Size {
    pub width: u16,
    pub height: u16,
}

/// Result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandResult {
    Success,
    /// An exit code other than 0.
    Exit(u32),
    /// The command could not be started, or its connection failed.
    Failed(String),
}

impl CommandResult {
    /// Parses an error text from argocd-agent.
    pub fn from_error_text(text: &str) -> Self {
        match text.strip_prefix(EXIT).and_then(|code| code.parse().ok()) {
            Some(code) => Self::Exit(code),
            None => Self::Failed(text.chars().take(TEXT).collect()),
        }
    }

    /// Parses the `Status` on [`Channel::Status`].
    pub fn from_status(bytes: &[u8]) -> Self {
        let Ok(status) = serde_json::from_slice::<Value>(bytes) else {
            return Self::Failed(String::from_utf8_lossy(bytes).chars().take(TEXT).collect());
        };
        if status["status"] == "Success" {
            return Self::Success;
        }
        let causes = status["details"]["causes"].as_array().into_iter().flatten();
        let mut codes = causes.filter(|cause| cause["reason"] == "ExitCode");
        let code = codes.find_map(|cause| cause["message"].as_str()?.parse().ok());
        match code.filter(|_| status["reason"] == "NonZeroExitCode") {
            Some(code) => Self::Exit(code),
            None => {
                Self::Failed(status["message"].as_str().unwrap_or("unknown").chars().take(TEXT).collect())
            }
        }
    }

    /// The error text for argocd-agent; `None` after success.
    pub fn text(&self) -> Option<String> {
        match self {
            Self::Success => None,
            Self::Exit(code) => Some(format!("{EXIT}{code}")),
            Self::Failed(text) => Some(text.clone()),
        }
    }

    /// The `Status` for [`Channel::Status`].
    pub fn status(&self) -> Value {
        let word = if *self == Self::Success { "Success" } else { "Failure" };
        let mut status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": word});
        if let Some(text) = self.text() {
            status["message"] = json!(text);
        }
        match self {
            Self::Success => {}
            Self::Exit(code) => {
                status["reason"] = json!("NonZeroExitCode");
                status["details"] = json!({"causes": [{"reason": "ExitCode", "message": code.to_string()}]});
            }
            Self::Failed(_) => {
                status["reason"] = json!("InternalError");
                status["code"] = json!(500);
            }
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn highest_common_version_is_chosen() {
        for (offer, version) in [
            (vec!["v4.channel.k8s.io, v5.channel.k8s.io"], Some(Version::V5)),
            (vec!["channel.k8s.io", "v4.channel.k8s.io"], Some(Version::V4)),
            (vec!["base64.channel.k8s.io"], None),
            (vec![], None),
            (vec![Version::OFFER], Some(Version::V5)),
        ] {
            let mut headers = HeaderMap::new();
            for value in &offer {
                headers.append(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(value));
            }
            assert_eq!(Version::from_headers(&headers), version, "{offer:?}");
        }
    }

    #[test]
    fn message_is_split_into_channel_and_data() {
        for channel in [Channel::Stdin, Channel::Stdout, Channel::Stderr, Channel::Status, Channel::Resize] {
            let message = channel.message(b"data");
            assert_eq!(Channel::split(message), Some((channel, Bytes::from("data"))));
            let (close, data) = Channel::split(channel.close_message()).unwrap();
            assert_eq!((close, channel.is_closed_by(&data)), (Channel::Close, true));
        }
        assert!(!Channel::Stdin.is_closed_by(&[1]) && !Channel::Stdin.is_closed_by(&[0, 0]));
        assert_eq!(Channel::split(Bytes::new()), None);
        assert_eq!(Channel::split(Bytes::from_static(&[5])), None);
    }

    #[test]
    fn command_result_survives_both_encodings() {
        for ended in [
            CommandResult::Success,
            CommandResult::Exit(137),
            CommandResult::Failed("pods \"a\" not found".into()),
        ] {
            assert_eq!(CommandResult::from_status(ended.status().to_string().as_bytes()), ended);
            assert_eq!(
                ended.text().map_or(CommandResult::Success, |text| CommandResult::from_error_text(&text)),
                ended
            );
        }
        assert_eq!(CommandResult::from_status(b"no status"), CommandResult::Failed("no status".into()));
        assert_eq!(
            CommandResult::from_error_text("command terminated with exit code x").text().unwrap().len(),
            35
        );
        let long = CommandResult::from_error_text(&"x".repeat(1 << 20));
        assert_eq!(long.text().unwrap().len(), TEXT);
    }
}
