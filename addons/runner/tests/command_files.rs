//! Command files and redaction, with any text of owners and callers.

#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use serde_json::json;
use tiphys_keeper::{Redactor, redaction};
use tiphys_runner::CommandFile;
use tiphys_runs::CommandRequest;

const MANUAL: &str =
    concat!(include_str!("../../../docs/src/runner.md"), include_str!("../../../docs/src/sessions.md"));

fn order(parameters: &[(&str, &str)], args: &[&str]) -> CommandRequest {
    CommandRequest {
        parameters: parameters
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect(),
        args: args.iter().map(|word| (*word).to_owned()).collect(),
        ..CommandRequest::new("command".parse().unwrap())
    }
}

fn examples() -> impl Iterator<Item = &'static str> {
    MANUAL.split("```yaml\n").skip(1).map(|rest| rest.split("```").next().unwrap())
}

#[test]
fn examples_of_the_manual_have_no_mistakes() {
    let mistakes: Vec<_> = examples().map(|text| CommandFile::parse(text.as_bytes()).err()).collect();
    assert!(!mistakes.is_empty() && mistakes.iter().all(Option::is_none), "{mistakes:?}");
}

#[test]
fn mistakes_are_named() {
    for (text, part) in [
        ("", "argv: it is missing"),
        ("argv: [a]\nread_only: true", "did you mean readOnly?"),
        ("argv: [a]\napproval: true\napproval: false", "duplicate"),
        ("argv: [a]\n---\nargv: [b]", "several documents"),
        ("argv: uptime -p", "a list such as [a, b] at line 1"),
        ("argv: [a]\nabout:", "a value is missing"),
        ("argv: [a]\nallow: [*]", "needs quotes"),
        ("argv: [uptime -p]", "the program alone"),
        ("argv: [./a]", "absolute path"),
        ("argv: [a]\nsession: {}", "either"),
        ("argv: ['{args}']", "cannot be a parameter"),
        ("argv: ['/bin/{p}']\nparameters: {p: }", "cannot be a parameter"),
        ("argv: [a, {p}]\nparameters: {p: }", "needs quotes"),
        ("argv: [a, '{p}']", "not under parameters"),
        ("argv: [a]\nparameters: {p: }", "does not have {p}"),
        (
            "argv: [sh, -c, 'rm /cache/${p}']\nparameters: {p: {pattern: x}}",
            "${p} would not become the value alone; write {p}",
        ),
        ("argv: [a, '/cache/{{p}}']\nparameters: {p: }", "{{p}} would not"),
        ("argv: [a, '{p}', '/cache/{{ p }}']\nparameters: {p: }", "{{ p }} would not"),
        ("argv: [a, '/cache/$p']\nparameters: {p: }", "does not have {p}"),
        ("argv: [a]\nleftovers: true", "keep"),
        ("argv: [a, 'x{args}']", "a word of its own"),
        ("argv: [a, '{p}']\nparameters: {p: {patern: x}}", "patern"),
        ("argv: [a, '{p}']\nparameters: {p: {pattern: 'a)|(b'}}", "not a regular expression"),
        ("argv: [a, '{p}']\nparameters: {p: {pattern: '[0-9]', default: x}}", "the default"),
        ("argv: [a, '{p}']\nparameters: {p: {pattern: [0-9]}}", "line 2"),
        ("argv: [env, /bin/bash, -ec, 'ping {p}']\nparameters: {p: }", "would run {p} as code"),
        ("argv: [a]\nallow: [alice]", "none of"),
        ("argv: [a]\ntimeout: 5", "no unit"),
        ("argv: [a]\noutput: 64MB", "not a size"),
        ("argv: [a]\nredact: ['(']", "not a regular expression"),
        ("argv: [a]\nenvFile: secrets", "absolute"),
    ] {
        let mistakes = CommandFile::parse(text.as_bytes()).err().unwrap_or_default().join("\n");
        assert!(mistakes.contains(part), "{text:?}: {mistakes}");
    }
}

#[test]
fn variables_of_shells_and_templates_stay_text() {
    let text =
        "argv: [sh, -c, 'p={p}; echo $p ${HOME} {{.Name}} {\"n\":{p}}']\nparameters: {p: {pattern: '[0-9]'}}";
    let argv = CommandFile::parse(text.as_bytes()).unwrap().argv(&order(&[("p", "1")], &[])).unwrap();
    assert_eq!(argv[2], r#"p=1; echo $p ${HOME} {{.Name}} {"n":1}"#);
}

#[test]
fn emptied_allow_names_no_caller() {
    for text in ["argv: [a]\nallow: []", "argv: [a]\nallow:\n# - user:alice"] {
        assert!(CommandFile::parse(text.as_bytes()).map_or(true, |file| file.allow.is_empty()), "{text}");
    }
}

#[test]
fn words_stay_as_written_in_any_encoding() {
    let text = "\u{FEFF}argv: [echo, 010, 1.10, no, 'é', '{.items[*]}']\r\n";
    for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        let argv = CommandFile::parse(&bytes).unwrap().argv(&order(&[], &[])).unwrap();
        assert_eq!(argv, ["echo", "010", "1.10", "no", "é", "{.items[*]}"]);
    }
}

#[test]
fn values_are_checked_and_inserted_once() {
    let text =
        "argv: [tool, '{a}', '--b={b}', '{args}']\nparameters: {a: , b: {pattern: '-?[0-9]|x', default: x}}";
    let file = CommandFile::parse(text.as_bytes()).unwrap();
    let argv = file.argv(&order(&[("a", "{b} {args}"), ("b", "-1")], &["{a}", "c d"]));
    assert_eq!(argv.unwrap(), ["tool", "{b} {args}", "--b=-1", "{a}", "c d"]);
    assert_eq!(file.argv(&order(&[("a", "1")], &[])).unwrap(), ["tool", "1", "--b=x"]);
    for wrong in [("a", "-rf"), ("a", ""), ("a", "\0"), ("b", "1x"), ("b", "1\n"), ("c", "1")] {
        assert!(file.argv(&order(&[("a", "1"), wrong], &[])).is_err(), "{wrong:?}");
    }
    assert!(file.argv(&order(&[], &[])).is_err() && file.argv(&order(&[("a", "1")], &["-f"])).is_err());
}

fn redacted<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let (mut redactor, mut out) = (Redactor::new(vec![redaction(r"key=\S+").unwrap()]), Vec::new());
    for piece in pieces {
        redactor.push(piece, &mut out);
    }
    redactor.flush(&mut out);
    out
}

#[test]
fn secrets_in_a_long_line_are_redacted() {
    let line = b"key=ab\xFFcd ..".repeat(20_000);
    assert!(redacted(line.chunks(1000)) == b"********* ..".repeat(20_000));
}

fn word() -> impl Strategy<Value = String> {
    let pieces =
        prop::sample::select(&["{a}", "{b}", "{args}", "{", "}", "-", "/", "x", "x", "x", " ", "é"][..]);
    prop::collection::vec(pieces, 0..3).prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn only_the_program_of_the_file_is_launched(
        argv in prop::collection::vec(word(), 1..4),
        values in [word(), word()],
        args in prop::collection::vec(word(), 0..2),
    ) {
        let is_used = |name: &&str| argv.concat().contains(&format!("{{{name}}}"));
        let given: Vec<_> = ["a", "b"].into_iter().zip(values.iter().map(String::as_str)).filter(|(name, _)| is_used(name)).collect();
        let parameters: serde_json::Map<_, _> = given.iter().map(|(name, _)| ((*name).to_owned(), json!({}))).collect();
        let file = CommandFile::parse(json!({"argv": argv, "parameters": parameters}).to_string().as_bytes());
        let lists = argv.iter().filter(|word| *word == "{args}").count();
        let args = if lists > 0 { args } else { Vec::new() };
        let order = CommandRequest { args, ..order(&given, &[]) };
        if let Some(launched) = file.ok().and_then(|file| file.argv(&order).ok()) {
            prop_assert_eq!(&launched[0], &argv[0]);
            prop_assert_eq!(launched.len(), argv.len() - lists + lists * order.args.len());
            let options = |words: &[String]| words.iter().filter(|word| word.starts_with('-')).count();
            prop_assert_eq!(options(&launched), options(&argv));
        }
    }

    #[test]
    fn damaged_file_does_not_panic(changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4)) {
        let mut bytes = examples().next().unwrap().as_bytes().to_vec();
        for (place, byte) in changes {
            *place.get_mut(&mut bytes) = byte;
        }
        if let Err(mistakes) = CommandFile::parse(&bytes) {
            prop_assert!(!mistakes.is_empty());
        }
    }

    #[test]
    fn redaction_does_not_depend_on_reads(text in "(key=|ke|[ax \n]){0,12}", size in 1..8_usize) {
        let expected = redaction(r"key=\S+").unwrap().replace_all(text.as_bytes(), |found: &regex::bytes::Captures| {
            vec![b'*'; found[0].len()]
        });
        prop_assert_eq!(redacted(text.as_bytes().chunks(size)), expected.to_vec());
    }
}
