//! Lists the tools of a server for `haltgate setup`, which has no MCP client.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use haltgate_model_api::Json;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;

use super::lines::Line;
use super::server::ServerCommand;
use crate::json_rpc::{self, Id, METHOD_NOT_FOUND};
use crate::message::{CAPABILITIES_KEY, CLIENT_INFO_KEY, LIST_TOOLS, ServerMessage, VERSION_KEY};
use crate::pins::{Definition, PinError, PinFile};
use crate::reply::INITIALIZED;
use crate::tool_list::{self, ListError, PAGES_MAX};
use crate::transport::ExchangeError;

/// A launcher such as `npx` may have to download the server first.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why a server's tools were not pinned. The text consists of whole sentences.
#[derive(Debug, thiserror::Error)]
pub enum PinToolsError {
    /// The server's command could not be executed.
    #[error("The MCP server cannot be started: {0}.")]
    Start(#[from] io::Error),
    /// The server sent no valid list.
    #[error(transparent)]
    List(#[from] ListError),
    /// The pins cannot be stored.
    #[error("Haltgate {0}.")]
    Pins(#[from] PinError),
}

impl ServerCommand {
    /// Lists the server's tools, and compares them with their pins. Returns the names of the tools
    /// that need a review.
    ///
    /// # Errors
    /// Fails without pinning anything if the server does not list all of its tools in time.
    pub async fn pin_tools(&self, pins: &PinFile) -> Result<Vec<String>, PinToolsError> {
        Ok(pins.compare(&self.list_tools().await?, true)?)
    }

    async fn list_tools(&self) -> Result<Vec<Definition>, PinToolsError> {
        let (mut server, to_server, from_server) = self.start(Stdio::null())?;
        let client = Client {
            to_server,
            from_server,
        };
        let listed = tokio::time::timeout(TIMEOUT, client.list_tools()).await;
        server.stop().await;
        Ok(listed.unwrap_or(Err(ListError::Timeout))?)
    }
}

struct Client {
    to_server: mpsc::Sender<String>,
    from_server: mpsc::Receiver<Line>,
}

impl Client {
    async fn list_tools(mut self) -> Result<Vec<Definition>, ListError> {
        let (mut params, mut definitions) = (self.initialize().await?, Vec::new());
        for _ in 0..PAGES_MAX {
            let page = self.request(LIST_TOOLS, params.clone().into()).await?;
            definitions.extend(tool_list::definitions(&page)?);
            let Some(cursor) = tool_list::next_cursor(&page)? else {
                return Ok(definitions);
            };
            params.insert("cursor".to_owned(), cursor.into());
        }
        Err(ListError::TooManyPages)
    }

    /// Tries the handshake, and returns the parameters that each later request needs.
    async fn initialize(&mut self) -> Result<Map<String, Value>, ListError> {
        // Some servers hide tools from a client that lacks these capabilities.
        let capabilities = json!({ "roots": {}, "sampling": {}, "elicitation": { "form": {}, "url": {} } });
        let client = json!({ "name": "haltgate", "version": env!("CARGO_PKG_VERSION") });
        let params =
            json!({ "protocolVersion": "2025-11-25", "capabilities": capabilities, "clientInfo": client });
        if self.request("initialize", params).await?.has("error") {
            let meta =
                json!({ VERSION_KEY: "2026-07-28", CAPABILITIES_KEY: capabilities, CLIENT_INFO_KEY: client });
            return Ok(Map::from_iter([("_meta".to_owned(), meta)]));
        }
        let _ = self.to_server.send(INITIALIZED.to_owned()).await;
        Ok(Map::new())
    }

    /// Returns the response to a request, and declines the server's own requests in the meantime.
    async fn request(&mut self, method: &str, params: Value) -> Result<Json<'static>, ListError> {
        let id = Id::random();
        let request = format!(r#"{{"jsonrpc":"2.0","id":{id},"method":"{method}","params":{params}}}"#);
        let _ = self.to_server.send(request).await;
        while let Some(line) = self.from_server.recv().await {
            match line.map_or_else(ServerMessage::invalid, |line| ServerMessage::parse(&line)) {
                ServerMessage::Response(answered, text) if answered == id => {
                    return Ok(Json::parse(text.as_bytes())?.to_static());
                }
                ServerMessage::Other(text) => {
                    let asked = Id::from_json(&Json::parse_levels(text.as_bytes(), 1)?["id"]);
                    if asked.is_some() {
                        let error = json_rpc::error(
                            asked.as_ref(),
                            METHOD_NOT_FOUND,
                            "Haltgate only lists the tools.",
                        );
                        let _ = self.to_server.send(error).await;
                    }
                }
                ServerMessage::Response(..) | ServerMessage::Invalid(_) => {}
            }
        }
        Err(ExchangeError::ServerExited.into())
    }
}
