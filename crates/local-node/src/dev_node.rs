//! `haltgate dev`: runs a cluster from a self-contained directory, with a funded organization and
//! an API key so that an agent can connect immediately. The first node runs in this process, and
//! any others are child processes.

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use haltgate_client::remote::{AGENT_RPC_TIMEOUT, APPROVER_CERT_VARIABLE, APPROVER_KEY_VARIABLE, Remote};
use haltgate_client::{Credentials, request_id};
use haltgate_connection::STARTUP_TIMEOUT;
use haltgate_connection::files::{self, ProcessFile, RuntimeDir, open_if_locked};
use haltgate_connection::local_cluster::{self, DEFAULT_BASE_PORT, DEV_SETTINGS};
use haltgate_connection::local_node::{executable, state_dir};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_server::{Config, RunError};
use haltgate_terminal::{CliError, FileError, file_error};
use serde::{Deserialize, Serialize};

use crate::Nodes;
use crate::config_error;
use crate::loopback_console::{ConsoleError, ConsoleUser, LoopbackConsole};

/// The organization that receives a budget.
pub const ORGANIZATION: &str = "acme";
/// The agent that receives an API key.
pub const AGENT: &str = "bot-1";
/// The organization's initial budget, which is $5.
const INITIAL_BUDGET_USD: &str = "5";
const API_KEY_LIFETIME_DAYS: u32 = 365;
/// The HTTPS port that the documentation and the clients' defaults assume.
const DEFAULT_HTTPS_PORT: u16 = 8443;
/// How long to wait for an initialized node to report that it is ready. A node under an emergency
/// stop never does.
const READINESS_TIMEOUT: Duration = Duration::from_secs(5);
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The file that sets the environment variables for an agent.
pub const AGENT_ENV_FILE: &str = "agent-env";
const API_KEY_VARIABLE: &str = "HALTGATE_API_KEY";
/// The directory with a file for each running development node, within the state directory.
const REGISTRY_DIR: &str = "dev-nodes";

/// The settings of a development node.
#[derive(Debug)]
pub struct Options {
    /// The directory for the node's data and certificates. It is created if necessary.
    pub dir: PathBuf,
    /// The number of nodes. The default is 1, or the number that the directory already has.
    pub nodes: Option<u16>,
    /// The first of four ports. 0 selects free ports, and `None` selects the default ones.
    pub base_port: Option<u16>,
    /// A Unix socket on which to serve local agents too.
    pub socket: Option<PathBuf>,
    /// Whether to keep the data in memory.
    pub memory: bool,
}

/// Runs the node until it stops. When it is ready, this calls `on_ready` with the node and the
/// agent's API key, and keeps the result for as long as the node runs.
pub async fn run<T>(
    options: Options,
    on_ready: impl AsyncFnOnce(&DevNode, &str) -> Result<T, CliError>,
) -> Result<(), CliError> {
    let (config, dev_node, _memory) = prepare(options)?;
    let _others = start_other_nodes(&dev_node.dir)?;
    // The node runs only while its future is polled, so poll it during the setup too.
    let node = haltgate_server::run(config, || {});
    tokio::pin!(node);
    let set_up = async {
        let key = dev_node.set_up().await?;
        on_ready(&dev_node, &key).await
    };
    let _kept = tokio::select! {
        result = &mut node => return result.map_err(node_error),
        result = Box::pin(set_up) => result?,
    };
    node.await.map_err(node_error)
}

/// Creates the node's files if necessary. Also returns the temporary data directory, if any.
fn prepare(options: Options) -> Result<(Config, DevNode, Option<RuntimeDir>), CliError> {
    let existing = config_files(&options.dir).len();
    let nodes = options.nodes.map_or(existing, usize::from);
    if existing > 0 && nodes != existing {
        let message = format!("{} was created with --nodes {existing}", options.dir.display());
        return Err(CliError::usage(message).with_hint("omit --nodes, or use a different directory"));
    }
    if options.memory && nodes > 1 {
        return Err(CliError::usage("--memory works only with a single node"));
    }
    if existing == 0 {
        let mut ports = local_cluster::ports(
            options.base_port.unwrap_or(DEFAULT_BASE_PORT),
            options.nodes.unwrap_or(1),
        )?;
        if let (None, Some(first)) = (options.base_port, ports.first_mut()) {
            first.https = DEFAULT_HTTPS_PORT;
        }
        create_ignored_dir(&options.dir)?;
        local_cluster::write(&options.dir, &ports, DEV_SETTINGS)?;
        add_approver_variables(&options.dir).map_err(file_error(&options.dir))?;
    }
    let mut config = Config::load(&options.dir.join("node-1.toml")).map_err(config_error)?;
    let port = config.listen.grpc.port();
    if options.base_port.is_some_and(|base| base != 0 && base != port) {
        let message = format!("{} was created with --base-port {port}", options.dir.display());
        return Err(CliError::usage(message).with_hint("use that port or a different directory"));
    }
    let memory = options.memory.then(memory_dir).transpose()?;
    if let Some(memory) = &memory {
        let configured = std::mem::replace(&mut config.node.data_dir, memory.path().join("data"));
        // `haltgate kill emergency-stop` looks for the node's control socket in the configured
        // directory.
        haltgate_server::emergency_stop::redirect_socket(&configured, &config.node.data_dir)
            .map_err(file_error(&configured))?;
    }
    // Resolve the path relative to the working directory, not to the configuration file.
    if let Some(socket) = options.socket {
        let socket = std::path::absolute(socket);
        config.listen.socket =
            Some(socket.map_err(|error| CliError::usage(error).context("invalid --socket path"))?);
    }
    let https = config.listen.https.map(|address| address.to_string());
    let dev_node = DevNode {
        dir: options.dir.canonicalize().map_err(file_error(&options.dir))?,
        grpc: config.member().client,
        https: https.unwrap_or_default(),
        http: config.member().http,
        socket: config.listen.socket.clone(),
        cluster_size: nodes.max(1),
        is_persistent: memory.is_none(),
    };
    Ok((config, dev_node, memory))
}

/// Returns the configuration files in a directory, in the order of their nodes' IDs.
fn config_files(dir: &Path) -> Vec<PathBuf> {
    let files = (1..=u16::MAX).map(|id| dir.join(format!("node-{id}.toml")));
    files.take_while(|file| file.exists()).collect()
}

/// Starts every node except the first. They run until the result is dropped.
fn start_other_nodes(dir: &Path) -> Result<Nodes, CliError> {
    let mut nodes = Nodes::new(dir, &executable()?, config_files(dir));
    for index in 1..nodes.len() {
        nodes.start(index, &[]).map_err(CliError::failure)?;
    }
    Ok(nodes)
}

/// Waits for the node's next readiness check. Until then, `haltgate status` would report the new
/// cluster as degraded.
async fn wait_until_ready(remote: &Remote) {
    let poll = async {
        while remote
            .call(admin::ClusterStatusRequest::default())
            .await
            .is_ok_and(|status| !status.ready)
        {
            tokio::time::sleep(READINESS_POLL_INTERVAL).await;
        }
    };
    let _timed_out = tokio::time::timeout(READINESS_TIMEOUT, poll).await;
}

/// Creates the node's directory with a `.gitignore` file, so that Git and ripgrep skip its keys. An
/// existing directory is left unchanged, because it can contain the user's own files.
pub fn create_ignored_dir(dir: &Path) -> Result<(), FileError> {
    if dir.exists() {
        return Ok(());
    }
    files::create_private_dir(dir)?;
    let path = dir.join(".gitignore");
    std::fs::write(&path, "*\n").map_err(file_error(&path))
}

/// Adds the approver's certificate to the admin's environment file.
fn add_approver_variables(dir: &Path) -> std::io::Result<()> {
    let approver = client_credentials(&dir.canonicalize()?, "approver");
    let (cert, key) = (approver.cert.display(), approver.key.display());
    let mut file = std::fs::File::options().append(true).open(dir.join("env"))?;
    writeln!(
        file,
        "export {APPROVER_CERT_VARIABLE}='{cert}'\nexport {APPROVER_KEY_VARIABLE}='{key}'"
    )
}

/// The record by which other commands find a running development node.
#[derive(Debug, Serialize, Deserialize)]
pub struct RunningDevNode {
    /// The canonical path of the node's directory.
    pub dir: PathBuf,
    /// The gRPC address.
    pub endpoint: String,
    /// The base URL of the HTTP API.
    pub url: String,
}

impl RunningDevNode {
    /// Returns this user's running development nodes.
    pub fn list() -> Vec<Self> {
        let entries = state_dir()
            .ok()
            .and_then(|dir| dir.join(REGISTRY_DIR).read_dir().ok());
        let read = |entry: std::fs::DirEntry| serde_json::from_reader(open_if_locked(&entry.path())?).ok();
        entries.into_iter().flatten().flatten().filter_map(read).collect()
    }
}

/// Converts the node's error, and adds a hint if one of its ports is already in use.
fn node_error(error: RunError) -> CliError {
    match &error {
        RunError::Bind { source, .. } if source.kind() == ErrorKind::AddrInUse => {
            // An existing directory keeps its ports, so the hint must name a new one.
            let hint = "stop the other process, or use free ports with `haltgate dev NEW_DIR --base-port 0`";
            CliError::failure(error).with_hint(hint)
        }
        _ => CliError::failure(error),
    }
}

/// Creates a temporary data directory, in shared memory if that is available.
fn memory_dir() -> Result<RuntimeDir, FileError> {
    let parent = match Path::new("/dev/shm") {
        shared_memory if shared_memory.is_dir() => shared_memory.to_owned(),
        _ => std::env::temp_dir(),
    };
    RuntimeDir::new(&parent, "haltgate-dev-")
}

/// The addresses and files through which clients reach the node.
#[derive(Debug)]
pub struct DevNode {
    /// The canonical path of the node's directory.
    pub dir: PathBuf,
    /// The gRPC address.
    pub grpc: String,
    /// The address of the HTTP API.
    pub https: String,
    /// The address for metrics and health checks.
    pub http: String,
    /// The Unix socket for local agents.
    pub socket: Option<PathBuf>,
    /// The number of nodes, including this one.
    pub cluster_size: usize,
    /// Whether the node's data survives a restart.
    pub is_persistent: bool,
}

impl DevNode {
    /// Creates the budget and the API key, and waits until the node is ready. Returns the key.
    async fn set_up(&self) -> Result<String, CliError> {
        let (endpoints, credentials) = (
            std::slice::from_ref(&self.grpc),
            client_credentials(&self.dir, "admin"),
        );
        let remote = Remote::new(endpoints, &credentials, STARTUP_TIMEOUT)?;
        let key = self.api_key(&remote).await?;
        wait_until_ready(&remote).await;
        Ok(key)
    }

    /// Lets other commands find the node, for as long as the returned file exists.
    pub fn register(&self) -> Result<ProcessFile, CliError> {
        let record = RunningDevNode {
            dir: self.dir.clone(),
            endpoint: self.grpc.clone(),
            url: format!("https://{}", self.https),
        };
        let record = serde_json::to_vec(&record).map_err(CliError::failure)?;
        let dir = state_dir()?.join(REGISTRY_DIR);
        Ok(ProcessFile::create(
            &dir,
            &std::process::id().to_string(),
            &record,
        )?)
    }

    /// Starts a console that acts as the node's admin and approver.
    pub async fn start_console(&self) -> Result<LoopbackConsole, ConsoleError> {
        let endpoints = std::slice::from_ref(&self.grpc);
        let connect =
            |name| ConsoleUser::new(endpoints, &client_credentials(&self.dir, name), AGENT_RPC_TIMEOUT);
        LoopbackConsole::start(connect("admin")?, Some(connect("approver")?), 0).await
    }

    /// Returns the API key from an earlier start if it is still valid, and otherwise issues a new
    /// one. On the first start, this also gives the organization its budget.
    async fn api_key(&self, remote: &Remote) -> Result<String, CliError> {
        let path = self.dir.join(AGENT_ENV_FILE);
        let saved_env = std::fs::read_to_string(&path).ok().filter(|_| self.is_persistent);
        if let Some(key) = saved_env.as_deref().and_then(parse_api_key) {
            let valid = remote.list(admin::CredentialsListRequest::default()).await?;
            // An API key has the form `hg_ID_SECRET`, so it contains its own ID.
            if valid.iter().any(|credential| key.contains(&credential.key_id)) {
                return Ok(key.to_owned());
            }
        }
        if saved_env.is_none() {
            remote.set_total_budget(ORGANIZATION, INITIAL_BUDGET_USD).await?;
        }
        let issue = admin::CredentialsIssueRequest {
            request_id: request_id(),
            identity: format!("org/{ORGANIZATION}/agent/{AGENT}"),
            agents: Vec::new(),
            ttl_seconds: API_KEY_LIFETIME_DAYS * 86_400,
            shared_sessions: false,
            ..Default::default()
        };
        let issued = remote.call(issue).await?;
        // Replace the agent's environment file. `write_private_file` fails if the file exists.
        let _ = std::fs::remove_file(&path);
        let text = format!(
            "export HALTGATE_URL='https://{}'\nexport HALTGATE_CA='{}'\nexport {API_KEY_VARIABLE}='{}'\n",
            self.https,
            self.dir.join("ca.crt").display(),
            issued.key
        );
        files::write_private_file(&path, &text)?;
        Ok(issued.key)
    }
}

/// Returns the credentials of the client called `name` in a development node's directory.
pub fn client_credentials(dir: &Path, name: &str) -> Credentials {
    Credentials {
        ca: dir.join("ca.crt"),
        cert: dir.join(format!("clients/{name}.crt")),
        key: dir.join(format!("clients/{name}.key")),
    }
}

/// Extracts the API key from the contents of the agent's environment file.
fn parse_api_key(environment: &str) -> Option<&str> {
    let (_, rest) = environment.split_once(&format!("{API_KEY_VARIABLE}='"))?;
    rest.split_once('\'').map(|(key, _)| key)
}

#[cfg(test)]
mod tests {
    use super::create_ignored_dir;

    #[test]
    fn only_a_new_directory_is_ignored_by_git() {
        let existing = tempfile::tempdir().unwrap();
        assert!(create_ignored_dir(existing.path()).is_ok());
        assert!(!existing.path().join(".gitignore").exists());
        let new = existing.path().join("haltgate-dev");
        assert!(create_ignored_dir(&new).is_ok());
        assert_eq!(std::fs::read_to_string(new.join(".gitignore")).unwrap(), "*\n");
    }
}
