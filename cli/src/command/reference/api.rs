//! Generates the book's page of HTTP routes from the principal's OpenAPI document.

use std::fmt::Write as _;

use serde_json::Value;
use tiphys_principal::openapi;

use super::{keep, markdown};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/src/api-reference.md");

const HEAD: &str = "\
# HTTP API reference

Generated from the principal's OpenAPI document (`make generate`). `GET /api/openapi.json` serves that document, which also has
the schemas of all request and response bodies. [HTTP API](api.md) covers ports, authentication, RBAC and errors.
";

fn text(value: &Value) -> String {
    markdown(value.as_str().unwrap_or_default())
}

fn row(name: &str, place: &str, schema: &Value, about: &Value) -> String {
    assert!(about.is_string(), "write a comment for the API's parameter {name}");
    let kind = schema["type"].as_array().map_or(&schema["type"], |kinds| &kinds[0]);
    let choices = schema["oneOf"].as_array().into_iter().flatten().map(|choice| &choice["const"]);
    let values = schema["enum"].as_array().into_iter().flatten().chain(choices);
    let values: Vec<_> = values.filter_map(Value::as_str).map(|value| format!("`{value}`")).collect();
    let kind = if values.is_empty() { text(kind) } else { values.join(", ") };
    format!("| `{name}` | {place} | {kind} | {} |\n", text(about))
}

fn section(page: &mut String, method: &str, path: &str, operation: &Value) {
    let (method, summary) = (method.to_uppercase(), text(&operation["summary"]));
    let port = if operation["x-web-port-only"] == true { " Web port only." } else { "" };
    let permission = text(&operation["x-permission"]);
    _ = writeln!(page, "\n## `{method} {path}`\n\n{summary}. Permission: `{permission}`.{port}");
    let query = operation["parameters"].as_array().unwrap().iter().filter(|it| it["in"] == "query");
    let query = query.map(|it| row(&text(&it["name"]), "query", &it["schema"], &it["description"]));
    let body = operation["requestBody"]["content"]["application/json"]["schema"]["properties"].as_object();
    let body = body.into_iter().flatten().map(|(name, it)| row(name, "body", it, &it["description"]));
    let rows: String = query.chain(body).collect();
    if !rows.is_empty() {
        _ = write!(page, "\n| parameter | in | type | description |\n|---|---|---|---|\n{rows}");
    }
}

#[test]
fn book_lists_all_routes() {
    let mut page = HEAD.to_owned();
    for (path, methods) in openapi()["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            section(&mut page, method, path, operation);
        }
    }
    keep(PAGE, &page);
}
