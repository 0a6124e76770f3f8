//! The standard input of commands without a terminal.

use http::Method;
use tiphys_runs::CommandRequest;

use crate::{Machine, WAIT, outcome, text, user};

impl Machine {
    /// Returns the status and the answer.
    pub(crate) async fn feed(&self, id: &str, query: &str, piece: &str) -> String {
        let answer = self
            .send(self.request(Method::POST, &format!("/runs/{id}/input?{query}"), piece.to_owned()))
            .await;
        format!("{} {}", answer.status().as_u16(), text(answer).await)
    }
}

fn reader(machine: &Machine, script: &str) -> CommandRequest {
    CommandRequest { stdin: true, ..machine.script("read", script, "stdin: true") }
}

#[tokio::test]
async fn repeated_pieces_arrive_once_and_only_from_the_author() {
    let mut machine = Machine::running().await;
    let answer = machine.start("a", &reader(&machine, "cat /dev/stdin")).await;
    for (query, piece, expected) in [
        ("from=0", "one ", r#"200 {"bytes":4}"#),
        ("from=0", "one ", r#"200 {"bytes":4}"#),
        ("from=5&end", "gap", "409"),
        ("from=4&end&sender=other", "spliced", "403"),
        ("from=2", "e two", r#"200 {"bytes":7}"#),
        ("from=0&end", "one", r#"200 {"bytes":7}"#),
    ] {
        let said = machine.feed("a", query, piece).await;
        assert!(said.starts_with(expected), "{query}: {said}");
    }
    machine.caller = user("bob");
    assert!(machine.feed("a", "from=7&end", "!").await.starts_with("403"));
    machine.caller = user("alice");
    machine.feed("a", "from=7&end", ".").await;
    assert!(outcome(answer).await.is_ok());
    assert_eq!(machine.stdout("a").await, "one two.");
    assert!(machine.feed("a", "from=8", "late").await.starts_with("410"));
}

#[tokio::test]
async fn input_needs_a_file_that_takes_it() {
    let machine = Machine::running().await;
    for (more, is_taken) in [("", false), ("stdin: true", true), ("terminal: true", true)] {
        let order = CommandRequest { stdin: true, ..machine.script("read", "cat", more) };
        assert_eq!(machine.check(&order).await.obstacle.is_none(), is_taken, "{more}");
    }
}

#[tokio::test]
async fn restarted_runner_neither_guesses_nor_ends_the_input() {
    let mut machine = Machine::running().await;
    let read = reader(&machine, "head -n 1 > first; cat; echo > whole");
    machine.start("a", &read).await;
    machine.feed("a", "from=0", "part\n").await;
    machine.written("first").await;
    machine.restart().await;
    assert!(machine.feed("a", "from=5&end", "rest").await.starts_with("409"));
    machine.send(machine.request(Method::DELETE, "/runs/a", String::new())).await;
    assert!(!machine.path("work/whole").exists());
}

#[tokio::test]
#[ignore = "slow"]
async fn slow_reader_gets_the_rest_with_the_next_request() {
    let machine = Machine::running().await;
    let answer = machine.start("a", &reader(&machine, &format!("{WAIT}; wc -c"))).await;
    let piece = "x".repeat(1 << 20);
    let first = machine.feed("a", "from=0&end", &piece).await;
    assert!(first.starts_with("200") && !first.contains("1048576"), "{first}");
    machine.release();
    assert_eq!(machine.feed("a", "from=0&end", &piece).await, r#"200 {"bytes":1048576}"#);
    assert!(outcome(answer).await.is_ok());
    assert_eq!(machine.stdout("a").await, "1048576\n");
}
