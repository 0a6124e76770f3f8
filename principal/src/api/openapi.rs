//! Generates the OpenAPI document of the operator API from its table.

use axum::Json;
use schemars::generate::{Contract, SchemaSettings};
use schemars::{JsonSchema as _, Schema};
use serde_json::{Map, Value, json};

use super::table::rows;
use crate::endpoint::FLEET;
use crate::endpoint::content::{Content, SchemaFn};
use crate::endpoint::row::Row;

/// Returns the row that serves the OpenAPI document. The document is built anew for each request, because it is large and
/// rarely asked for.
pub(super) fn row() -> Row {
    let about = "This description";
    Row::get("/api/openapi.json", FLEET, about, async || Json(document(&rows())))
}

/// Returns the OpenAPI document of the operator API, from which the reference in the manual is generated.
pub fn openapi() -> Value {
    document(&rows())
}

/// Builds the whole document, with one operation for each row.
fn document(rows: &[Row]) -> Value {
    let mut paths = Map::new();
    for row in rows {
        let methods = paths.entry(row.path).or_insert_with(|| json!({}));
        methods[row.method.as_str().to_lowercase()] = operation(row);
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Tiphys operator API",
            "version": "1",
            "description": "Shows and controls the clusters of a control plane.",
        },
        "security": [{ "token": [] }],
        "paths": paths,
        "components": { "securitySchemes": { "token": {
            "type": "http", "scheme": "bearer", "description": "A token of the control plane's API server",
        } } },
    })
}

/// Returns the OpenAPI parameter objects of a row: the placeholders in its path, followed by those of its query.
fn parameters(row: &Row) -> Vec<Value> {
    let parameter = |place: &str, name: &str, kind: SchemaFn, about: &str| {
        json!({
            "name": name, "in": place, "required": place == "path", "description": about,
            "schema": schema(kind, Contract::Deserialize),
        })
    };
    let mut parameters = Vec::new();
    for name in row.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}')) {
        let about = if name == "agent" { "Name of the agent" } else { "Its name" };
        parameters.push(parameter("path", name, String::json_schema, about));
    }
    for (name, kind, about) in row.takes {
        parameters.push(parameter("query", name, *kind, about));
    }
    parameters
}

/// Returns the OpenAPI operation object of a row, with its permission, parameters, request body and responses.
fn operation(row: &Row) -> Value {
    let of_command = if row.is_by_command { "/COMMAND/AGENT" } else { "" };
    let permission = format!("{} {}{of_command}", row.verb, row.url);
    let mut operation = json!({
        "summary": row.about,
        "description": format!("Requires permission to {permission}"),
        "x-permission": permission,
        "x-web-port-only": row.is_web_only,
        "parameters": parameters(row),
        "responses": {
            "200": { "description": "Success", "content": row.gives.map(|body| content(body, Contract::Serialize)) },
            "default": {
                "description": "400: wrong parameter, 401: no login, 403: not allowed, 404: not found, \
                                409: concurrent change, or a check has failed, 503: try later",
                "content": { "application/json": { "schema": {
                    "type": "object",
                    "properties": { "status": { "type": "string" }, "message": { "type": "string" } },
                } } },
            },
        },
    });
    if let Some(body) = row.reads {
        operation["requestBody"] = json!({ "content": content(body, Contract::Deserialize) });
    }
    operation
}

fn content(content: Content, contract: Contract) -> Value {
    match content {
        Content::Json(kind) => json!({ "application/json": { "schema": schema(kind, contract) } }),
        Content::Media(media_type) => json!({ media_type: {} }),
    }
}

/// Generates the JSON schema of a type, with all subschemas inlined. References would make the names of Rust's types part of
/// the API.
fn schema(kind: SchemaFn, contract: Contract) -> Schema {
    let mut settings = SchemaSettings::draft2020_12();
    settings.inline_subschemas = true;
    settings.contract = contract;
    kind(&mut settings.into_generator())
}

#[cfg(test)]
mod tests {
    use super::super::table::rows;
    use super::*;

    /// Requests of the first release with their permissions, parameters and fields.
    const RELEASED: &str = "\
post /api/cluster/pause /tiphys/fleet/pause reason,updated_by,if_version,name,selector,depth,for,schedule,time_zone,strict,keep_ready status,message,command,version,timestamp,reason,propagation,until,acked,total
post /api/cluster/resume /tiphys/fleet/resume reason,updated_by,if_version,name,selector,ramp status,message,command,version,timestamp,reason,propagation,until,acked,total
post /api/cluster/shutdown /tiphys/fleet/shutdown reason,updated_by,if_version,name,selector,for status,message,command,version,timestamp,reason,propagation,until,acked,total
post /api/cluster/pass /tiphys/fleet/pass application,for,reason,updated_by,if_version status,message,command,version,timestamp,reason,propagation,until,acked,total
post /api/cluster/undo /tiphys/fleet/undo reason,updated_by,if_version status,message,command,version,timestamp,reason,propagation,until,acked,total
get /api/cluster/control-state /tiphys/fleet - command,version,timestamp,reason,updated_by,authenticated_as,watch_mode,note,pauses
get /api/cluster/stats /tiphys/fleet - watch_mode,polling_interval,current_command,current_version,last_updated,updated_by,reason
get /api/cluster/agents /tiphys/fleet - name,state,pauses,disconnected_since,principal
get /api/cluster/history /tiphys/fleet limit version,command,timestamp,reason,updated_by,authenticated_as,name,selector,depth,until
get /api/cluster/preview /tiphys/fleet name,selector agents,changes,deletions,operations,deleted
get /api/store/status /tiphys/fleet - status,connected,store
get /api/mongo/status /tiphys/fleet - status,connected,store
get /api/fleet /tiphys/fleet - now,principal,agents,certificates,pauses,problems,history
get /api/agents/{agent} /tiphys/fleet agent now,principal,agent,applications,waiting,problems";

    #[test]
    fn released_requests_keep_rights_and_fields() {
        let document = document(&rows());
        for line in RELEASED.lines() {
            let [verb, path, url, parameters, fields] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!()
            };
            let operation = &document["paths"][path][verb];
            assert_eq!(operation["description"], format!("Requires permission to {verb} {url}"), "{line}");
            let taken: Vec<_> =
                operation["parameters"].as_array().unwrap().iter().map(|it| &it["name"]).collect();
            for parameter in parameters.split(',').filter(|name| *name != "-") {
                assert!(taken.contains(&&json!(parameter)), "{verb} {path} takes no {parameter}");
            }
            let answer = &operation["responses"]["200"]["content"]["application/json"]["schema"];
            let answer = answer.get("items").unwrap_or(answer);
            for field in fields.split(',') {
                assert!(answer["properties"][field].is_object(), "{verb} {path} gives no {field}");
            }
        }
    }

    #[test]
    fn every_row_has_an_answer_and_only_types_of_json() {
        fn check(schema: &Value) {
            if let Some(choices) = schema.get("oneOf").or_else(|| schema.get("anyOf")) {
                return choices.as_array().unwrap().iter().for_each(check);
            }
            let known = ["string", "integer", "number", "boolean", "object", "array", "null"];
            let kind = schema["type"].as_array().map_or(&schema["type"], |kinds| &kinds[0]);
            assert!(known.iter().any(|known| kind == known), "{schema}");
            schema.get("items").into_iter().for_each(check);
            schema["properties"].as_object().into_iter().flatten().for_each(|(_, field)| check(field));
        }
        for row in rows() {
            let operation = operation(&row);
            for body in [&operation["responses"]["200"], &operation["requestBody"]] {
                body["content"]["application/json"].get("schema").into_iter().for_each(check);
            }
            operation["parameters"].as_array().unwrap().iter().for_each(|it| check(&it["schema"]));
            assert!(row.gives.is_some(), "{} gives nothing", row.path);
        }
    }
}
