//! Compares the server's tools with their pins, and hides those that are new or have changed.
//!
//! A client can call a tool without listing it, for example because it has cached the list. The
//! proxy then lists the tools itself, so that every call is checked against a recent definition.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use haltgate_model_api::{InvalidJson, Json};
use serde_json::Value;

use crate::json_rpc::{self, INTERNAL_ERROR, Id};
use crate::message::{ClientMessage, LIST_TOOLS};
use crate::pins::{self, Definition, PinError};
use crate::reply::Outgoing;
use crate::state::Proxy;
use crate::transport::{ExchangeError, Transport};

/// The age after which a definition is listed again, because not all servers announce changes.
const DEFINITION_AGE_MAX: Duration = Duration::from_secs(60);
const LIST_TIMEOUT: Duration = Duration::from_secs(20);
pub const PAGES_MAX: usize = 256;

/// The reason why a tool must not be called. The text follows a sentence that names the tool.
#[derive(Debug, thiserror::Error)]
pub enum DefinitionError {
    #[error(transparent)]
    Pins(#[from] UnusablePins),
    #[error(
        "It is new, or its definition has changed. Ask the user to review it with \
         `haltgate mcp review {server}`."
    )]
    Changed { server: String },
    #[error("The MCP server does not list it any more.")]
    NotListed,
    #[error("Its definition could not be checked. {0}")]
    Unchecked(ListError),
}

/// The reason why the server's tools cannot be listed and compared with their pins.
#[derive(Debug, thiserror::Error)]
pub enum ListError {
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error("The MCP server did not list its tools in time.")]
    Timeout,
    #[error("The MCP server did not list its tools: {message}")]
    Refused { message: String },
    #[error("The MCP server's list of tools has more than {PAGES_MAX} pages.")]
    TooManyPages,
    #[error("The MCP server's list of tools {0}.")]
    Json(#[from] InvalidJson),
    #[error("The MCP server's list of tools is not an array.")]
    NotAnArray,
    #[error("The MCP server's list of tools has a tool without a name.")]
    UnnamedTool,
    #[error(transparent)]
    Pins(#[from] UnusablePins),
}

#[derive(Debug, thiserror::Error)]
#[error("Haltgate cannot compare the tools with their pins: {0}.")]
pub struct UnusablePins(PinError);

/// One page of the server's tools.
struct Page<'a> {
    response: Json<'a>,
    /// The names of the tools that differ from their pins.
    changed: Vec<String>,
}

impl Proxy {
    /// Returns a `tools/list` response without the tools that await review.
    pub(crate) fn filter_tool_list(&self, id: &Id, response: String) -> String {
        let mut page = match self.check_page(&response) {
            Ok(page) => page,
            Err(problem) => return json_rpc::error(Some(id), INTERNAL_ERROR, &problem.to_string()),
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
            self.tools.lock().clear();
        }
    }

    /// Returns the definition of a tool, or `null` if the server has never listed it.
    ///
    /// # Errors
    /// Fails if the tool has a pin and is not known to be equal to it.
    pub(crate) async fn current_definition(
        &self,
        name: &str,
        cause: &ClientMessage,
        transport: &impl Transport,
    ) -> Result<Arc<Value>, DefinitionError> {
        let has_read_full_list = self.has_read_full_list.load(Ordering::Relaxed);
        if has_read_full_list && let Some(definition) = self.recent_definition(name) {
            return Ok(definition);
        }
        let listed = tokio::time::timeout(LIST_TIMEOUT, self.list_until(name, cause, transport)).await;
        let listed = listed.unwrap_or(Err(ListError::Timeout));
        if !has_read_full_list {
            // End the first list now, or a server could add tools by never sending the last page.
            self.config.pins.compare(&[], true).map_err(UnusablePins)?;
        }
        if let Ok(Some(definition)) = listed {
            return Ok(definition);
        }
        let pins = self.config.pins.read().map_err(UnusablePins)?;
        // A server may ignore the case of a name, so another spelling must not avoid a pin.
        let similar = || pins.iter().find(|(pinned, _)| pinned.eq_ignore_ascii_case(name));
        match (pins.get_key_value(name).or_else(similar), listed) {
            (None, _) => Ok(Arc::default()),
            (Some((_, pin)), _) if pin.changed.is_some() => Err(DefinitionError::Changed {
                server: self.config.name.clone(),
            }),
            (Some(_), Ok(_)) => Err(DefinitionError::NotListed),
            (Some(_), Err(error)) => Err(DefinitionError::Unchecked(error)),
        }
    }

    fn recent_definition(&self, name: &str) -> Option<Arc<Value>> {
        let tools = self.tools.lock();
        let (listed, definition) = tools.get(name)?;
        (listed.elapsed() < DEFINITION_AGE_MAX).then(|| Arc::clone(definition))
    }

    /// Lists the server's tools until it finds `name` with its pinned definition. The first list is
    /// read to its end, so that the later pages do not count as new.
    async fn list_until(
        &self,
        name: &str,
        cause: &ClientMessage,
        transport: &impl Transport,
    ) -> Result<Option<Arc<Value>>, ListError> {
        let mut params = Json::object();
        for _ in 0..PAGES_MAX {
            let response = transport
                .exchange(Outgoing::own(LIST_TOOLS, params, cause))
                .await?;
            let page = self.check_page(&response)?.response;
            let (definition, cursor) = (self.recent_definition(name), next_cursor(&page)?);
            let is_found = definition.is_some() && self.has_read_full_list.load(Ordering::Relaxed);
            let Some(cursor) = cursor.filter(|_| !is_found) else {
                return Ok(definition);
            };
            params = Json::object().with("cursor", cursor.as_str());
        }
        Err(ListError::TooManyPages)
    }

    fn check_page<'a>(&self, response: &'a str) -> Result<Page<'a>, ListError> {
        let response = Json::parse(response.as_bytes())?;
        let (definitions, is_last) = (
            definitions(&response)?,
            matches!(next_cursor(&response), Ok(None)),
        );
        let changed = self.config.pins.compare(&definitions, is_last).map_err(|error| {
            self.warn(&error.to_string());
            UnusablePins(error)
        })?;
        let mut current = self.tools.lock();
        for (name, definition) in definitions {
            current.insert(name, (Instant::now(), Arc::new(definition)));
        }
        self.has_read_full_list
            .fetch_or(is_last && !current.is_empty(), Ordering::Relaxed);
        for name in &changed {
            current.remove(name);
            self.warn(&format!(
                "the tool `{name}` is disabled because it is new or has changed; run `haltgate mcp review {}`",
                self.config.name
            ));
        }
        Ok(Page { response, changed })
    }
}

/// Returns the definitions in a `tools/list` response.
pub fn definitions(response: &Json<'_>) -> Result<Vec<Definition>, ListError> {
    let tools = response["result"]["tools"]
        .as_list()
        .ok_or(ListError::NotAnArray)?;
    let definitions: Option<Vec<Definition>> = tools.iter().map(pins::definition).collect();
    definitions.ok_or(ListError::UnnamedTool)
}

/// Returns the cursor of the page after a `tools/list` response. Fails if the response is an error.
pub fn next_cursor(response: &Json<'_>) -> Result<Option<String>, ListError> {
    if response.has("error") {
        return Err(ListError::Refused {
            message: response["error"]["message"].to_string(),
        });
    }
    Ok(response["result"]["nextCursor"]
        .as_string()
        .filter(|cursor| !cursor.is_empty()))
}
