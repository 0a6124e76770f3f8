//! Generates the book's page of `validate`'s checks.

use strum::{EnumMessage as _, IntoEnumIterator as _};

use super::{keep, markdown};
use crate::command::validate::check::Check;

const HEAD: &str = "\
# Checks of validate

Generated from the binary (`make generate`). [`tiphys validate`](troubleshooting.md) prints one of these IDs with each finding,
and `-o json` has it in the field `check`.

| check | finding |
|---|---|
";

#[test]
fn book_lists_all_checks() {
    let mut page = HEAD.to_owned();
    for check in Check::iter() {
        assert_eq!(serde_json::to_value(check).unwrap(), check.id());
        let finding = markdown(check.get_documentation().unwrap());
        page.push_str(&format!("| `{}` | {finding} |\n", check.id()));
    }
    keep("docs/src/checks.md", &page);
}
