//! `haltgate dev`: runs a single node from a self-contained directory, with a funded organization
//! and an API key so that an agent can connect immediately.

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use haltgate_client::{Credentials, request_id};
use haltgate_server::{Config, RunError};
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::args::{DEV_DIR, Dev, Output};
use crate::command::access::pki;
use crate::command::agent_connection::{CLUSTER_TIMEOUT, ProcessFile, open_if_locked};
use crate::command::development::local_cluster::{self, Ports};
use crate::command::development::local_node::state_dir;
use crate::command::development::runtime_dir::RuntimeDir;
use crate::connection::{APPROVER_CERT_VARIABLE, APPROVER_KEY_VARIABLE, Remote, dollars_to_nanos};
use crate::error::{CliError, file_error};
use crate::loopback_console::{ConsoleUser, LoopbackConsole};
use crate::output::{self, outln};

const ORGANIZATION: &str = "acme";
const AGENT: &str = "bot-1";
/// The organization's initial budget.
const INITIAL_BUDGET_USD: &str = "5.00";
const API_KEY_LIFETIME_DAYS: u32 = 365;
/// The ports that the documentation and the clients' defaults assume.
const DEFAULT_PORTS: Ports = Ports {
    grpc: 9000,
    peer: 9001,
    http: 9002,
    https: 8443,
};
/// How long to wait for the node to become ready.
pub const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for an initialized node to report that it is ready. A node under an emergency
/// stop never does.
const READINESS_TIMEOUT: Duration = Duration::from_secs(5);
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The file that sets the environment variables for an agent.
const AGENT_ENV_FILE: &str = "agent-env";
/// The settings that a development node adds to its configuration file. The node logs only
/// warnings, because its startup messages would bury the instructions for connecting. It records
/// the arguments of all calls, because its only user wants to see what an agent did.
pub const DEV_SETTINGS: &str = r#"
[guard]
record_arguments = "all"

[log]
level = "warn,openraft::replication=error,openraft::core::heartbeat=error"

[cluster]
bootstrap = true
"#;
const API_KEY_VARIABLE: &str = "HALTGATE_API_KEY";
/// The directory with a file for each running development node, within the state directory.
const REGISTRY_DIR: &str = "dev-nodes";

/// Runs the node. `selected_context` is the context that other commands use instead of this node.
pub async fn run(args: Dev, selected_context: Option<String>, output: Output) -> Result<(), CliError> {
    let file = args.dir.join("node-1.toml");
    if !file.exists() {
        let ports = match args.base_port {
            None => vec![DEFAULT_PORTS],
            Some(base) => local_cluster::ports(base, 1)?,
        };
        create_ignored_dir(&args.dir)?;
        local_cluster::write(&args.dir, &ports, DEV_SETTINGS)?;
        add_approver_variables(&args.dir).map_err(file_error(&args.dir))?;
    }
    let mut config = Config::load(&file)?;
    let credentials = ["clients", "ca.key"].map(|name| args.dir.join(name));
    config.node.protected_paths.extend(credentials);
    let port = config.listen.grpc.port();
    if args.base_port.is_some_and(|base| base != 0 && base != port) {
        let message = format!("{} was created with --base-port {port}", args.dir.display());
        return Err(CliError::usage(message).with_hint("use that port or a different directory"));
    }
    let memory = args.memory.then(memory_dir).transpose()?;
    if let Some(memory) = &memory {
        let configured = std::mem::replace(&mut config.node.data_dir, memory.path().join("data"));
        // `haltgate emergency-stop` looks for the node's control socket in the configured
        // directory.
        haltgate_server::emergency_stop::redirect_socket(&configured, &config.node.data_dir)
            .map_err(file_error(&configured))?;
    }
    // Resolve the path relative to the working directory, not to the configuration file.
    if let Some(socket) = args.socket {
        let socket = std::path::absolute(socket);
        config.listen.socket =
            Some(socket.map_err(|error| CliError::usage(format!("invalid --socket path: {error}")))?);
    }
    let https = config.listen.https.map(|address| address.to_string());
    let dev_node = DevNode {
        dir: args.dir.canonicalize().map_err(file_error(&args.dir))?,
        grpc: config.member().client,
        https: https.unwrap_or_default(),
        http: config.member().http,
        socket: config.listen.socket.clone(),
        is_persistent: memory.is_none(),
        open_browser: !args.no_browser,
        selected_context,
    };
    // The node runs only while its future is polled, so poll it during the setup too.
    let node = haltgate_server::run(config, || {});
    tokio::pin!(node);
    let _registration_and_console = tokio::select! {
        result = &mut node => return result.map_err(node_error),
        result = Box::pin(dev_node.set_up(output)) => result?,
    };
    node.await.map_err(node_error)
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
fn create_ignored_dir(dir: &Path) -> Result<(), CliError> {
    if dir.exists() {
        return Ok(());
    }
    pki::create_private_dir(dir)?;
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
#[derive(Serialize, Deserialize)]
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

    /// Adds the node to the list, for as long as the returned file exists.
    fn register(&self) -> Result<ProcessFile, CliError> {
        let record = serde_json::to_vec(self).map_err(CliError::failure)?;
        ProcessFile::create(
            &state_dir()?.join(REGISTRY_DIR),
            &std::process::id().to_string(),
            &record,
        )
    }
}

/// Converts the node's error, and adds a hint if one of its ports is already in use.
fn node_error(error: RunError) -> CliError {
    match &error {
        // An existing directory keeps its ports, so the hint must name a new one.
        RunError::Bind { source, .. } if source.kind() == ErrorKind::AddrInUse => CliError::failure(error)
            .with_hint("stop the other process, or use free ports with `haltgate dev NEW_DIR --base-port 0`"),
        _ => CliError::failure(error),
    }
}

/// Creates a temporary data directory, in shared memory if that is available.
fn memory_dir() -> Result<RuntimeDir, CliError> {
    let parent = match Path::new("/dev/shm") {
        shared_memory if shared_memory.is_dir() => shared_memory.to_owned(),
        _ => std::env::temp_dir(),
    };
    RuntimeDir::new(&parent, "haltgate-dev-")
}

/// The addresses and files through which clients reach the node.
struct DevNode {
    dir: PathBuf,
    grpc: String,
    https: String,
    http: String,
    socket: Option<PathBuf>,
    /// Whether the node's data survives a restart.
    is_persistent: bool,
    open_browser: bool,
    selected_context: Option<String>,
}

impl DevNode {
    /// Creates the budget and the API key, and prints instructions for connecting. This also
    /// registers the node and, in a terminal, starts the console. If the output is for a program,
    /// it starts no console and registers only a node in the default directory.
    async fn set_up(
        &self,
        output: Output,
    ) -> Result<(Option<ProcessFile>, Option<LoopbackConsole>), CliError> {
        let (endpoints, credentials) = (
            std::slice::from_ref(&self.grpc),
            client_credentials(&self.dir, "admin"),
        );
        let remote = Remote::new(endpoints, &credentials, STARTUP_TIMEOUT)?;
        let key = self.api_key(&remote).await?;
        wait_until_ready(&remote).await;
        let value = json!({
            "grpc": self.grpc, "https": self.https, "http": self.http, "ca": credentials.ca, "key": key,
            "organization": ORGANIZATION, "agent": AGENT, "socket": self.socket,
        });
        let record = RunningDevNode {
            dir: self.dir.clone(),
            endpoint: self.grpc.clone(),
            url: format!("https://{}", self.https),
        };
        if output == Output::Json {
            // Commands must not find the temporary nodes of test suites. They do look for a node
            // in the default directory, and would report it as stopped if it were not registered.
            let registration = self
                .dir
                .ends_with(DEV_DIR)
                .then(|| record.register().ok())
                .flatten();
            output::announce(&value.to_string());
            return Ok((registration, None));
        }
        let registration = record.register();
        if let Err(error) = &registration {
            output::warning(&format!("other commands will not find this node: {error}"));
            output::hint(&format!("run `. {}/env` before them", self.dir.display()));
        }
        self.print();
        // A sign-in link must not be written to a log file, where an agent could read it.
        if !output::is_interactive() {
            return Ok((registration.ok(), None));
        }
        let connect =
            |name| ConsoleUser::new(endpoints, &client_credentials(&self.dir, name), CLUSTER_TIMEOUT);
        let console = LoopbackConsole::start(connect("admin")?, Some(connect("approver")?), 0).await?;
        outln!("");
        console.announce(self.open_browser);
        Ok((registration.ok(), Some(console)))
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
            let (scope, budget) = (
                format!("org/{ORGANIZATION}"),
                dollars_to_nanos(INITIAL_BUDGET_USD)?,
            );
            remote.set_budget(&scope, budget, "haltgate dev").await?;
        }
        let issue = admin::CredentialsIssueRequest {
            request_id: request_id(),
            identity: format!("org/{ORGANIZATION}/agent/{AGENT}"),
            agents: Vec::new(),
            ttl_seconds: API_KEY_LIFETIME_DAYS * 86_400,
            shared_sessions: false,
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
        pki::write_private_file(&path, &text)?;
        Ok(issued.key)
    }

    fn print(&self) {
        let (dir, https, grpc) = (self.dir.display(), &self.https, &self.grpc);
        outln!("Haltgate is running at https://{https} (gRPC {grpc}). Press Ctrl+C to stop it.");
        if let Some(socket) = &self.socket {
            outln!("Local agents can also connect to unix://{}", socket.display());
        }
        if self.is_persistent {
            outln!("Its data and credentials are in {dir}\n");
        } else {
            outln!("Its data is discarded when it stops. Its credentials are in {dir}\n");
        }
        outln!("To connect as the agent {AGENT}, load its API key and request a verdict:");
        outln!("  . {dir}/{AGENT_ENV_FILE}");
        outln!("{CURL}\n");
        if let Some(context) = &self.selected_context {
            let context = output::one_line(context);
            outln!("Other commands use the selected context {context} instead of finding this node.");
            outln!("To use this node, load its variables first:");
            outln!("  . {dir}/env");
        } else {
            outln!("Other commands, including `haltgate console`, find this node automatically:");
        }
        outln!("  haltgate budget show org/{ORGANIZATION}");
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

const CURL: &str = r#"  curl --cacert "$HALTGATE_CA" "$HALTGATE_URL/v1/calls" -H "Authorization: Bearer $HALTGATE_API_KEY" \
    -H "Idempotency-Key: call-$RANDOM" -d '{"session_key":"first","tool":"pay","params":{"amount":3},"estimate":"3.00"}'"#;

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
