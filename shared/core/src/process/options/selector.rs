use std::collections::BTreeMap;

use tiphys_model::agent::is_dns_label;
use tiphys_model::pattern::NamePattern;
use tiphys_model::selector::{Selector, is_label};
use tiphys_model::value::InvalidValue;

use super::{Problem, Problems};

/// Checks the syntax of a label selector when the process starts. Otherwise a typing error would appear only at the first
/// watch.
pub fn check_label_selector(text: &str) -> Result<(), InvalidValue> {
    Selector::parse(text).map(drop).map_err(|reason| {
        InvalidValue::new(
            format!("{text:?} is not a label selector: {reason}"),
            "write requirements joined by commas, such as app=web,tier!=cache,env in (dev,test),!legacy",
        )
    })
}

/// Parses the `KEY=VALUE` pairs of an option with labels.
pub fn check_labels(option: &str, pairs: &[String]) -> Result<BTreeMap<String, String>, Problems> {
    let mut problems = Problems::default();
    let mut labels = BTreeMap::new();
    for text in pairs {
        match text.trim().split_once('=') {
            Some((key, value)) if is_label(key, value) && !value.is_empty() => {
                labels.insert(key.to_owned(), value.to_owned());
            }
            Some(_) | None => {
                problems
                    .add(format!("{option}: {text:?} is not a label"), "write key=value, such as team=edge");
            }
        }
    }
    problems.finish(|| Some(labels))
}

/// Checks that `text` is a valid namespace name (a DNS-1123 label).
pub fn check_namespace_name(option: &str, text: &str) -> Result<(), Problem> {
    if text.len() <= 63 && is_dns_label(text) {
        return Ok(());
    }
    Err(Problem::new(
        format!("{option}: {text:?} is not the name of a namespace"),
        "use 1 to 63 characters of a-z, 0-9 and -, without a - at the start or end",
    ))
}

/// Checks `--allowed-namespaces` and `--label-selector`. Returns the patterns of the namespaces.
pub fn check_selection(namespaces: &[String], labels: Option<&str>) -> Result<Vec<NamePattern>, Problems> {
    let mut problems = Problems::default();
    let mut patterns = Vec::new();
    for text in namespaces {
        let pattern = NamePattern::new(text).map_err(|invalid| ("--allowed-namespaces", invalid).into());
        patterns.extend(problems.ok_or_record(pattern));
    }
    if let Some(Err(invalid)) = labels.map(check_label_selector) {
        problems.0.push(("--label-selector", invalid).into());
    }
    problems.finish(|| Some(patterns))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn valid_selectors_are_accepted_and_others_explained() {
        for good in [
            "app=web",
            "app==web",
            "app!=web",
            "app",
            "!app",
            "app=",
            "env in (dev,test)",
            "env notin (prod)",
            "env in (a,b),tier=x , !y",
            "example.com/a-b=C_d.e",
            "n>3",
            "n < 4",
        ] {
            assert_eq!(check_label_selector(good), Ok(()), "{good}");
        }
        for bad in [
            "app=web,",
            "=web",
            "app=a b",
            "env in dev",
            "env in (dev",
            "env has (dev)",
            "(a)",
            "a/b/c=1",
            "Ex.com/a=1",
            "app=-a",
            "n>x",
            "app=ä",
            &"k".repeat(64),
        ] {
            assert!(check_label_selector(bad).is_err(), "{bad:?} was accepted");
        }
        let invalid = check_label_selector("env has (dev)").unwrap_err();
        assert!(invalid.message.contains("operator \"has\" is neither in nor notin"), "{}", invalid.message);
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "\\PC{0,40}") {
            let _ = check_label_selector(&text);
        }
    }
}
