//! Asks for confirmation before data is lost.

use std::io::{self, BufRead as _, IsTerminal as _};

use clap::{ArgAction, Args};

use crate::failure::{Failure, OrFail as _};
use crate::output;

/// Answer the question for confirmation in advance.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Consent {
    /// Do not ask for confirmation
    #[arg(long, short = 'y', action = ArgAction::Set, default_value = "false")]
    pub(crate) yes: bool,
}

impl Consent {
    /// Asks the user to confirm the change that `what` describes, unless `--yes` is given. Fails if the answer is not yes, or
    /// if stdin is not a terminal. Ctrl-C works while the question is open.
    pub(crate) async fn obtain(self, what: &str) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            return Err(Failure::usage(format!("{what}, and there is no terminal to ask for confirmation"))
                .remedy("give --yes to confirm"));
        }
        output::say(&format!("{what}. Type yes to continue:"));
        let read = tokio::task::spawn_blocking(|| io::stdin().lock().lines().next().transpose()).await;
        let read = read.or_fail("cannot read the answer")?.or_fail("cannot read the answer")?;
        match read.unwrap_or_default().trim().to_ascii_lowercase().as_str() {
            "yes" | "y" => Ok(()),
            _ => Err(Failure::new("nothing was changed, because the answer was not yes")),
        }
    }
}
