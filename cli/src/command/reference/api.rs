//! Generates the book's page of HTTP routes from the principal's OpenAPI document.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use tiphys_principal::openapi;

use super::{code_spans, keep, markdown};

const HEAD: &str = "\
# HTTP API reference

Generated from the principal's OpenAPI document (`make generate`). `GET /api/openapi.json` serves that document, which also has
the schemas of all request and response bodies. [HTTP API](api.md) covers ports, authentication, RBAC and errors.
";

const TABLE_HEAD: &str = "\n| parameter | in | type | description |\n|---|---|---|---|\n";

/// The parts of the OpenAPI document that the page shows.
#[derive(Deserialize)]
struct Document {
    /// The operations by their path, and then by their HTTP method in lower case.
    paths: BTreeMap<String, BTreeMap<String, Operation>>,
}

#[derive(Deserialize)]
struct Operation {
    summary: String,
    #[serde(rename = "x-permission")]
    permission: String,
    #[serde(rename = "x-web-port-only")]
    is_web_port_only: bool,
    parameters: Vec<Parameter>,
    /// OpenAPI's description of the request's body, or null if the request has none.
    #[serde(default, rename = "requestBody")]
    request_body: Value,
}

#[derive(Deserialize)]
struct Parameter {
    name: String,
    /// The part of the URL that has the parameter: `path` or `query`.
    #[serde(rename = "in")]
    place: String,
    description: String,
    /// The JSON Schema of the parameter's value.
    schema: Value,
}

/// Describes the values that a JSON Schema allows: the strings that it lists, or else the name of its type.
fn type_of(schema: &Value) -> String {
    let mut allowed: Vec<&Value> = Vec::new();
    if let Some(values) = schema["enum"].as_array() {
        allowed.extend(values);
    }
    // The variants of an enum are listed in this form if they have descriptions.
    if let Some(choices) = schema["oneOf"].as_array() {
        allowed.extend(choices.iter().map(|choice| &choice["const"]));
    }
    let strings: Vec<String> = allowed.into_iter().filter_map(Value::as_str).map(str::to_owned).collect();
    if !strings.is_empty() {
        return code_spans(&strings);
    }

    let name = match &schema["type"] {
        // An optional value has a list of types, in which `null` follows its own.
        Value::Array(names) => &names[0],
        name => name,
    };
    markdown(name.as_str().unwrap_or_default())
}

fn row(name: &str, place: &str, schema: &Value, description: &str) -> String {
    format!("| `{name}` | {place} | {} | {} |\n", type_of(schema), markdown(description))
}

/// Returns a row for each parameter in the operation's query, followed by one for each field of its JSON body.
fn rows(operation: &Operation) -> String {
    let mut rows = String::new();
    for Parameter { name, place, description, schema } in &operation.parameters {
        if place == "query" {
            rows.push_str(&row(&markdown(name), place, schema, description));
        }
    }

    let body_schema = &operation.request_body["content"]["application/json"]["schema"];
    for (name, schema) in body_schema["properties"].as_object().into_iter().flatten() {
        let Some(description) = schema["description"].as_str() else {
            panic!("write a comment for the API's parameter {name}");
        };
        rows.push_str(&row(name, "body", schema, description));
    }
    rows
}

fn section(method: &str, path: &str, operation: &Operation) -> String {
    let method = method.to_uppercase();
    let summary = markdown(&operation.summary);
    let permission = markdown(&operation.permission);
    let port = if operation.is_web_port_only { " Web port only." } else { "" };
    let mut section = format!("\n## `{method} {path}`\n\n{summary}. Permission: `{permission}`.{port}\n");

    let rows = rows(operation);
    if !rows.is_empty() {
        section.push_str(TABLE_HEAD);
        section.push_str(&rows);
    }
    section
}

#[test]
fn book_lists_all_routes() {
    let document: Document = serde_json::from_value(openapi()).unwrap();
    let mut page = HEAD.to_owned();
    for (path, operations) in &document.paths {
        for (method, operation) in operations {
            page.push_str(&section(method, path, operation));
        }
    }
    keep("docs/src/api-reference.md", &page);
}
