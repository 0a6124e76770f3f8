//! `runner check` finds the mistakes that a start would.

use std::fs;
use std::process::Command;

use crate::{Machine, TIPHYS, is_root, order, set_mode};

fn check(machine: &Machine, options: &[&str]) -> (bool, String) {
    let checked =
        Command::new(TIPHYS).args(["runner", "check"]).arg(machine.path("commands")).args(options).output();
    checked.map(|it| (it.status.success(), String::from_utf8(it.stdout).unwrap())).unwrap()
}

#[tokio::test]
async fn file_that_cannot_start_here_is_a_mistake() {
    let machine = Machine::running().await;
    let work = machine.path("work").display().to_string();
    for (name, text, mode) in [
        ("plain", "#!/bin/sh\n", 0o644),
        ("windows", "#!/usr/bin/env sh\r\ntrue\r\n", 0o755),
        ("foreign", "#! /no/python -u\n", 0o755),
        ("private", "#!/bin/sh\n", 0o700),
        ("unreadable", "#!/bin/sh\n", 0o711),
        ("by-env", "#!/usr/bin/env sh -e\n", 0o755),
        ("good", "#!/bin/sh\n", 0o755),
    ] {
        fs::write(machine.path("work").join(name), text).unwrap();
        set_mode(&machine.path("work").join(name), mode);
    }
    let cases = [
        ("argv: [sh]\nuser: no-such-user".to_owned(), "has no account"),
        ("argv: [no-such-program]".to_owned(), "no-such-program is not in"),
        ("argv: [sh]\nenv: {PATH: /nowhere}".to_owned(), "sh is not in /nowhere"),
        ("argv: [sh]\ndirectory: /no/such".to_owned(), "directory: /no/such"),
        ("argv: [sh]\nenvFile: /no/such".to_owned(), "envFile /no/such"),
        (format!("argv: [{work}]"), "is not a file"),
        (format!("argv: [{work}/plain]"), "lacks the permission x"),
        (format!("argv: [{work}/windows]"), "line ends of Windows"),
        (format!("argv: [{work}/foreign]"), "the interpreter /no/python"),
        (format!("argv: [{work}/private]"), if is_root() { "x for nobody" } else { "no mistakes" }),
        (format!("argv: [{work}/unreadable]"), if is_root() { "r for nobody" } else { "no mistakes" }),
        (format!("argv: [{work}/by-env]"), "the interpreter sh -e is not in"),
        (format!("argv: [good]\nenv: {{PATH: '/nowhere:{work}'}}"), "no mistakes"),
    ];
    for (number, (file, expected)) in cases.into_iter().enumerate() {
        machine.write("it.yaml", &file);
        let (is_right, said) = check(&machine, &[]);
        assert!(said.contains(expected) && check(&machine, &["--syntax-only"]).0, "{file}: {said}");
        assert_eq!(machine.run(&format!("r{number}"), &order("it")).await.is_ok(), is_right, "{file}");
    }
}

#[test]
fn misspelt_parameter_is_a_mistake() {
    let machine = Machine::new();
    for (word, is_right) in [
        ("--until={sinse}", false),
        ("--until={Since}", false),
        ("--until={snice}", false),
        ("--until={since}", true),
        ("-ojsonpath={.since}", true),
        ("echo ${sinse} %{sinse} {{sinse}}", true),
        ("/error/ {print}", true),
    ] {
        machine.write("it.yaml", &format!("argv: [echo, '{{since}}', '{word}']\nparameters: {{since: }}"));
        let (is_accepted, said) = check(&machine, &["--syntax-only"]);
        assert_eq!(is_accepted, is_right, "{word}: {said}");
        assert_eq!(said.contains("write {since}"), !is_right, "{word}: {said}");
    }
}

#[test]
fn redaction_across_lines_is_a_mistake() {
    let machine = Machine::new();
    for (expression, is_right) in [
        (r"(?s)BEGIN.*END", false),
        (r"BEGIN[\s\S]*END", false),
        (r"key:\n.*", false),
        (r"key=[^\n]*\n?", true),
        (r"(?i)(?:secret)=\\n\S+", true),
    ] {
        machine.write("it.yaml", &format!("argv: [sh]\nredact: ['{expression}']"));
        assert_eq!(check(&machine, &["--syntax-only"]).0, is_right, "{expression}");
    }
}
