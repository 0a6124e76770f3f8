//! Options for messages between clusters.

use std::path::{Path, PathBuf};

use clap::Args;
use http::Uri;
use tiphys_core::process::options::{ListenAddress, Problem, read_text};
use tiphys_core::security::secret::Secret;

use super::MessagesConfig;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Messages between clusters")]
pub(crate) struct MessageOptions {
    /// Port at which workloads post CloudEvents for other clusters; only on 127.0.0.1 without --message-token-file; 0 turns it off
    #[arg(long, env = "TIPHYS_AGENT_MESSAGE_PORT", value_name = "PORT", default_value = "0")]
    pub(crate) message_port: u16,
    /// File with the bearer token that --message-port requires
    #[arg(long, env = "TIPHYS_AGENT_MESSAGE_TOKEN_FILE", value_name = "FILE")]
    message_token_file: Option<PathBuf>,
    /// HTTP URL to which the agent posts the messages of other clusters; it receives none if not given
    #[arg(long, env = "TIPHYS_AGENT_MESSAGE_SINK", value_name = "URL")]
    message_sink: Option<String>,
}

/// The checked options for messages between clusters.
#[derive(Debug, Clone)]
pub struct MessageSettings {
    listen: Option<ListenAddress>,
    token_file: Option<PathBuf>,
    sink: Option<Uri>,
}

impl MessageOptions {
    pub(crate) fn check(&self) -> Result<MessageSettings, Problem> {
        // Without a token, everything that reaches the port could send in this cluster's name.
        let listen = match &self.message_token_file {
            Some(_) => ListenAddress::all_interfaces_unless_zero(self.message_port),
            None => ListenAddress::loopback_unless_zero(self.message_port),
        };
        let sink = self.message_sink.as_deref().map(parse_sink).transpose()?;
        Ok(MessageSettings { listen, token_file: self.message_token_file.clone(), sink })
    }
}

impl MessageSettings {
    /// Reads the token, and binds the port.
    pub(crate) async fn open(&self) -> Result<MessagesConfig, Problem> {
        let sink = self.sink.clone();
        let Some(listen) = &self.listen else {
            return Ok(MessagesConfig { sink, ..MessagesConfig::default() });
        };
        let token = self.token_file.as_deref().map(read_token).transpose()?;
        let listener = listen.bind().await.map_err(|error| {
            Problem::new(format!("cannot listen on {listen}: {error}"), "choose another --message-port")
        })?;
        tracing::info!(address = %listen, token = token.is_some(), "accepting messages for other clusters");
        Ok(MessagesConfig { listener: Some(listener), token, sink })
    }
}

fn parse_sink(text: &str) -> Result<Uri, Problem> {
    let is_usable = |url: &Uri| {
        url.scheme_str() == Some("http") && url.authority().is_some_and(|host| !host.as_str().contains('@'))
    };
    text.parse::<Uri>().ok().filter(is_usable).ok_or_else(|| {
        Problem::new(
            "--message-sink is not an http:// URL without a user and password",
            "name a Service of this cluster, such as http://stock.warehouse.svc/events",
        )
    })
}

fn read_token(path: &Path) -> Result<Secret, Problem> {
    match read_text("--message-token-file", path)?.trim() {
        "" => Err(Problem::new(
            format!("--message-token-file: {} is empty", path.display()),
            "write a token into it, such as the output of `openssl rand -hex 32`",
        )),
        token => Ok(Secret::from(token)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_without_token_is_only_on_loopback() {
        let listen = |message_token_file| {
            let options = MessageOptions { message_port: 8090, message_token_file, message_sink: None };
            options.check().unwrap().listen
        };
        assert_eq!(listen(None), ListenAddress::loopback_unless_zero(8090));
        assert_eq!(listen(Some("token".into())), Some(ListenAddress::all_interfaces(8090)));
    }

    #[test]
    fn sink_is_a_plain_http_url() {
        assert!(parse_sink("http://stock.warehouse.svc:8080/events?a=b").is_ok());
        for wrong in ["stock:8080", "/events", "https://stock", "http://user:secret@stock", "http://a b"] {
            assert!(parse_sink(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn token_is_trimmed_and_never_empty() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(read_token(file.path()).is_err());
        std::fs::write(file.path(), "secret\n").unwrap();
        assert_eq!(read_token(file.path()).unwrap(), Secret::from("secret"));
    }
}
