//! Checks that JSON fields are camelCase, except for those that `snake-case-fields.txt` lists.
//!
//! The test reads the source, as rustfmt lays it out, because only the types of the operator API have schemas.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::root;

/// The top directories whose code writes JSON of its own. The embedded API server writes only that of Kubernetes.
const DIRECTORIES: [&str; 6] = ["addons/catalog", "addons/runner", "agent", "cli", "principal", "shared"];
/// The names of the directories and modules that are no part of the product.
const NOT_PRODUCT: [&str; 6] = ["tests", "target", "benches", "examples", "fuzz", "reference"];
/// The values of serde's `rename_all` that remove underscores. The last two are for the formats of Consul and argocd-agentctl.
const OTHER_CASES: [&str; 3] = ["camelCase", "PascalCase", "kebab-case"];
/// The attributes after which the names in the next line do not appear in JSON as they are.
const RENAMING: [&str; 4] = ["rename = ", "rename_all = \"camelCase", "(skip)", "flatten"];

/// Returns the product's Rust files below `directory`.
fn sources(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if NOT_PRODUCT.iter().any(|name| path.file_stem().is_some_and(|stem| stem == *name)) {
            continue;
        }
        if path.is_dir() {
            files.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

fn is_snake_case(word: &str) -> bool {
    word.contains('_')
        && word.starts_with(|c: char| c.is_ascii_lowercase())
        && word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
}

fn is_attribute(line: &str) -> bool {
    line.trim_start().starts_with('#')
}

/// Returns `TYPE FIELD` for each field that is written in snake case by the first struct or enum in `source`.
fn fields_of_type(source: &str) -> Vec<String> {
    let lines: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let is_keyword = |word: &str| word == "struct" || word == "enum";
    let is_head = |line: &&str| !is_attribute(line) && line.split_whitespace().any(is_keyword);
    let Some(position) = lines.iter().position(is_head) else { return Vec::new() };
    let head = lines[position];
    let words: Vec<&str> = head.split_whitespace().skip_while(|word| !is_keyword(word)).collect();
    let name: String = words[1].chars().take_while(char::is_ascii_alphanumeric).collect();

    // On an enum, `rename_all` changes only the names of the variants.
    let rule = if words[0] == "enum" { "rename_all_fields" } else { "rename_all" };
    let attributes = lines[..position].concat();
    let is_renamed = OTHER_CASES.iter().any(|case| attributes.contains(&format!("{rule} = \"{case}")));
    if is_renamed || !head.ends_with('{') {
        return Vec::new();
    }

    let indentation = head.strip_suffix(head.trim_start()).unwrap();
    let end = format!("{indentation}}}");
    let mut fields = Vec::new();
    let mut has_other_name = false;
    for line in lines[position + 1..].iter().take_while(|line| **line != end) {
        if is_attribute(line) {
            has_other_name |= RENAMING.iter().any(|attribute| line.contains(attribute));
            continue;
        }
        if !has_other_name {
            let declared = line.split_whitespace().filter_map(|word| word.strip_suffix(':'));
            fields
                .extend(declared.filter(|field| is_snake_case(field)).map(|field| format!("{name} {field}")));
        }
        has_other_name = false;
    }
    fields
}

/// Returns `TYPE FIELD` for each field that a file writes in snake case, through a derived `Serialize` or through `json!`.
fn snake_case_fields(file: &str) -> Vec<String> {
    let product = file.split("\nmod tests {").next().unwrap();
    let mut fields = Vec::new();
    for item in product.split("#[derive(").skip(1) {
        if let Some((traits, rest)) = item.split_once(")]")
            && traits.contains("Serialize")
        {
            fields.extend(fields_of_type(rest));
        }
    }
    for (end, _) in product.match_indices("\": ") {
        let key = product[..end].rsplit('"').next().unwrap();
        if is_snake_case(key) {
            fields.push(format!("json! {key}"));
        }
    }
    fields
}

/// Returns `DIRECTORY TYPE FIELD` for each field in the list of exceptions.
fn exceptions() -> BTreeSet<String> {
    let mut listed = BTreeSet::new();
    for line in include_str!("snake-case-fields.txt").lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split(' ').collect();
        listed.extend(words[2..].iter().map(|field| format!("{} {} {field}", words[0], words[1])));
    }
    listed
}

#[test]
fn json_fields_are_camel_case_unless_listed() {
    let mut found = BTreeSet::new();
    for directory in DIRECTORIES {
        for path in sources(&root().join(directory)) {
            let fields = snake_case_fields(&std::fs::read_to_string(path).unwrap());
            found.extend(fields.iter().map(|field| format!("{directory} {field}")));
        }
    }

    let listed = exceptions();
    let new: Vec<&String> = found.difference(&listed).collect();
    assert!(
        new.is_empty(),
        "write {new:?} in camelCase; only a field beside released ones in snake_case goes into snake-case-fields.txt"
    );
    let gone: Vec<&String> = listed.difference(&found).collect();
    assert!(
        gone.is_empty(),
        "{gone:?} must keep their names in JSON; if only the type has moved, mend snake-case-fields.txt"
    );
}

#[test]
fn snake_case_is_found_unless_serde_renames_it() {
    let camel_case = "#[serde(rename_all = \"camelCase\")]\n";
    for (attribute, item, expected) in [
        ("", "struct Row {\n    pub lag_seconds: f64,\n    name: String,\n}", &["Row lag_seconds"][..]),
        (camel_case, "struct Row {\n    lag_seconds: f64,\n}", &[][..]),
        ("", "struct Row {\n    #[serde(skip)]\n    lag_seconds: f64,\n}", &[][..]),
        (camel_case, "enum State {\n    Slow { lag_seconds: f64 },\n}", &["State lag_seconds"][..]),
        ("", "struct Row;\nfn row() { json!({\"lag_seconds\": 1}) }", &["json! lag_seconds"][..]),
    ] {
        assert_eq!(
            snake_case_fields(&format!("#[derive(Serialize)]\n{attribute}{item}")),
            expected,
            "{item}"
        );
    }
}
