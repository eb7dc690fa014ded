//! Generates the OpenAPI 3.1 document of the JSON API from the routes and the comments in the
//! `.proto` files.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::http::{HeaderName, header};
use prost_reflect::{FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use crate::routes::{self, BROKER_GROUP_PARAMETER, has_raw_body, method};
use raftmq_admin::service::Route;

const ABOUT: &str = "Request fields may also be passed as query parameters: use a dot for a nested \
                     field (`scan.tags=paid`), and repeat the parameter for a list. Responses cover \
                     all broker groups, except those in `missing_broker_groups`. With access control, use HTTP basic \
                     authentication (`curl --user ACCESS_KEY:SECRET_KEY`).";

static DOCUMENT: LazyLock<String> = LazyLock::new(|| build_document().to_string());

pub(super) async fn describe() -> ([(HeaderName, &'static str); 1], &'static str) {
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.as_str())
}

fn build_document() -> Value {
    let text = json!({ "type": "string" });
    let error = json!({ "type": "object", "properties": { "code": text, "message": text } });
    let error_schema = json!({ "type": "object", "properties": { "error": error } });
    let mut paths = Map::new();
    let mut schemas = BTreeMap::from([("Error".to_owned(), error_schema)]);
    for (_, Route { verb, path, grpc_path, operation }) in routes::all() {
        let method = method(grpc_path);
        let input = method.input();
        let output = method.output();
        let in_path: Vec<_> = path.split(['{', '}']).skip(1).step_by(2).collect();
        let is_in_body =
            |name: &str| verb != "GET" && !has_raw_body(&input) && !in_path.contains(&name);
        let fields =
            input.fields().filter(|field| !is_in_body(field.name()) && field.name() != "body");
        let parameters = fields.flat_map(|field| parameters(&field, &in_path, &mut schemas));
        let mut parameters = parameters.collect::<Vec<_>>();
        parameters.push(json!({
            "name": BROKER_GROUP_PARAMETER,
            "in": "query",
            "description": "Selects one broker group. A change to shared metadata still reaches all.",
            "schema": text,
        }));
        let mut operation = json!({
            "operationId": method.name(),
            "description": comment(&method.parent_file(), method.path()),
            "x-permission": operation.name,
            "parameters": parameters,
            "responses": {
                "200": { "description": "Success.", "content": content(reference(&output, &mut schemas)) },
                "default": {
                    "description": "Error. `error.message` gives the cause and the remedy.",
                    "content": content(json!({ "$ref": "#/components/schemas/Error" })),
                },
            },
        });
        if has_raw_body(&input) {
            let bytes = json!({ "*/*": { "schema": {} } });
            operation["requestBody"] = json!({ "required": true, "content": bytes });
        } else if verb != "GET" {
            let content = content(reference(&input, &mut schemas));
            operation["requestBody"] = json!({ "content": content });
        }
        let operations = paths.entry(path).or_insert_with(|| json!({}));
        operations[verb.to_lowercase()] = operation;
    }
    json!({
        "openapi": "3.1.0",
        "info": { "title": "RaftMQ", "version": env!("CARGO_PKG_VERSION"), "description": ABOUT },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "keys": { "type": "http", "scheme": "basic" } },
        },
        "security": [{}, { "keys": [] }],
    })
}

fn content(schema: Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}

type Schemas = BTreeMap<String, Value>;

/// Returns the path or query parameters for a field. A nested message yields one parameter per
/// field.
fn parameters(field: &FieldDescriptor, in_path: &[&str], schemas: &mut Schemas) -> Vec<Value> {
    let inner = match field.kind() {
        Kind::Message(inner) if !field.is_map() && !field.is_list() => inner.fields().collect(),
        _ => Vec::new(),
    };
    let is_in_path = in_path.contains(&field.name());
    let parameter = |name: String, field: &FieldDescriptor, schemas: &mut Schemas| {
        let mut parameter = json!({
            "name": name,
            "in": if is_in_path { "path" } else { "query" },
            "required": is_in_path,
            "schema": schema(field, schemas),
        });
        if field.is_map() {
            // Maps are written as `properties[color]=red`.
            parameter["style"] = "deepObject".into();
        }
        parameter
    };
    if inner.is_empty() {
        return vec![parameter(field.name().to_owned(), field, schemas)];
    }
    let name = |nested: &FieldDescriptor| format!("{}.{}", field.name(), nested.name());
    inner.iter().map(|nested| parameter(name(nested), nested, schemas)).collect()
}

/// Returns a reference to the schema of a message, and adds the schema if it is missing.
fn reference(message: &MessageDescriptor, schemas: &mut Schemas) -> Value {
    match message.full_name() {
        "google.protobuf.Timestamp" => return json!({ "type": "string", "format": "date-time" }),
        "google.protobuf.Duration" => return json!({ "type": "string", "examples": ["1.5s"] }),
        _ => (),
    }
    let name = message.full_name().to_owned();
    if !schemas.contains_key(&name) {
        // Insert a placeholder first, because message types may be recursive.
        schemas.insert(name.clone(), Value::Null);
        let fields =
            message.fields().map(|field| (field.name().to_owned(), schema(&field, schemas)));
        let properties = fields.collect::<Map<_, _>>();
        let description = comment(&message.parent_file(), message.path());
        let object =
            json!({ "type": "object", "description": description, "properties": properties });
        schemas.insert(name.clone(), object);
    }
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

fn schema(field: &FieldDescriptor, schemas: &mut Schemas) -> Value {
    let mut schema = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let value = self::schema(&entry.map_entry_value_field(), schemas);
            json!({ "type": "object", "additionalProperties": value })
        }
        Kind::Message(message) => reference(&message, schemas),
        Kind::Enum(kind) => {
            let names = kind.values().map(|value| value.name().to_owned());
            json!({ "type": "string", "enum": names.collect::<Vec<_>>() })
        }
        Kind::Double | Kind::Float => json!({ "type": "number" }),
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::String => json!({ "type": "string" }),
        Kind::Bytes => json!({ "type": "string", "contentEncoding": "base64" }),
        _ => json!({ "type": "integer" }),
    };
    if field.is_list() {
        schema = json!({ "type": "array", "items": schema });
    }
    let description = comment(&field.parent_message().parent_file(), field.path());
    if !description.is_empty() {
        schema["description"] = description.into();
    }
    schema
}

/// Returns the leading comment of the item at `path` in a `.proto` file, joined into one line.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let info = file.file_descriptor_proto().source_code_info.as_ref();
    let mut locations = info.into_iter().flat_map(|info| &info.location);
    let found = locations.find(|location| location.path == path);
    let lines = found.map_or("", |location| location.leading_comments()).lines();
    lines.map(str::trim).collect::<Vec<_>>().join(" ").trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_page_lists_every_route() {
        const PAGE: &str = "docs/reference/http-api.md";
        const MARKER: &str = "<!-- The rest of this page is generated from the route table. -->\n";
        let mut table = String::from("\n| method | path | description |\n|---|---|---|\n");
        for (_, Route { verb, path, grpc_path, .. }) in routes::all() {
            let method = method(grpc_path);
            let about = comment(&method.parent_file(), method.path());
            let summary = about.split(". ").next().unwrap().trim_end_matches('.');
            table += &format!("| {verb} | `{path}` | {summary}. |\n");
        }
        let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(PAGE);
        let page = std::fs::read_to_string(&file).unwrap();
        let (handwritten, current) = page.split_once(MARKER).unwrap();
        if current != table {
            std::fs::write(&file, format!("{handwritten}{MARKER}{table}")).unwrap();
            panic!("{PAGE} was out of date and has been regenerated; commit it");
        }
        for route in crate::Console::routes().iter().filter(|route| route.name().contains(" /v1/"))
        {
            let row = format!("| {}` |", route.name().replace(' ', " | `"));
            assert!(page.contains(&row), "{PAGE} has no row for {}", route.name());
        }
    }

    #[test]
    fn every_route_and_schema_is_documented() {
        let description = build_document();
        let send = &description["paths"]["/v1/topics/{topic}/messages"]["post"];
        assert!(send["description"].as_str().unwrap().starts_with("Sends a message."), "{send}");
        assert_eq!(send["parameters"][0]["in"], "path");
        assert!(send["responses"]["default"]["content"].is_object(), "{send}");
        let parameters = send["parameters"].as_array().unwrap();
        let properties =
            parameters.iter().find(|parameter| parameter["name"] == "properties").unwrap();
        assert_eq!(properties["style"], "deepObject");
        for (_, Route { verb, path, .. }) in routes::all() {
            let about = &description["paths"][path][verb.to_lowercase()]["description"];
            // Require a lowercase letter, so that a comment that only lists error codes, such as
            // `NOT_FOUND`, does not count as a description.
            assert!(about.as_str().unwrap().contains(char::is_lowercase), "{verb} {path}");
        }
        let schemas = description["components"]["schemas"].as_object().unwrap();
        assert!(schemas.values().all(Value::is_object));
        let text = description.to_string();
        // Readers see each description without the comments around it.
        for phrase in ["\"The same", "\"See ", "\"Like ", "following field", "previous field"] {
            assert!(!text.contains(phrase), "a description contains {phrase}");
        }
        for reference in text.split("#/components/schemas/").skip(1) {
            let name = reference.split('"').next().unwrap();
            assert!(schemas.contains_key(name), "{name}");
        }
    }
}
