//! Generates the OpenAPI 3.1 document from the handlers and their types, and adds the constraints
//! that the types cannot express.

#![expect(
    clippy::indexing_slicing,
    reason = "indexing a JSON object inserts missing keys, and the golden file test runs this code"
)]

use haltgate_protocol::agent::WATCHED_SESSIONS_MAX;
use haltgate_protocol::validate::{PAIR_KEY_BYTES_MAX, PAIR_VALUE_BYTES_MAX, PAIRS_MAX};
use serde_json::{Map, Value, json};
use utoipa::OpenApi as _;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::routes::{approvals, budgets, calls, events, outcomes, sessions, tickets};
use crate::rpc_client::RpcClient;

#[derive(utoipa::OpenApi)]
#[openapi(info(
    title = "Haltgate",
    description = "Decides whether an AI agent may run a tool call. Run the tool only if the response has status 200 and the verdict ALLOW, and is not replayed.",
    license(name = "Apache-2.0", identifier = "Apache-2.0")
))]
struct ApiDoc;

/// The pattern of an agent, approval or guard ID.
const NAME: &str = "[A-Za-z0-9_-][A-Za-z0-9._-]{0,63}";
/// The pattern of an idempotency key.
const REQUEST_ID: &str = "[!-~]{1,64}";
/// The pattern of a session ID.
const SESSION_ID: &str = "[A-Za-z0-9_-][A-Za-z0-9._:-]{0,63}";
/// The patterns of string fields and parameters, by name. The server also accepts non-ASCII tool
/// names (docs/internals/specification.md, section 18).
const PATTERNS: [(&str, &str); 16] = [
    ("Idempotency-Key", REQUEST_ID),
    ("agent", NAME),
    ("approval", NAME),
    ("attempt", REQUEST_ID),
    ("call", REQUEST_ID),
    ("framework", "[ -~]{1,256}"),
    ("guard", NAME),
    ("model", "[ -~]{1,256}"),
    ("result_hash", "[0-9a-f]{64}"),
    ("session", SESSION_ID),
    ("session_key", "[!-~]{1,128}"),
    ("stream", "[0-9a-f]{1,16}-[0-9a-f]{1,32}"),
    (
        "ticket",
        "([A-Za-z0-9+/]{4})+([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?",
    ),
    ("tool", "[!-~]([ -~]{0,126}[!-~])?"),
    ("team", ATTRIBUTE_VALUE),
    ("user", ATTRIBUTE_VALUE),
];
const ATTRIBUTE_VALUE: &str = "[!-)+.0-<>-~-]{1,128}";

/// The request schema of one path, derived from a body type that two paths share.
///
/// For example, a call is sent either to `/v1/calls` with a `session_key` in its body, or to a path
/// that contains the session ID. `body` names the shared schema, and `schema_name` the derived one.
struct BodyVariant {
    path: &'static str,
    body: &'static str,
    schema_name: &'static str,
    /// Fields that are removed because the URL path provides them.
    removed_fields: &'static [&'static str],
    /// Fields that are required only for this path.
    required: &'static [&'static str],
}

const SESSION_FIELDS: &[&str] = &[
    "session_key",
    "shared_session",
    "agent",
    "team",
    "user",
    "guard",
    "framework",
    "metadata",
];
const BODY_VARIANTS: [BodyVariant; 4] = [
    BodyVariant {
        path: "/v1/calls",
        body: "Call",
        schema_name: "CallOfRun",
        removed_fields: &[],
        required: &["session_key"],
    },
    BodyVariant {
        path: "/v1/sessions/{session}/calls",
        body: "Call",
        schema_name: "Call",
        removed_fields: SESSION_FIELDS,
        required: &[],
    },
    BodyVariant {
        path: "/v1/calls/outcome",
        body: "Outcome",
        schema_name: "OutcomeOfRun",
        removed_fields: &[],
        required: &["session_key", "call"],
    },
    BodyVariant {
        path: "/v1/sessions/{session}/calls/{call}/outcome",
        body: "Outcome",
        schema_name: "Outcome",
        removed_fields: &["session_key", "agent", "team", "user", "call"],
        required: &[],
    },
];

/// Returns the OpenAPI document that is served at `/v1/openapi.json`.
pub fn openapi_document() -> Value {
    let mut document = serde_json::to_value(documented_routes().into_openapi()).unwrap_or_default();
    document["security"] = json!([{ "key": [] }]);
    document["components"]["securitySchemes"] = json!({ "key": { "type": "http", "scheme": "bearer" } });
    let schemas = &mut document["components"]["schemas"];
    // Derive a schema for each path that shares a body type, and add the constraints.
    for variant in &BODY_VARIANTS {
        schemas[variant.schema_name] = variant.derive_schema(schemas[variant.body].clone());
    }
    for body in ["Call", "CallOfRun", "Outcome", "OutcomeOfRun", "Run", "Ticket"] {
        add_constraints(&mut schemas[body]);
    }
    schemas["Heartbeat"]["properties"]["renew_holds"]["items"]["pattern"] = json!(format!("^{REQUEST_ID}$"));
    for (body, field) in [
        ("Watch", "sessions"),
        ("WatchUpdate", "add"),
        ("WatchUpdate", "remove"),
    ] {
        let sessions = &mut schemas[body]["properties"][field];
        sessions["items"]["pattern"] = json!(format!("^{SESSION_ID}$"));
        sessions["maxItems"] = json!(WATCHED_SESSIONS_MAX);
    }
    let sequence = &mut schemas["WatchUpdate"]["properties"]["sequence"];
    sequence["minimum"] = json!(1);
    sequence["pattern"] = json!("^0*[1-9][0-9]*$");
    // A call is either a tool call or a model call.
    for body in ["Call", "CallOfRun"] {
        let (text, absent) = (json!({ "type": "string", "minLength": 1 }), json!(false));
        schemas[body]["oneOf"] = json!([
            { "required": ["tool", "params"], "properties": { "tool": text, "model_call": absent } },
            {
                "required": ["model", "model_call"],
                "properties": {
                    "model": text, "model_call": { "type": "object" }, "tool": absent, "params": absent,
                    "secret_params": absent, "estimate": absent, "estimated_tokens": absent,
                },
            },
        ]);
    }
    let paths = &mut document["paths"];
    // Make each of those paths refer to its own schema.
    for variant in &BODY_VARIANTS {
        let body = &mut paths[variant.path]["post"]["requestBody"]["content"]["application/json"];
        body["schema"] = json!({ "$ref": format!("#/components/schemas/{}", variant.schema_name) });
    }
    // An empty body is equivalent to an empty object.
    for path in [
        "/v1/sessions",
        "/v1/sessions/{session}/delegations",
        "/v1/sessions/{session}/heartbeat",
    ] {
        paths[path]["post"]["requestBody"]["required"] = json!(false);
    }
    // Describe every response, and add patterns to the path and header parameters.
    let operations = members(paths).flat_map(|(_, path)| members(path));
    for (_, operation) in operations {
        for (status, response) in members(&mut operation["responses"]) {
            response["description"] = json!(if status == "200" {
                "Success"
            } else {
                "An error, as RFC 9457 problem details"
            });
        }
        let parameters = operation.get_mut("parameters").and_then(Value::as_array_mut);
        for parameter in parameters.into_iter().flatten() {
            if let Some(pattern) = pattern(parameter["name"].as_str().unwrap_or_default()) {
                parameter["schema"]["pattern"] = json!(format!("^{pattern}$"));
            }
        }
    }
    // A session's tags have stricter limits than those of a call.
    let tags = &mut document["components"]["schemas"]["Run"]["properties"]["tags"];
    tags["propertyNames"]["pattern"] = json!("^[A-Za-z0-9_-][A-Za-z0-9._-]{0,31}$");
    tags["additionalProperties"] = json!({ "type": "string", "pattern": format!("^{ATTRIBUTE_VALUE}$") });
    tags["maxProperties"] = json!(haltgate_protocol::attribution::TAGS_MAX);
    crate::admin::openapi::add_to(&mut document);
    document
}

impl BodyVariant {
    fn derive_schema(&self, mut body: Value) -> Value {
        if let Some(properties) = body["properties"].as_object_mut() {
            properties.retain(|name, _| !self.removed_fields.contains(&name.as_str()));
        }
        // A body whose own fields are all optional has no list yet.
        let mut required = body["required"].as_array().cloned().unwrap_or_default();
        required.extend(self.required.iter().map(|name| json!(name)));
        body["required"] = json!(required);
        body
    }
}

/// Adds string patterns and map size limits to a request schema.
fn add_constraints(body: &mut Value) {
    let required = body["required"].clone();
    let is_required = |name| {
        required
            .as_array()
            .is_some_and(|required| required.contains(&json!(name)))
    };
    for (name, member) in members(&mut body["properties"]) {
        match pattern(name) {
            Some(pattern) if is_required(name) => member["pattern"] = json!(format!("^{pattern}$")),
            // An optional field may also be an empty string.
            Some(pattern) => member["pattern"] = json!(format!("^({pattern})?$")),
            // A schema with `propertyNames` is a map, such as `tags` or `metadata`.
            None if member.get("propertyNames").is_some() => {
                member["propertyNames"]["pattern"] = json!(format!("^[ -~]{{1,{PAIR_KEY_BYTES_MAX}}}$"));
                let value = json!({ "type": "string", "maxLength": PAIR_VALUE_BYTES_MAX, "description": "The maximum length is measured in bytes." });
                member["additionalProperties"] = value;
                member["maxProperties"] = json!(PAIRS_MAX);
            }
            None => {}
        }
    }
}

fn pattern(name: &str) -> Option<&'static str> {
    let found = PATTERNS.iter().find(|(field, _)| *field == name);
    found.map(|(_, pattern)| *pattern)
}

fn members(object: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    object.as_object_mut().into_iter().flat_map(Map::iter_mut)
}

/// Returns the agent routes together with their OpenAPI descriptions.
pub fn documented_routes() -> OpenApiRouter<RpcClient> {
    OpenApiRouter::with_openapi(ApiDoc::openapi())
        .routes(routes!(calls::decide_call))
        .routes(routes!(calls::decide_session_call))
        .routes(routes!(outcomes::report_outcome))
        .routes(routes!(outcomes::report_session_outcome))
        .routes(routes!(sessions::open_session))
        .routes(routes!(sessions::get_session))
        .routes(routes!(sessions::heartbeat))
        .routes(routes!(sessions::end_session))
        .routes(routes!(sessions::delegate))
        .routes(routes!(events::watch_session))
        .routes(routes!(events::watch_sessions))
        .routes(routes!(events::update_watch))
        .routes(routes!(events::poll_events))
        .routes(routes!(approvals::get_approval))
        .routes(routes!(budgets::list_balances))
        .routes(routes!(tickets::redeem_ticket))
        .routes(routes!(tickets::verify_ticket))
}
