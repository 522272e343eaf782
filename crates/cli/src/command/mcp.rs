//! The `mcp` command, which runs the proxy for a Model Context Protocol server.

mod changed_tools;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use haltgate_client::Registration;
use haltgate_coding_agents::hook::has_watcher;
use haltgate_coding_agents::session_id_from_environment;
use haltgate_coding_agents::setup::pin_file;
use haltgate_connection::agent_connection::{AgentConnection, Announcement, ConnectionOptions};
use haltgate_connection::files::ProcessFile;
use haltgate_decision::Digest;
use haltgate_logging::LogFormat;
use haltgate_mcp::http::{HttpError, HttpProxy};
use haltgate_mcp::stdio::{ServerCommand, StdioError};
use haltgate_mcp::{Config, ConnectError, Connection, Proxy};
use haltgate_terminal::{CliError, ExitStatus, input_file, output};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::OnceCell;

use crate::args::{Mcp, McpCommand, Output};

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
    // The working directory is the project only if the client has started the proxy.
    let project_dir = std::env::current_dir().ok().filter(|_| args.upstream.is_none());
    let words = args.command.iter().map(|word| word.as_encoded_bytes());
    let identity = Vec::from_iter(words.chain(args.upstream.as_deref().map(str::as_bytes))).join(&0_u8);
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
    let Some((address, url)) = args.listen.zip(args.upstream) else {
        let command = ServerCommand {
            words: args.command,
            variables: std::env::vars_os().collect(),
            dir: ".".into(),
        };
        let result = Box::pin(haltgate_mcp::stdio::serve(proxy, &command, shutdown)).await;
        return result.map_err(|error| match error {
            StdioError::Start(_) => {
                CliError::usage(error).with_hint("check the command after `--`, and PATH")
            }
            StdioError::Exited(_) => CliError::failure(error),
        });
    };
    let bound = HttpProxy::bind(proxy, address, &url, token.as_deref()).await;
    let listener = bound.map_err(|error| match error {
        HttpError::InvalidUrl | HttpError::InvalidToken | HttpError::Client(_) => CliError::usage(error),
        HttpError::Listen(..) => CliError::failure(error).with_hint("choose another address with `--listen`"),
    })?;
    output::announce_in_background(format!("listening on {}", listener.url()));
    listener.serve(shutdown).await;
    Ok(())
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
            .map_err(|error| ConnectError::Open(error.to_string().into()))?;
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
