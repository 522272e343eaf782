//! The contract for tools: OpenAPI 3.1 from the types of the paths, and what no type says.

use serde_json::{Map, Value, json};
use utoipa::OpenApi as _;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use wire::validate::{PAIR_KEY_BYTES_MAX, PAIR_VALUE_BYTES_MAX, PAIRS_MAX};

use crate::routes::{approvals, calls, events, sessions, tickets};
use crate::rpc_client::RpcClient;

#[derive(utoipa::OpenApi)]
#[openapi(info(
    title = "Haltgate",
    description = "May this tool call run? Run it only on status 200 and verdict ALLOW.",
    license(name = "Apache-2.0", identifier = "Apache-2.0")
))]
struct Contract;

const NAME: &str = "[A-Za-z0-9_-][A-Za-z0-9._-]{0,63}";
/// Texts of requests, by the name of whatever holds them. Of a tool's name other scripts
/// are taken, too (docs/internals/specification.md 18).
const TEXTS: [(&str, &str); 12] = [
    ("Idempotency-Key", "[!-~]{1,64}"),
    ("agent", NAME),
    ("approval", NAME),
    ("call", "[!-~]{1,64}"),
    ("framework", "[ -~]{1,256}"),
    ("guard", NAME),
    ("model", "[ -~]{1,256}"),
    ("result_hash", "[0-9a-f]{64}"),
    ("session", "[A-Za-z0-9_-][A-Za-z0-9._:-]{0,63}"),
    ("session_key", "[!-~]{1,128}"),
    (
        "ticket",
        "([A-Za-z0-9+/]{4})+([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?",
    ),
    ("tool", "[!-~]([ -~]{0,126}[!-~])?"),
];

/// What a path takes of a body that it shares with another one.
struct Taken {
    path: &'static str,
    body: &'static str,
    named: &'static str,
    /// Said by the path.
    without: &'static [&'static str],
    needed: &'static [&'static str],
}

const RUN: &[&str] = &[
    "session_key",
    "shared_session",
    "agent",
    "guard",
    "framework",
    "metadata",
];
const TAKEN: [Taken; 4] = [
    Taken {
        path: "/v1/calls",
        body: "Call",
        named: "CallOfRun",
        without: &[],
        needed: &["session_key"],
    },
    Taken {
        path: "/v1/sessions/{session}/calls",
        body: "Call",
        named: "Call",
        without: RUN,
        needed: &[],
    },
    Taken {
        path: "/v1/calls/outcome",
        body: "Outcome",
        named: "OutcomeOfRun",
        without: &[],
        needed: &["session_key", "call"],
    },
    Taken {
        path: "/v1/sessions/{session}/calls/{call}/outcome",
        body: "Outcome",
        named: "Outcome",
        without: &["session_key", "agent", "call"],
        needed: &[],
    },
];

/// As `/v1/openapi.json` has it.
#[expect(
    clippy::indexing_slicing,
    reason = "a member that lacks is made; the test that compares the committed file calls this"
)]
pub fn contract() -> Value {
    let mut contract = serde_json::to_value(described().into_openapi()).unwrap_or_default();
    contract["security"] = json!([{ "key": [] }]);
    contract["components"]["securitySchemes"] = json!({ "key": { "type": "http", "scheme": "bearer" } });
    let schemas = &mut contract["components"]["schemas"];
    for taken in &TAKEN {
        schemas[taken.named] = taken.of(schemas[taken.body].clone());
    }
    for body in ["Call", "CallOfRun", "Outcome", "OutcomeOfRun", "Run", "Ticket"] {
        bound(&mut schemas[body]);
    }
    let paths = &mut contract["paths"];
    for taken in &TAKEN {
        let body = &mut paths[taken.path]["post"]["requestBody"]["content"]["application/json"];
        body["schema"] = json!({ "$ref": format!("#/components/schemas/{}", taken.named) });
    }
    // Nothing is as good as an empty object.
    paths["/v1/sessions"]["post"]["requestBody"]["required"] = json!(false);
    let operations = members(paths).flat_map(|(_, path)| members(path));
    for (_, operation) in operations {
        for (status, response) in members(&mut operation["responses"]) {
            response["description"] = json!(if status == "200" {
                "The answer"
            } else {
                "A problem"
            });
        }
        let parameters = operation.get_mut("parameters").and_then(Value::as_array_mut);
        for parameter in parameters.into_iter().flatten() {
            if let Some(text) = text(parameter["name"].as_str().unwrap_or_default()) {
                parameter["schema"]["pattern"] = json!(format!("^{text}$"));
            }
        }
    }
    contract
}

impl Taken {
    #[expect(clippy::indexing_slicing, reason = "as above")]
    fn of(&self, mut body: Value) -> Value {
        if let Some(properties) = body["properties"].as_object_mut() {
            properties.retain(|name, _| !self.without.contains(&name.as_str()));
        }
        if let Some(required) = body["required"].as_array_mut() {
            required.extend(self.needed.iter().map(|name| json!(name)));
        }
        body
    }
}

/// Says what texts and pairs a body may have.
#[expect(clippy::indexing_slicing, reason = "as above")]
fn bound(body: &mut Value) {
    let required = body["required"].clone();
    let is_needed = |name| {
        required
            .as_array()
            .is_some_and(|needed| needed.contains(&json!(name)))
    };
    for (name, member) in members(&mut body["properties"]) {
        match text(name) {
            Some(text) if is_needed(name) => member["pattern"] = json!(format!("^{text}$")),
            Some(text) => member["pattern"] = json!(format!("^({text})?$")),
            None if member.get("propertyNames").is_some() => {
                member["propertyNames"]["pattern"] = json!(format!("^[ -~]{{1,{PAIR_KEY_BYTES_MAX}}}$"));
                let text = json!({ "type": "string", "maxLength": PAIR_VALUE_BYTES_MAX, "description": "Of so many bytes." });
                member["additionalProperties"] = text;
                member["maxProperties"] = json!(PAIRS_MAX);
            }
            None => {}
        }
    }
}

fn text(name: &str) -> Option<&'static str> {
    let found = TEXTS.iter().find(|(known, _)| *known == name);
    found.map(|(_, text)| *text)
}

fn members(object: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    object.as_object_mut().into_iter().flat_map(Map::iter_mut)
}

/// The paths with what is said of them.
pub fn described() -> OpenApiRouter<RpcClient> {
    OpenApiRouter::with_openapi(Contract::openapi())
        .routes(routes!(calls::ask))
        .routes(routes!(calls::ask_in_session))
        .routes(routes!(calls::report))
        .routes(routes!(calls::report_in_session))
        .routes(routes!(sessions::open))
        .routes(routes!(sessions::look))
        .routes(routes!(sessions::heartbeat))
        .routes(routes!(sessions::end))
        .routes(routes!(events::follow))
        .routes(routes!(approvals::wait))
        .routes(routes!(tickets::redeem))
        .routes(routes!(tickets::verify))
}
