//! Describes the admin API in the OpenAPI document, using the messages and comments of the `.proto`
//! files.

#![expect(
    clippy::indexing_slicing,
    reason = "indexing a JSON object inserts missing keys, and the golden file test runs this code"
)]

use prost_reflect::{FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Value, json};

/// Adds the paths, schemas and security schemes of the admin API to `document`.
pub fn add_to(document: &mut Value) {
    let schemes = &mut document["components"]["securitySchemes"];
    schemes["service_key"] = json!({ "type": "http", "scheme": "bearer" });
    schemes["client_certificate"] = json!({ "type": "mutualTLS" });
    for (rpc, path) in super::endpoints() {
        let Some(method) = super::descriptor(rpc) else {
            continue;
        };
        let schemas = &mut document["components"]["schemas"];
        let request = message_schema(&method.input(), schemas);
        let response = message_schema(&method.output(), schemas);
        let operation = &mut document["paths"][&path]["post"];
        *operation = json!({
            "operationId": path.trim_start_matches("/v1/").replace(['/', '-'], "_"),
            "tags": [method.parent_service().name()],
            "description": comment(&method.parent_file(), method.path()),
            "security": [{ "service_key": [] }, { "client_certificate": [] }],
            "requestBody": { "content": { "application/json": { "schema": request } } },
            "responses": {
                "200": { "description": "Success", "content": { "application/json": { "schema": response } } },
                "default": {
                    "description": "An error, as RFC 9457 problem details",
                    "content": { "application/problem+json": { "schema": reference("Problem") } },
                },
            },
        });
        if method.input().get_field_by_name("request_id").is_some() {
            operation["parameters"] = json!([{
                "name": "Idempotency-Key",
                "in": "header",
                "description": "Sets `request_id`. If both are absent, the node generates an ID, and a retry is a new command.",
                "schema": { "type": "string" },
            }]);
        }
    }
}

/// Adds a message and the messages that it contains to `schemas`, and returns a reference to it.
fn message_schema(message: &MessageDescriptor, schemas: &mut Value) -> Value {
    let name = message.full_name();
    if name == "google.protobuf.Empty" {
        return json!({ "type": "object", "additionalProperties": false });
    }
    if name == "google.protobuf.Struct" {
        return json!({ "type": "object" });
    }
    if schemas.get(name).is_none() {
        let file = message.parent_file();
        // The schema is inserted before its fields, because a message can contain itself.
        schemas[name] = json!({ "type": "object", "description": comment(&file, message.path()) });
        for field in message.fields() {
            let mut schema = field_schema(&field, schemas);
            let mut description = comment(&file, field.path());
            if let Some(oneof) = field.containing_oneof().filter(|oneof| !oneof.is_synthetic()) {
                let names = Vec::from_iter(oneof.fields().map(|field| format!("`{}`", field.name())));
                description.push_str(&format!(" Only one of {} can be set.", names.join(", ")));
            }
            schema["description"] = json!(description);
            schemas[name]["properties"][field.name()] = schema;
        }
    }
    reference(name)
}

fn field_schema(field: &FieldDescriptor, schemas: &mut Value) -> Value {
    let item = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let values = field_schema(&entry.map_entry_value_field(), schemas);
            json!({ "type": "object", "additionalProperties": values })
        }
        Kind::Message(message) => message_schema(&message, schemas),
        Kind::Enum(enumeration) => {
            let names = Vec::from_iter(enumeration.values().map(|value| value.name().to_owned()));
            json!({ "type": "string", "enum": names })
        }
        Kind::String => json!({ "type": "string" }),
        Kind::Bytes => json!({ "type": "string", "contentEncoding": "base64" }),
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::Double | Kind::Float => json!({ "type": "number" }),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => json!({ "type": "integer", "format": "int32" }),
        Kind::Uint32 | Kind::Fixed32 => json!({ "type": "integer", "minimum": 0, "maximum": u32::MAX }),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => json!({ "type": "string", "pattern": "^-?[0-9]+$" }),
        Kind::Uint64 | Kind::Fixed64 => json!({ "type": "string", "pattern": "^[0-9]+$" }),
    };
    match field.is_list() {
        true => json!({ "type": "array", "items": item }),
        false => item,
    }
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// Returns the comment above the definition at `path`, as one line.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let source = &file.file_descriptor_proto().source_code_info;
    let mut locations = source.iter().flat_map(|source| &source.location);
    let location = locations.find(|location| location.path == path);
    let text = location.map_or("", |location| location.leading_comments());
    Vec::from_iter(text.split_whitespace()).join(" ")
}
