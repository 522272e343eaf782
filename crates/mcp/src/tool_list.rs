//! Compares the server's tools with their pins, and hides those that have changed.
//!
//! A client can call a tool without listing it, for example because it has cached the list. The
//! proxy then lists the tools itself, so that every call is checked against a recent definition.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use haltgate_proxy::api::Json;
use parking_lot::Mutex;
use serde_json::Value;

use crate::message::{ClientMessage, Id, LIST_TOOLS};
use crate::pins::{self, Definition};
use crate::reply::{self, INTERNAL_ERROR, Outgoing};
use crate::state::{Proxy, Transport};

/// The age after which a definition is listed again, because not all servers announce changes.
const DEFINITION_AGE_MAX: Duration = Duration::from_secs(60);
const LIST_TIMEOUT: Duration = Duration::from_secs(20);
const PAGES_MAX: usize = 256;

/// The definitions that were equal to their pins when they were last listed, each with the time of
/// that listing. The size limit of the pin file also bounds this table.
#[derive(Default)]
pub struct CurrentTools(Mutex<HashMap<String, (Instant, Arc<Value>)>>);

/// One page of the server's tools.
struct Page<'a> {
    response: Json<'a>,
    /// The names of the tools that differ from their pins.
    changed: Vec<String>,
}

impl Proxy {
    /// Pins the new tools in a `tools/list` response, and returns it without the changed ones.
    pub(crate) fn filter_tool_list(&self, id: &Id, response: String) -> String {
        let mut page = match self.check_page(&response) {
            Ok(page) => page,
            Err(problem) => return reply::error(Some(id), INTERNAL_ERROR, &problem),
        };
        if page.changed.is_empty() {
            return response;
        }
        if let Some(result) = page.response.get_mut("result") {
            if let Some(Json::Array(tools)) = result.get_mut("tools") {
                tools.retain(|tool| !page.changed.iter().any(|name| *name == tool["name"].text()));
            }
            // No cache may share this list, or keep it after the operator has accepted the change.
            if result.has("resultType") || result.has("cacheScope") {
                result.set("cacheScope", "private");
                result.set("ttlMs", 0_u64);
            }
        }
        page.response.to_string()
    }

    /// Forgets the definitions if a message from the server announces that they have changed.
    pub(crate) fn observe_notification(&self, text: &str) {
        let json = Json::parse_levels(text.as_bytes(), 1).unwrap_or_default();
        if json["method"].text() == "notifications/tools/list_changed" {
            self.tools.0.lock().clear();
        }
    }

    /// Returns the definition of a tool, or `null` if the server has never listed it.
    ///
    /// # Errors
    /// Fails with an explanation if the tool has a pin and is not known to be equal to it.
    pub(crate) async fn current_definition(
        &self,
        name: &str,
        cause: &ClientMessage,
        transport: &impl Transport,
    ) -> Result<Arc<Value>, String> {
        if let Some(definition) = self.recent_definition(name) {
            return Ok(definition);
        }
        let listed = tokio::time::timeout(LIST_TIMEOUT, self.list_until(name, cause, transport)).await;
        let listed =
            listed.unwrap_or_else(|_| Err("The MCP server did not list its tools in time.".to_owned()));
        if let Ok(Some(definition)) = listed {
            return Ok(definition);
        }
        let pins = self.config.pins.read().map_err(|error| pin_problem(&error))?;
        // A server may ignore the case of a name, so another spelling must not avoid a pin.
        let similar = || pins.iter().find(|(pinned, _)| pinned.eq_ignore_ascii_case(name));
        match (pins.get_key_value(name).or_else(similar), listed) {
            (None, _) => Ok(Arc::default()),
            (Some((_, pin)), _) if pin.changed.is_some() => Err(format!(
                "Its definition has changed since it was first used. Ask the user to review the change with \
                 `haltgate mcp review {}`.",
                self.config.name
            )),
            (Some(_), Ok(_)) => Err("The MCP server does not list it any more.".to_owned()),
            (Some(_), Err(problem)) => Err(format!("Its definition could not be checked. {problem}")),
        }
    }

    fn recent_definition(&self, name: &str) -> Option<Arc<Value>> {
        let tools = self.tools.0.lock();
        let (listed, definition) = tools.get(name)?;
        (listed.elapsed() < DEFINITION_AGE_MAX).then(|| Arc::clone(definition))
    }

    /// Lists the server's tools until it finds `name` with its pinned definition.
    async fn list_until(
        &self,
        name: &str,
        cause: &ClientMessage,
        transport: &impl Transport,
    ) -> Result<Option<Arc<Value>>, String> {
        let mut params = Json::object();
        for _ in 0..PAGES_MAX {
            let response = transport
                .exchange(Outgoing::own(LIST_TOOLS, params, cause))
                .await?;
            let page = self.check_page(&response)?.response;
            if page.has("error") {
                return Err(format!(
                    "The MCP server did not list its tools: {}",
                    page["error"]["message"]
                ));
            }
            let (definition, cursor) = (self.recent_definition(name), &page["result"]["nextCursor"]);
            if definition.is_some() || cursor.text().is_empty() {
                return Ok(definition);
            }
            params = Json::object().with("cursor", cursor.to_static());
        }
        Err(format!(
            "The MCP server's list of tools has more than {PAGES_MAX} pages."
        ))
    }

    fn check_page<'a>(&self, response: &'a str) -> Result<Page<'a>, String> {
        let invalid = |problem: &str| format!("The MCP server's list of tools {problem}.");
        let response = Json::parse(response.as_bytes()).map_err(|error| invalid(&error.to_string()))?;
        let tools = response["result"]["tools"]
            .as_list()
            .ok_or_else(|| invalid("is not an array"))?;
        let definitions: Option<Vec<Definition>> = tools.iter().map(pins::definition).collect();
        let definitions = definitions.ok_or_else(|| invalid("has a tool without a name"))?;
        let changed = self.config.pins.compare(&definitions).map_err(|error| {
            self.warn(&error.to_string());
            pin_problem(&error)
        })?;
        let mut current = self.tools.0.lock();
        for (name, definition) in definitions {
            current.insert(name, (Instant::now(), Arc::new(definition)));
        }
        for name in &changed {
            current.remove(name);
            self.warn(&format!(
                "the tool `{name}` has changed and is disabled; run `haltgate mcp review {}`",
                self.config.name
            ));
        }
        Ok(Page { response, changed })
    }
}

fn pin_problem(error: &pins::PinError) -> String {
    format!("Haltgate cannot compare the tools with their pins: {error}.")
}
