//! Compares two JSON objects field by field, and masks the values of Secrets.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::Field;

const MASK: &str = "******";
/// The fields of a Secret, or of a reference to one, that are shown. Any other could be a misspelt `stringData`.
const PUBLIC: [&str; 7] = ["apiVersion", "group", "immutable", "kind", "name", "namespace", "type"];
/// Longer lines are cut to this many characters.
const MAX_LINE: usize = 300;
/// Two texts are shown whole if the product of their numbers of differing lines is larger. It bounds time and memory.
const MAX_PAIRS_OF_LINES: usize = 1 << 20;

/// The values of an object that have no fields or items, by their paths. Two objects are equal if their leaves are.
pub(super) type Leaves = BTreeMap<String, Leaf>;

#[derive(PartialEq)]
pub(super) struct Leaf {
    pub(super) value: Value,
    is_secret: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Privacy {
    Public,
    /// The annotations below this field are secret, because tools copy the whole Secret into one.
    MetadataOfSecret,
    Secret,
}

impl Privacy {
    /// Returns the privacy of the field `key` of an `object` that has this privacy.
    fn of_field(self, object: &Value, key: &str) -> Self {
        let is_in_secret = object["kind"] == "Secret";
        let has_login = |url: &str| url.contains("://") && url.contains('@');
        match self {
            Self::Secret => Self::Secret,
            Self::MetadataOfSecret if key == "annotations" => Self::Secret,
            Self::Public if is_in_secret && key == "metadata" => Self::MetadataOfSecret,
            Self::Public if is_in_secret && !PUBLIC.contains(&key) => Self::Secret,
            Self::Public if key == "repoURL" && object[key].as_str().is_some_and(has_login) => Self::Secret,
            Self::MetadataOfSecret | Self::Public => Self::Public,
        }
    }
}

pub(super) fn leaves(object: &Value) -> Leaves {
    let mut leaves = Leaves::new();
    collect(object, "", Privacy::Public, &mut leaves);
    leaves
}

fn collect(value: &Value, path: &str, privacy: Privacy, leaves: &mut Leaves) {
    let is_secret = privacy == Privacy::Secret;
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (key, field) in fields {
                collect(field, &path_of_field(path, key), privacy.of_field(value, key), leaves);
            }
        }
        Value::Array(items) if !items.is_empty() => {
            // With names in the paths, a new item does not shift the others. Their order matters, so it is a leaf, too.
            let names = if is_secret { None } else { names_of(items) };
            if let Some(names) = &names {
                leaves.insert(format!("{path}[*].name"), Leaf { value: names.join(", ").into(), is_secret });
            }
            for (index, item) in items.iter().enumerate() {
                let place = match &names {
                    Some(names) => format!("{path}[name={}]", names[index]),
                    None => format!("{path}[{index}]"),
                };
                collect(item, &place, privacy, leaves);
            }
        }
        _ => {
            leaves.insert(path.to_owned(), Leaf { value: value.clone(), is_secret });
        }
    }
}

fn path_of_field(path: &str, key: &str) -> String {
    if key.contains('.') || !is_plain(key) {
        format!("{path}[{key:?}]")
    } else if path.is_empty() {
        key.to_owned()
    } else {
        format!("{path}.{key}")
    }
}

/// Returns the names of a list's items, if each has one of its own.
fn names_of(items: &[Value]) -> Option<Vec<&str>> {
    let names = items.iter().map(|item| item["name"].as_str().filter(|name| is_plain(name)));
    let names: Vec<&str> = names.collect::<Option<_>>()?;
    let distinct: BTreeSet<&str> = names.iter().copied().collect();
    (distinct.len() == names.len()).then_some(names)
}

fn is_plain(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Returns the fields in which two objects differ, ordered by path. `is_volatile` gets the path of each.
pub(super) fn differing(old: &Leaves, new: &Leaves, is_volatile: impl Fn(&str) -> bool) -> Vec<Field> {
    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let mut fields = Vec::new();
    for path in paths {
        let before = old.get(path);
        let after = new.get(path);
        if before != after {
            fields.push(Field {
                path: cut(path),
                lines: lines(before, after),
                is_volatile: is_volatile(path),
            });
        }
    }
    fields
}

/// Returns the lines that show how a value has changed. `None` stands for a missing field.
fn lines(old: Option<&Leaf>, new: Option<&Leaf>) -> Vec<String> {
    if old.into_iter().chain(new).any(|leaf| leaf.is_secret) {
        let signs = old.map(|_| '-').into_iter().chain(new.map(|_| '+'));
        return signs.map(|sign| line(sign, MASK)).collect();
    }
    // A string has quotes only if it replaces another type, or is replaced by one.
    let are_strings = old.into_iter().chain(new).all(|leaf| leaf.value.is_string());
    let text = |leaf: &Leaf| match &leaf.value {
        Value::String(text) if are_strings => text.clone(),
        other => other.to_string(),
    };
    let old = old.map(text);
    let new = new.map(text);
    let old: Vec<&str> = old.iter().flat_map(|text| text.split('\n')).collect();
    let new: Vec<&str> = new.iter().flat_map(|text| text.split('\n')).collect();
    changed_lines(&old, &new)
}

/// Returns the lines that are not in the longest common subsequence of two texts, each with its sign.
fn changed_lines(old: &[&str], new: &[&str]) -> Vec<String> {
    let start = old.iter().zip(new).take_while(|(old, new)| old == new).count();
    let old = &old[start..];
    let new = &new[start..];
    let end = old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count();
    let old = &old[..old.len() - end];
    let new = &new[..new.len() - end];

    let mut lines = Vec::new();
    let mut at_old = 0;
    let mut at_new = 0;
    if old.len().saturating_mul(new.len()) <= MAX_PAIRS_OF_LINES {
        let common = common_lengths(old, new);
        while at_old < old.len() && at_new < new.len() {
            if old[at_old] == new[at_new] {
                at_old += 1;
                at_new += 1;
            } else if common[at_old + 1][at_new] >= common[at_old][at_new + 1] {
                lines.push(line('-', old[at_old]));
                at_old += 1;
            } else {
                lines.push(line('+', new[at_new]));
                at_new += 1;
            }
        }
    }
    lines.extend(old[at_old..].iter().map(|text| line('-', text)));
    lines.extend(new[at_new..].iter().map(|text| line('+', text)));
    lines
}

/// Returns a table whose cell `[i][j]` has the length of the longest common subsequence of `old[i..]` and `new[j..]`.
fn common_lengths(old: &[&str], new: &[&str]) -> Vec<Vec<u32>> {
    let mut table = vec![vec![0_u32; new.len() + 1]; old.len() + 1];
    for (i, old_line) in old.iter().enumerate().rev() {
        for (j, new_line) in new.iter().enumerate().rev() {
            table[i][j] = if old_line == new_line {
                table[i + 1][j + 1] + 1
            } else {
                table[i + 1][j].max(table[i][j + 1])
            };
        }
    }
    table
}

fn line(sign: char, text: &str) -> String {
    format!("{sign} {}", cut(text))
}

fn cut(text: &str) -> String {
    match text.char_indices().nth(MAX_LINE) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shown(old: &Value, new: &Value) -> Vec<String> {
        let fields = differing(&leaves(old), &leaves(new), |_| false);
        fields.iter().map(|field| format!("{}: {}", field.path, field.lines.join(" "))).collect()
    }

    #[test]
    fn differences_are_shown_by_path_and_line() {
        let env = |names: [&str; 2]| json!({"env": names.map(|name| json!({"name": name, "value": "x"}))});
        let cases = [
            (json!({"a": {"b": 1, "c": 1}}), json!({"a": {"b": 2, "c": 1}}), "a.b: - 1 + 2"),
            (json!({"a": 1}), json!({"a": "1"}), r#"a: - 1 + "1""#),
            (json!({"a": 1}), json!({"a": 1, "b.c": ""}), r#"["b.c"]: + "#),
            (json!({"a": ["x"]}), json!({"a": ["x", "y"]}), "a[1]: + y"),
            (json!({"a": "1\n2\n3\n4\n5"}), json!({"a": "1\nb\n3\n5"}), "a: - 2 + b - 4"),
            (json!({"a": [{"name": "x", "b": 1}]}), json!({"a": [{"name": "x"}]}), "a[name=x].b: - 1"),
            (env(["A", "B"]), env(["B", "A"]), "env[*].name: - A, B + B, A"),
        ];
        for (old, new, expected) in cases {
            assert_eq!(shown(&old, &new), [expected]);
        }
    }

    #[test]
    fn values_of_secrets_are_masked_wherever_they_are() {
        let objects = |value: &str| {
            [
                json!({"kind": "Secret", "data": {"a": value}}),
                json!({"kind": "Secret", "stringData": {"a": format!("same\n{value}")}}),
                json!({"kind": "Secret", "stringdata": [{"name": value}]}),
                json!({"kind": "Secret", "metadata": {"annotations": {"copy": value}}}),
                json!({"kind": "Policy", "spec": {"objects": [{"kind": "Secret", "data": {"a": value}}]}}),
                json!({"source": {"repoURL": format!("https://me:{value}@example.com")}}),
            ]
        };
        for (old, new) in objects("hunter1").iter().zip(&objects("hunter2")) {
            for shown in [shown(old, new), shown(&json!({}), new), shown(old, &json!({}))] {
                let text = shown.join("\n");
                assert!(text.contains(MASK) && !text.contains("hunter"), "{text}");
            }
        }
    }

    #[test]
    fn reference_to_a_secret_is_shown() {
        let reference = |name: &str| json!({"ref": {"kind": "Secret", "name": name}});
        assert_eq!(shown(&reference("a"), &reference("b")), ["ref.name: - a + b"]);
    }
}
