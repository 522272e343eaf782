//! The `mcp` command, which runs the proxy for a Model Context Protocol server.

mod changed_tools;

use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use haltgate_client::Registration;
use haltgate_coding_agents::hook::has_watcher;
use haltgate_coding_agents::session_id_from_environment;
use haltgate_coding_agents::setup::{REMOTE_SERVER_VARIABLE, endpoint_from_environment, pin_file};
use haltgate_decision::Digest;
use haltgate_local_node::agent_connection::{AgentConnection, Announcement, ConnectionOptions};
use haltgate_local_node::files::ProcessFile;
use haltgate_logging::LogFormat;
use haltgate_mcp::http::{HttpError, HttpProxy};
use haltgate_mcp::stdio::{Endpoint, StdioError};
use haltgate_mcp::{Config, ConnectError, Connection, Proxy};
use haltgate_terminal::{ExitStatus, input_file, output};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::OnceCell;

use crate::args::{Mcp, McpCommand, Output};
use crate::error::CliError;

/// How long to wait for the first connection before starting the server. A configuration error
/// within this time ends the command.
const FIRST_CONNECTION_WAIT: Duration = Duration::from_secs(2);

pub async fn run(args: Mcp, output: Output) -> Result<(), CliError> {
    match args.subcommand {
        Some(McpCommand::Review { name }) => changed_tools::review(&name, output),
        Some(McpCommand::Accept {
            name, tool, digest, ..
        }) => changed_tools::accept(&name, tool.as_deref(), digest.as_deref(), output).await,
        // On the worker thread, a message does not have to cross threads to reach its task.
        None => tokio::spawn(serve(args)).await.map_err(CliError::failure)?,
    }
}

async fn serve(args: Mcp) -> Result<(), CliError> {
    haltgate_logging::capture_diagnostics(LogFormat::Text);
    let name = args.name.unwrap_or_default();
    let token = args
        .upstream_token_file
        .as_deref()
        .map(input_file::read_text)
        .transpose()?;
    let endpoint = args
        .listen
        .is_none()
        .then(|| stdio_endpoint(&args.command))
        .transpose()?;
    let remote = match &endpoint {
        Some(Endpoint::Remote(server)) => Some(server.identity()),
        _ => args.upstream.clone().map(String::into_bytes),
    };
    // The working directory is the project only if the client has started the proxy.
    let project_dir = std::env::current_dir().ok().filter(|_| args.upstream.is_none());
    let words = args.command.iter().map(|word| word.as_encoded_bytes());
    let identity = Vec::from_iter(words.chain(remote.as_deref())).join(&0_u8);
    let config = Config {
        server_digest: Digest::sha256(&identity),
        pins: pin_file(&name)?,
        name: name.clone(),
        wait: args.wait,
        project_dir: project_dir
            .and_then(|dir| dir.to_str().map(str::to_owned))
            .unwrap_or_default(),
        warn: output::warning,
    };
    let connector = Arc::new(Connector {
        options: args.connection.into(),
        name,
        is_stdio: args.listen.is_none(),
        opened: OnceCell::new(),
    });
    let first = tokio::spawn(Arc::clone(&connector).open_early());
    if let Ok(Ok(result)) = tokio::time::timeout(FIRST_CONNECTION_WAIT, first).await {
        result?;
    }
    let proxy = Proxy::new(config, Box::new(move || Arc::clone(&connector).connect().boxed()))
        .map_err(CliError::failure)?;

    let listen = |kind| signal(kind).map_err(CliError::failure);
    let (mut interrupt, mut term) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let shutdown = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = term.recv() => {}
        }
    };
    if let Some(endpoint) = &endpoint {
        let result = Box::pin(haltgate_mcp::stdio::serve(proxy, endpoint, shutdown)).await;
        return result.map_err(|error| match error {
            StdioError::Start(_) => {
                CliError::usage(error).with_hint("check the command after `--`, and PATH")
            }
            StdioError::Exited(_) => CliError::failure(error),
        });
    }
    let listener = args.listen.zip(args.upstream);
    let (address, url) = listener.ok_or_else(|| CliError::usage("--listen requires --upstream"))?;
    let bound = HttpProxy::bind(proxy, address, &url, token.as_deref()).await;
    let listener = bound.map_err(|error| match error {
        HttpError::InvalidUrl | HttpError::InvalidToken | HttpError::InvalidHeader | HttpError::Client(_) => {
            CliError::usage(error)
        }
        HttpError::Listen(..) => CliError::failure(error).with_hint("choose another address with `--listen`"),
    })?;
    output::announce_in_background(format!("listening on {}", listener.url()));
    listener.serve(shutdown).await;
    Ok(())
}

fn stdio_endpoint(command: &[OsString]) -> Result<Endpoint, CliError> {
    if !command.is_empty() {
        return Ok(Endpoint::Command {
            words: command.to_vec(),
            variables: std::env::vars_os().collect(),
            dir: ".".into(),
        });
    }
    let endpoint = endpoint_from_environment().ok_or_else(|| {
        CliError::usage("no MCP server was given").with_hint(format!(
            "add the server's command after `--`, or set {REMOTE_SERVER_VARIABLE} to a JSON object"
        ))
    })?;
    endpoint.map_err(CliError::usage)
}

/// Connects to the cluster, and tries again for each call until it has succeeded.
struct Connector {
    options: ConnectionOptions,
    /// The name of the server.
    name: String,
    is_stdio: bool,
    opened: OnceCell<Opened>,
}

struct Opened {
    connection: AgentConnection,
    session_key: String,
    /// Without this file, the client's hooks evaluate each call as well.
    _registration: Option<ProcessFile>,
}

impl Connector {
    /// Starts the local node before the first call. Only a configuration error is fatal, because
    /// clients hide the output of a server that does not start, but show the result of a call.
    async fn open_early(self: Arc<Self>) -> Result<(), CliError> {
        match self.open().await {
            Err(error) if error.status() == ExitStatus::Usage => return Err(error),
            Err(error) => output::warning(&format!("calls are denied until Haltgate is available: {error}")),
            Ok(_) => {}
        }
        Ok(())
    }

    async fn connect(self: Arc<Self>) -> Result<Connection, ConnectError> {
        let Opened {
            connection,
            session_key,
            ..
        } = self
            .open()
            .await
            .map_err(|error| ConnectError::Open(error.into()))?;
        let registration = Registration {
            session_key: Some(session_key.clone()),
            ..Registration::default()
        };
        let session = connection.client.guarded(&registration).await;
        Ok(Connection {
            session: session.map_err(|error| ConnectError::Registration {
                code: error.code.as_str().to_owned(),
                message: error.message,
            })?,
            console_url: connection.console_url(),
            is_local: connection.is_local(),
            has_local_watcher: has_watcher,
        })
    }

    async fn open(&self) -> Result<&Opened, CliError> {
        let open = || async {
            let mut connection = AgentConnection::open(&self.options).await?;
            connection.ensure_guard().await?;
            connection.keep_node_running();
            connection.announce(&Announcement::McpProxy {
                server: self.name.clone(),
                process: std::process::id(),
            });
            // Only with stdio is the parent process the client.
            let registration = self.is_stdio.then(|| connection.register_mcp_proxy(&self.name));
            Ok(Opened {
                session_key: connection.session_key(session_id_from_environment().as_deref()),
                _registration: registration.and_then(Result::ok),
                connection,
            })
        };
        Box::pin(self.opened.get_or_try_init(open)).await
    }
}
