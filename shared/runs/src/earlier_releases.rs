//! Code that exists only for runners of earlier releases of Tiphys. Each item names the newest build that needs it.
//!
//! A commit stands for a build of 0.1.0, because those builds all share that version. Accommodations of later releases name a
//! version.
//!
//! The field `knows_stdin` of `runner::Verdict` belongs here, too. It is false by default, because runners of 40fe948 do not send it.

/// Returns the message with which a command is refused if it `needs_stdin` and its runner does not support that, and `None`
/// otherwise. A runner of 40fe948 would start the command, and ignore the input.
pub(crate) fn refusal_of_stdin(needs_stdin: bool, runner_knows_stdin: bool) -> Option<&'static str> {
    if needs_stdin && !runner_knows_stdin {
        Some("the runner is too old for input: upgrade it, or leave out -i")
    } else {
        None
    }
}
