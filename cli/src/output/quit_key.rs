//! Lets the user leave a live view with `q`.

use std::io::{self, BufRead};

use rustix::process::getpgrp;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcsetattr,
};
use tokio_util::sync::CancellationToken;

/// Reads the keys of the user's terminal one by one, without showing them. Ctrl-C keeps working, and the terminal gets its settings
/// back when this is dropped.
pub(crate) struct QuitKey {
    /// The settings that the terminal had, or `None` if no keys are read.
    original: Option<Termios>,
    pressed: CancellationToken,
}

impl QuitKey {
    /// Begins to read keys, if stdin is a terminal of which this process is the foreground job. Call it only after the login, because
    /// a credential plugin may ask for a password there.
    pub(crate) fn listen() -> Self {
        let original = stop_line_editing();
        let pressed = CancellationToken::new();
        if original.is_some() {
            let pressed = pressed.clone();
            // A blocked read cannot be cancelled, so the runtime must not wait for this thread.
            std::thread::spawn(move || {
                if reads_quit(io::stdin().lock()) {
                    pressed.cancel();
                }
            });
        }
        Self { original, pressed }
    }

    /// Runs `work` to its end, or returns `None` as soon as the user has pressed `q`.
    pub(crate) async fn unless_pressed<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.pressed.run_until_cancelled(work).await
    }
}

impl Drop for QuitKey {
    fn drop(&mut self) {
        if let Some(original) = &self.original {
            // This fails only if the terminal is gone.
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, original);
        }
    }
}

/// Makes the terminal pass on each key at once, without an echo. Returns its former settings, or `None` if it is unchanged.
fn stop_line_editing() -> Option<Termios> {
    // A background job that changes the terminal is stopped by the kernel.
    if tcgetpgrp(io::stdin()).ok()? != getpgrp() {
        return None;
    }
    let original = tcgetattr(io::stdin()).ok()?;
    let mut single_keys = original.clone();
    single_keys.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
    single_keys.special_codes[SpecialCodeIndex::VMIN] = 1;
    single_keys.special_codes[SpecialCodeIndex::VTIME] = 0;
    tcsetattr(io::stdin(), OptionalActions::Now, &single_keys).ok()?;
    Some(original)
}

/// Reads `keys` up to the first `q`. Returns false if they end without one.
fn reads_quit(keys: impl BufRead) -> bool {
    keys.bytes().map_while(Result::ok).any(|key| key == b'q')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_q_quits_and_not_the_end_of_input() {
        assert!(reads_quit(&b"x\nq"[..]));
        assert!(!reads_quit(&b"x\n"[..]));
    }
}
