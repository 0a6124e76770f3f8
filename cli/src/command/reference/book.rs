//! Parses the commands in the book without running them: a page must not name a command or flag that does not exist.

use std::ffi::OsString;

use clap::error::ErrorKind;

use super::{definition, pages, root};
use crate::command::{Program, normalised};

/// The programs whose command lines are checked.
const PROGRAMS: [&str; 5] = ["tiphys", "argocd-agent", "argocd-agentctl", "cargo", "bench"];
/// The words that end a command: operators of the shell, and the ellipsis with which a page leaves out the rest.
const SEPARATORS: [&str; 8] = ["|", "||", "&", "&&", ";", ">", "<", "…"];

/// The reason why a command in the book would not run.
#[derive(Debug, thiserror::Error)]
enum Mistake {
    #[error(transparent)]
    Refused(clap::Error),
    #[error("{benchmark}: {source}")]
    UnknownBenchmark { benchmark: String, source: std::io::Error },
    #[error("{benchmark} has no flag --{flag}")]
    UnknownFlag { benchmark: String, flag: String },
}

/// Returns the lines of shell text in a page: its code spans, and the commands in its code blocks.
fn shell_lines(page: &str) -> Vec<String> {
    let without_continuations = page.replace("\\\n", " ");
    let mut lines = Vec::new();
    for (index, part) in without_continuations.split("```").enumerate() {
        let is_code_block = index % 2 == 1;
        if is_code_block {
            lines.extend(commands_of_block(part).into_iter().map(str::to_owned));
        } else {
            let code_spans = part.split('`').skip(1).step_by(2);
            lines.extend(code_spans.map(|span| span.replace('\n', " ")));
        }
    }
    lines
}

/// Returns all lines of an `sh` block, and those after a prompt in a `console` block. The first line of `block` names its
/// language.
fn commands_of_block(block: &str) -> Vec<&str> {
    match block.split_once('\n') {
        Some(("sh", text)) => text.lines().collect(),
        Some(("console", text)) => text.lines().filter_map(|line| line.trim().strip_prefix("$ ")).collect(),
        _ => Vec::new(),
    }
}

/// Returns the words of each command in `line` that runs one of the [`PROGRAMS`], from the program's name on.
fn commands(line: &str) -> Vec<Vec<String>> {
    // Other code spans need not be shell text, so they may have unclosed quotes.
    if !PROGRAMS.iter().any(|program| line.contains(program)) {
        return Vec::new();
    }
    let Some(words) = shlex::split(&line.replace(';', " ; ")) else { panic!("unclosed quote: {line}") };

    let mut commands = Vec::new();
    for command in words.split(|word| SEPARATORS.contains(&word.as_str())) {
        if let Some(start) = position_of_program(command) {
            commands.push(command[start..].to_vec());
        }
    }
    commands
}

/// Returns the position of the word at which one of the [`PROGRAMS`] is started. That is the first word, or one that follows
/// the assignment of a variable, `do`, or the `--` of a script such as hack/kube.sh.
fn position_of_program(words: &[String]) -> Option<usize> {
    let mut may_be_program = true;
    for (position, word) in words.iter().enumerate() {
        if may_be_program && PROGRAMS.contains(&word.as_str()) {
            return Some(position);
        }
        may_be_program = word.contains('=') || word == "do" || word == "--";
    }
    None
}

/// Checks a command whose first word is one of the [`PROGRAMS`].
fn check(command: &[String]) -> Result<(), Mistake> {
    match command[0].as_str() {
        "bench" => check_benchmark(&command[1], &command[2..]),
        "cargo" => check_cargo(command),
        _ => parse(command),
    }
}

/// Checks the arguments that `cargo run` passes to `tiphys`. Other commands of Cargo, and examples, are not checked.
fn check_cargo(command: &[String]) -> Result<(), Mistake> {
    let Some(separator) = command.iter().position(|word| word == "--") else { return Ok(()) };
    let runs_example = command[..separator].iter().any(|word| word == "--example");
    if command[1] != "run" || runs_example {
        return Ok(());
    }
    let mut tiphys = vec!["tiphys".to_owned()];
    tiphys.extend_from_slice(&command[separator + 1..]);
    parse(&tiphys)
}

/// Parses a command line. Placeholders such as `NAME` may stand for values, and required arguments may be missing.
fn parse(command: &[String]) -> Result<(), Mistake> {
    let program = definition(Program::named(&command[0]));
    let arguments: Vec<OsString> = command.iter().map(OsString::from).collect();
    let arguments = normalised(&program, &arguments);
    let Err(error) = program.try_get_matches_from(arguments) else { return Ok(()) };

    let has_placeholder = command.iter().any(|word| is_placeholder(word));
    match error.kind() {
        ErrorKind::MissingRequiredArgument
        | ErrorKind::DisplayHelp
        | ErrorKind::DisplayVersion
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => Ok(()),
        ErrorKind::InvalidValue | ErrorKind::ValueValidation if has_placeholder => Ok(()),
        _ => Err(Mistake::Refused(error)),
    }
}

fn is_placeholder(word: &str) -> bool {
    word.len() > 1 && word.chars().all(|c| c.is_ascii_uppercase())
}

/// Looks for the flags of a subcommand of `bench` in its source, because this crate cannot see its options.
fn check_benchmark(benchmark: &str, arguments: &[String]) -> Result<(), Mistake> {
    let path = root().join(format!("test/src/bin/bench/{benchmark}.rs"));
    let code = std::fs::read_to_string(path)
        .map_err(|source| Mistake::UnknownBenchmark { benchmark: benchmark.to_owned(), source })?;
    for flag in arguments.iter().filter_map(|argument| argument.strip_prefix("--")) {
        let flag = flag.split_once('=').map_or(flag, |(name, _)| name);
        let field = format!("\n    {}: ", flag.replace('-', "_"));
        if !code.contains(&field) {
            return Err(Mistake::UnknownFlag { benchmark: benchmark.to_owned(), flag: flag.to_owned() });
        }
    }
    Ok(())
}

#[test]
fn commands_in_book_can_be_parsed() {
    let mut count = 0;
    let mut problems = Vec::new();
    for page in pages() {
        let text = std::fs::read_to_string(&page).unwrap();
        for command in shell_lines(&text).iter().flat_map(|line| commands(line)) {
            count += 1;
            if let Err(mistake) = check(&command) {
                problems.push(format!("{}: {}\n{mistake}", page.display(), command.join(" ")));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    assert!(count > 100, "only {count} commands found");
}
