//! The interface that the stdio and HTTP transports implement.

use haltgate_model_api::Json;
use hyper::StatusCode;

use crate::message::ClientMessage;
use crate::reply::Outgoing;

/// The connections to the client and the server, as one request sees them.
pub trait Transport: Clone + Send + Sync + 'static {
    /// Sends a request to the server, and returns its response. Dropping the future cancels it.
    fn exchange(&self, request: Outgoing) -> impl Future<Output = Result<String, ExchangeError>> + Send;

    /// Sends a notification to the client.
    fn notify(&self, text: String) -> impl Future<Output = ()> + Send;

    /// Returns whether the client declared in its handshake that it can open a URL for its user.
    fn handshake_allows_links(&self) -> bool;

    /// Returns whether the server rejected the client's request before running it, as it does for
    /// an unsupported revision or an expired session. That is not a failure of the tool.
    fn was_rejected(&self) -> bool {
        false
    }

    /// Returns an explanation if a request's headers contradict its arguments. `schema` is
    /// the tool's input schema, which says which arguments are repeated in headers.
    fn check_arguments(&self, _request: &ClientMessage, _schema: &serde_json::Value) -> Option<String> {
        None
    }

    /// Updates the headers that repeat arguments, after an approver has edited the arguments.
    fn replace_arguments(&self, _arguments: &Json<'_>, _schema: &serde_json::Value) {}

    /// Returns the subagent name for the client that made the request, or an empty string if the
    /// transport has only one client.
    fn subagent(&self) -> String {
        String::new()
    }
}

/// The reason why a request has no response. The text consists of whole sentences for the model.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    #[error("The request was canceled.")]
    Canceled,
    #[error("The MCP server exited before it answered. Its standard error may say why.")]
    ServerExited,
    #[error(
        "The MCP server printed something that is not a JSON-RPC message of at most 64 MiB \
         instead of a response. The request may have had its effects. A server must write its log to standard error."
    )]
    InvalidOutput,
    #[error("Haltgate cannot reach the MCP server: {cause}.")]
    Unreachable { cause: String },
    #[error(
        "The MCP server rejected the credentials (HTTP 401). Check the token in the server's settings \
         or in --upstream-token-file. A server that needs OAuth must be used without `haltgate mcp`."
    )]
    Unauthorized,
    #[error("The MCP server redirects (HTTP {0}). Configure its final URL.")]
    Redirect(StatusCode),
    #[error("The MCP server answered with HTTP {status}: {excerpt}")]
    Status { status: StatusCode, excerpt: String },
    #[error(
        "The MCP server did not send a valid JSON-RPC response of at most 64 MiB. The request may have had its effects."
    )]
    InvalidResponse,
}
