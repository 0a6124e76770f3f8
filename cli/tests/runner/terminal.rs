//! Terminals and their recordings.

use futures::{SinkExt as _, StreamExt as _};
use http::{Method, Request, Response, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tiphys_core::body;
use tiphys_net::http::exec_channels::{Channel, CommandResult, Version};
use tiphys_net::transport::tunnel::{self, upgrade};
use tiphys_runs::CommandRequest;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::{Machine, outcome, text, user};

struct Terminal {
    socket: WebSocketStream<TokioIo<Upgraded>>,
    screen: Vec<u8>,
}

impl Terminal {
    async fn attach(machine: &Machine, path: &str, is_packed: bool) -> Self {
        let (mut head, _) = machine.request(Method::GET, path, String::new()).into_parts();
        head.headers.insert("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==".parse().unwrap());
        head.headers.insert("sec-websocket-protocol", Version::OFFER.parse().unwrap());
        let response = if is_packed {
            let (requester, connection) = tunnel::open(machine.connect().await, None).await.unwrap();
            tokio::spawn(connection);
            head.uri = format!("http://runner{path}").parse().unwrap();
            upgrade::pack(&mut head, "websocket");
            let response = requester.send(Request::from_parts(head, body::empty())).await.unwrap();
            let (mut head, content) = response.into_parts();
            assert!(upgrade::unpack_answer(&mut head));
            Response::from_parts(head, content)
        } else {
            head.headers.insert("connection", "Upgrade".parse().unwrap());
            head.headers.insert("upgrade", "websocket".parse().unwrap());
            machine.send(Request::from_parts(head, body::empty())).await
        };
        assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
        assert_eq!(response.headers()["sec-websocket-accept"], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        let io = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
        Self { socket: WebSocketStream::from_raw_socket(io, Role::Client, None).await, screen: Vec::new() }
    }

    async fn send(&mut self, channel: Channel, data: &str) {
        self.socket.send(Message::Binary(channel.message(data.as_bytes()))).await.unwrap();
    }

    /// Reads one message. Returns the result if it is the last one.
    async fn read(&mut self) -> Option<CommandResult> {
        match Channel::split(self.socket.next().await.unwrap().unwrap().into_data()).unwrap() {
            (Channel::Stdout, data) => self.screen.extend(data),
            (Channel::Status, data) => return Some(CommandResult::from_status(&data)),
            other => panic!("{other:?}"),
        }
        None
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.screen).into_owned()
    }

    async fn expect(&mut self, part: &str) {
        while !self.text().contains(part) {
            assert_eq!(self.read().await, None, "no {part:?} in {:?}", self.text());
        }
    }

    async fn end(&mut self) -> CommandResult {
        loop {
            if let Some(result) = self.read().await {
                return result;
            }
        }
    }
}

fn interactive(machine: &Machine, script: &str, more: &str) -> CommandRequest {
    let order = machine.script("shell", script, &format!("terminal: true\ntimeout: 1m\n{more}"));
    CommandRequest { terminal: Some([80, 24]), ..order }
}

/// The head of a recording, and the texts of its output.
async fn recording(machine: &Machine) -> (Value, String) {
    let cast = text(machine.get("/runs/a/output?stream=cast").await).await;
    let mut lines = cast.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let head = lines.next().unwrap();
    (head, lines.filter(|event| event[1] == "o").map(|event| event[2].as_str().unwrap().to_owned()).collect())
}

#[tokio::test]
async fn terminal_tells_of_its_timeout() {
    let machine = Machine::running().await;
    let order = CommandRequest { timeout_seconds: Some(3), ..interactive(&machine, "cat", "") };
    machine.start("a", &order).await;
    let mut terminal = Terminal::attach(&machine, "/runs/a/terminal", false).await;
    terminal.expect("this terminal ends in").await;
    assert_eq!(terminal.end().await, CommandResult::Exit(124));
}

#[tokio::test]
async fn terminal_survives_its_connection_and_the_runner() {
    for is_packed in [false, true] {
        let mut machine = Machine::running().await;
        let script = "stty -echo; stty size; read secret; printf '\\303'; sleep 0.1; printf '\\251 '; \
                      until [ \"$(stty size)\" = '40 100' ]; do sleep 0.05; done; echo ${#secret} > /dev/tty; exit 5";
        machine.start("a", &interactive(&machine, script, "")).await;
        let mut first = Terminal::attach(&machine, "/runs/a/terminal", is_packed).await;
        first.expect("24 80\r\n").await;
        machine.restart().await;
        let path = format!("/runs/a/terminal?from={}", first.screen.len());
        let mut second = Terminal::attach(&machine, &path, is_packed).await;
        second.send(Channel::Resize, r#"{"Width":100,"Height":40}"#).await;
        second.send(Channel::Stdin, "hunter2\n").await;
        assert_eq!((second.end().await, second.text().as_str()), (CommandResult::Exit(5), "é 7\r\n"));
        let (head, shown) = recording(&machine).await;
        assert_eq!((&head["version"], &head["width"]), (&2.into(), &80.into()));
        assert_eq!(shown, "24 80\r\né 7\r\n");
    }
}

#[tokio::test]
async fn only_the_author_types() {
    let mut machine = Machine::running().await;
    machine.start("a", &interactive(&machine, "cat", "")).await;
    let mut author = Terminal::attach(&machine, "/runs/a/terminal", false).await;
    machine.caller = user("bob");
    let mut watcher = Terminal::attach(&machine, "/runs/a/terminal", false).await;
    watcher.send(Channel::Stdin, "from bob\n").await;
    // The answer shows that the runner has read the keys before.
    watcher.socket.send(Message::Ping(Vec::new().into())).await.unwrap();
    assert!(watcher.socket.next().await.unwrap().unwrap().is_pong());
    author.send(Channel::Stdin, "from alice\n").await;
    author.send(Channel::Close, "\0").await;
    assert_eq!(watcher.end().await, CommandResult::Success);
    assert_eq!(watcher.text(), "from alice\r\nfrom alice\r\n");
}

#[tokio::test]
async fn prompt_is_shown_and_typed_secret_is_not() {
    let machine = Machine::running().await;
    machine.start("a", &interactive(&machine, "printf token=; read answer", r"redact: ['token=\S+']")).await;
    let mut terminal = Terminal::attach(&machine, "/runs/a/terminal", false).await;
    terminal.expect("token=").await;
    terminal.send(Channel::Stdin, "s").await;
    terminal.expect("token=*").await;
    terminal.send(Channel::Stdin, "ecret\n").await;
    terminal.end().await;
    assert_eq!(recording(&machine).await.1, "token=******\r\n");
}

#[tokio::test]
async fn terminal_ends_at_the_limit_of_its_recording() {
    let machine = Machine::running().await;
    let ended = outcome(machine.start("a", &interactive(&machine, "yes", "output: 100k")).await).await;
    assert!(ended.complete == Some(false) && ended.message.starts_with("it was ended"), "{ended:?}");
    assert_eq!(recording(&machine).await.1, machine.stdout("a").await);
}

#[tokio::test]
async fn backspace_erases_a_whole_character() {
    let machine = Machine::running().await;
    machine.start("a", &interactive(&machine, r#"read word; [ "$word" = cafe ]"#, "")).await;
    let mut terminal = Terminal::attach(&machine, "/runs/a/terminal", false).await;
    terminal.send(Channel::Stdin, "café\x7fe\n").await;
    assert_eq!(terminal.end().await, CommandResult::Success);
}
