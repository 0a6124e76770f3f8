//! Kubernetes' WebSocket protocol for commands in containers. The first byte of a message is the number of its channel.
//!
//! Version 4 cannot signal the end of stdin. Version 5 can close a channel.

use bytes::{BufMut as _, Bytes, BytesMut};
use http::HeaderMap;
use http::header::SEC_WEBSOCKET_PROTOCOL;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tiphys_model::headers::items;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

/// The largest WebSocket message that is accepted, in bytes. Clients send only 32 KiB at a time.
pub const LARGEST: usize = 1 << 20;
/// The prefix of the error text by which argocd-agent and Kubernetes' clients report a command's exit code.
const EXIT_CODE_PREFIX: &str = "command terminated with exit code ";
/// A command's error text is cut off after this many characters before it is passed on.
const MAX_ERROR_CHARS: usize = 4096;

/// A version of Kubernetes' WebSocket protocol for commands in containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// Version 4, in which the client cannot signal the end of stdin.
    V4,
    /// Version 5, in which each channel, including stdin, can be closed by itself.
    V5,
}

impl Version {
    /// The value of `Sec-WebSocket-Protocol` that offers both versions to an API server.
    pub const OFFER: &str = "v5.channel.k8s.io, v4.channel.k8s.io";

    pub fn as_str(self) -> &'static str {
        match self {
            Self::V4 => "v4.channel.k8s.io",
            Self::V5 => "v5.channel.k8s.io",
        }
    }

    /// Returns the newest version that the header `Sec-WebSocket-Protocol` names, or `None` if it names neither.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let is_named =
            |version: &Self| items(headers, SEC_WEBSOCKET_PROTOCOL).any(|name| name == version.as_str());
        [Self::V5, Self::V4].into_iter().find(is_named)
    }
}

/// Returns the WebSocket configuration that limits messages and frames to [`LARGEST`].
pub fn config() -> WebSocketConfig {
    WebSocketConfig::default().max_message_size(Some(LARGEST)).max_frame_size(Some(LARGEST))
}

/// One of the streams that share the WebSocket of a command. Its number is the first byte of each message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Channel {
    Stdin = 0,
    Stdout = 1,
    Stderr = 2,
    /// Carries the result of the command when it ends. See [`CommandResult`].
    Status = 3,
    /// Carries the new [`Size`] of the terminal when the user resizes it.
    Resize = 4,
    /// Carries requests to close another channel. The data of a message is the number of that channel.
    Close = 255,
}

impl Channel {
    const ALL: [Self; 6] = [Self::Stdin, Self::Stdout, Self::Stderr, Self::Status, Self::Resize, Self::Close];

    /// Splits a message into its channel and its data. Returns `None` if the message is empty or the channel is unknown.
    pub fn split(mut message: Bytes) -> Option<(Self, Bytes)> {
        let number = *message.first()?;
        let channel = Self::ALL.into_iter().find(|channel| *channel as u8 == number)?;
        Some((channel, message.split_off(1)))
    }

    /// Returns the message that sends `data` on this channel.
    pub fn message(self, data: &[u8]) -> Bytes {
        let mut message = BytesMut::with_capacity(1 + data.len());
        message.put_u8(self as u8);
        message.put_slice(data);
        message.freeze()
    }

    /// Returns the message that closes this channel. Only version 5 of the protocol understands it.
    pub fn close_message(self) -> Bytes {
        Self::Close.message(&[self as u8])
    }

    /// Returns true if `data`, received on [`Channel::Close`], closes this channel.
    pub fn is_closed_by(self, data: &[u8]) -> bool {
        data == [self as u8]
    }
}

/// The size of a terminal, in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Size {
    pub width: u16,
    pub height: u16,
}

/// How a command in a container ended: with success, with an exit code other than 0, or with an error that has no exit code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandResult {
    Success,
    /// The command exited with this code, which is not 0.
    Exit(u32),
    /// The command could not be started, or its connection failed.
    Failed(String),
}

impl CommandResult {
    /// Parses the error text by which argocd-agent reports that a command failed or exited with a code other than 0.
    pub fn from_error_text(text: &str) -> Self {
        match text.strip_prefix(EXIT_CODE_PREFIX).and_then(|code| code.parse().ok()) {
            Some(code) => Self::Exit(code),
            None => Self::failed(text),
        }
    }

    /// Parses the Kubernetes `Status` object that arrives on [`Channel::Status`]. Bytes that are not JSON become the text
    /// of a failure.
    pub fn from_status(bytes: &[u8]) -> Self {
        // The object is read as raw JSON, so that one field of an unexpected type does not hide the others.
        let Ok(status) = serde_json::from_slice::<Value>(bytes) else {
            return Self::failed(&String::from_utf8_lossy(bytes));
        };
        if status["status"] == "Success" {
            return Self::Success;
        }
        match exit_code(&status) {
            Some(code) => Self::Exit(code),
            None => Self::failed(status["message"].as_str().unwrap_or("unknown")),
        }
    }

    /// Returns a failure with `text`, which is cut off if it is too long.
    fn failed(text: &str) -> Self {
        Self::Failed(text.chars().take(MAX_ERROR_CHARS).collect())
    }

    /// Returns the error text that reports this result to argocd-agent, or `None` if the command succeeded.
    pub fn text(&self) -> Option<String> {
        match self {
            Self::Success => None,
            Self::Exit(code) => Some(format!("{EXIT_CODE_PREFIX}{code}")),
            Self::Failed(text) => Some(text.clone()),
        }
    }

    /// Returns the Kubernetes `Status` object that reports this result on [`Channel::Status`].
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

/// Returns the exit code that a Kubernetes `Status` object reports, or `None` if it reports another kind of failure.
fn exit_code(status: &Value) -> Option<u32> {
    if status["reason"] != "NonZeroExitCode" {
        return None;
    }
    let causes = status["details"]["causes"].as_array()?;
    causes
        .iter()
        .filter(|cause| cause["reason"] == "ExitCode")
        .find_map(|cause| cause["message"].as_str()?.parse().ok())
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
        assert_eq!(long.text().unwrap().len(), MAX_ERROR_CHARS);
    }
}
