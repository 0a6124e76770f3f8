//! `man`: writes a manual page for each command.

use std::path::PathBuf;

use clap::{Args, Command};
use clap_mangen::Man;

use crate::failure::Failure;
use crate::output;

/// Write manual pages to a directory
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Directory for the pages
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

/// Writes a page for `root` and for each of its visible subcommands, with names such as `tiphys-agent-list.1`.
pub(super) fn run(mut root: Command, options: Options) -> Result<(), Failure> {
    let failed = |error: std::io::Error| {
        Failure::because(&format!("cannot write to {}", options.dir.display()), &error)
            .remedy("check the directory given with --dir")
    };
    std::fs::create_dir_all(&options.dir).map_err(failed)?;

    root.build();
    let mut count = 0;
    let mut pages = vec![(root.get_name().to_owned(), root)];
    while let Some((name, command)) = pages.pop() {
        let below = command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help");
        pages.extend(below.map(|sub| (format!("{name}-{}", sub.get_name()), sub.clone())));
        let mut page = Vec::new();
        Man::new(command.display_name(name.clone())).title(name.clone()).render(&mut page).map_err(failed)?;
        std::fs::write(options.dir.join(format!("{name}.1")), page).map_err(failed)?;
        count += 1;
    }
    output::finish(&format!("wrote {} to {}", output::counted(count, "page"), options.dir.display()))
}
