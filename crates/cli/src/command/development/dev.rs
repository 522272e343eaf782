//! `haltgate dev`: one node with everything it needs in a directory, and an agent that can begin at once.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use client::{Credentials, Pool, request_id};
use daemon::Config;
use serde_json::json;
use wire::proto::haltgate::admin::v1 as admin;

use crate::args::{Dev, Output};
use crate::command::development::local_cluster::{self, Ports};
use crate::command::access::pki;
use crate::connection::{Remote, dollars};
use crate::error::{CliError, file_error};
use crate::output::{self, outln};

const ORGANIZATION: &str = "acme";
const AGENT: &str = "bot-1";
/// What the organization may spend at first.
const DOLLARS: &str = "5.00";
const KEY_DAYS: u32 = 365;
/// Where everybody looks for them.
const PORTS: Ports = Ports {
    grpc: 9000,
    peer: 9001,
    http: 9002,
    https: 8443,
};
/// How long the node may take to decide its first call.
const PATIENCE: Duration = Duration::from_secs(60);
/// What an agent's clients read from the environment.
const ENVIRONMENT: &str = "agent-env";
const KEY: &str = "HALTGATE_API_KEY";

pub async fn run(args: Dev, output: Output) -> Result<(), CliError> {
    let file = args.dir.join("node-1.toml");
    if !file.exists() {
        let ports = match args.base_port {
            None => vec![PORTS],
            Some(base) => local_cluster::ports(base, 1)?,
        };
        local_cluster::write(&args.dir, &ports, "\n[cluster]\nbootstrap = true\n")?;
    }
    let mut config = Config::load(&file)?;
    let made_for = config.listen.grpc.port();
    if args.base_port.is_some_and(|base| base != 0 && base != made_for) {
        return Err(CliError::usage(format!(
            "{} was made for --base-port {made_for}: use that, or another directory",
            args.dir.display()
        )));
    }
    let memory = args.memory.then(Memory::new).transpose()?;
    if let Some(memory) = &memory {
        let kept = std::mem::replace(&mut config.node.data_dir, memory.dir.join("data"));
        // `haltgate panic` finds the node by its file.
        daemon::emergency_stop::redirect_socket(&kept, &config.node.data_dir).map_err(crate::error::file_error(&kept))?;
    }
    // Relative to where the command runs, not to the configuration.
    if let Some(socket) = args.socket {
        let socket = std::path::absolute(socket);
        config.listen.socket = Some(socket.map_err(|error| CliError::usage(format!("--socket: {error}")))?);
    }
    let dir = args.dir.canonicalize().map_err(crate::error::file_error(&args.dir))?;
    let hosted = Hosted {
        grpc: config.member().client,
        https: config
            .listen
            .https
            .map(|address| address.to_string())
            .unwrap_or_default(),
        http: config.member().http,
        socket: config.listen.socket.clone(),
        keeps: memory.is_none(),
        dir,
    };
    let node = daemon::run(config, || {});
    tokio::pin!(node);
    tokio::select! {
        ended = &mut node => return ended.map_err(CliError::failure),
        welcomed = hosted.welcome(output) => welcomed?,
    }
    node.await.map_err(CliError::failure)
}

const PREFIX: &str = "haltgate-dev-";
/// Locked while a node uses the directory that it is in.
const LOCK: &str = "in-use";

/// A data directory in memory, gone with the node.
struct Memory {
    dir: PathBuf,
    _lock: File,
}

impl Memory {
    fn new() -> Result<Self, CliError> {
        let shared = Path::new("/dev/shm");
        let parent = if shared.is_dir() {
            shared.to_owned()
        } else {
            std::env::temp_dir()
        };
        // Those of nodes that were killed.
        for entry in std::fs::read_dir(&parent).map_err(file_error(&parent))?.flatten() {
            let is_ours = entry.file_name().to_string_lossy().starts_with(PREFIX);
            let is_free = |lock: File| lock.try_lock().is_ok();
            if is_ours && File::open(entry.path().join(LOCK)).is_ok_and(is_free) {
                let _removed = std::fs::remove_dir_all(entry.path());
            }
        }
        let dir = parent.join(format!("{PREFIX}{}", request_id()));
        pki::folder(&dir)?;
        let unlocked = dir.join("new");
        let lock = File::create(&unlocked).map_err(file_error(&unlocked))?;
        lock.lock()
            .and_then(|()| std::fs::rename(&unlocked, dir.join(LOCK)))
            .map_err(file_error(&unlocked))?;
        Ok(Self { dir, _lock: lock })
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        let _removed = std::fs::remove_dir_all(&self.dir);
    }
}

/// The node that is starting, as agents and people reach it.
struct Hosted {
    dir: PathBuf,
    grpc: String,
    https: String,
    http: String,
    socket: Option<PathBuf>,
    /// Its data is still there at the next start.
    keeps: bool,
}

impl Hosted {
    /// Gives the agent money and a key, and says how to begin.
    async fn welcome(&self, output: Output) -> Result<(), CliError> {
        let admin = |end| self.dir.join(format!("clients/admin.{end}"));
        let credentials = Credentials {
            ca: self.dir.join("ca.crt"),
            cert: admin("crt"),
            key: admin("key"),
        };
        let remote = Remote {
            pool: Pool::open(std::slice::from_ref(&self.grpc), &credentials)?,
            timeout: PATIENCE,
        };
        let key = self.key(&remote).await?;
        match output {
            Output::Json => output::tell(
                &json!({
                    "grpc": self.grpc, "https": self.https, "http": self.http, "ca": credentials.ca, "key": key,
                    "organization": ORGANIZATION, "agent": AGENT, "socket": self.socket,
                })
                .to_string(),
            ),
            Output::Table => self.print(),
        }
        Ok(())
    }

    /// The agent's key: that of an earlier start where it still holds.
    async fn key(&self, remote: &Remote) -> Result<String, CliError> {
        let path = self.dir.join(ENVIRONMENT);
        let before = std::fs::read_to_string(&path).ok().filter(|_| self.keeps);
        if let Some(key) = before.as_deref().and_then(key_in) {
            let held = remote.list(admin::CredentialsListRequest::default()).await?;
            if held.iter().any(|one| key.contains(&one.key_id)) {
                return Ok(key.to_owned());
            }
        }
        if before.is_none() {
            let amount = dollars(DOLLARS)?.nanos();
            let fund = admin::BudgetsSetRequest {
                request_id: request_id(),
                scope: format!("org/{ORGANIZATION}"),
                limit: Some(admin::budgets_set_request::Limit::AmountNanos(amount)),
                justification: "haltgate dev".to_owned(),
            };
            remote.call(fund).await?;
        }
        let issue = admin::CredentialsIssueRequest {
            request_id: request_id(),
            identity: format!("org/{ORGANIZATION}/agent/{AGENT}"),
            agents: Vec::new(),
            ttl_seconds: KEY_DAYS * 86_400,
        };
        let issued = remote.call(issue).await?;
        let _gone = std::fs::remove_file(&path);
        let text = format!(
            "export HALTGATE_URL='https://{}'\nexport HALTGATE_CA='{}'\nexport {KEY}='{}'\n",
            self.https,
            self.dir.join("ca.crt").display(),
            issued.key
        );
        pki::own(&path, &text)?;
        Ok(issued.key)
    }

    fn print(&self) {
        let dir = self.dir.display();
        outln!("one node in {dir}:");
        outln!("  agents                 https://{}", self.https);
        if let Some(socket) = &self.socket {
            outln!("                         unix://{}", socket.display());
        }
        outln!(
            "  operators, and gRPC    {}, as root after `. {dir}/env`",
            self.grpc
        );
        outln!(
            "  people                 https://{}/console, by `haltgate console`",
            self.https
        );
        outln!("  metrics and probes     http://{}/metrics", self.http);
        outln!("org/{ORGANIZATION} began with {DOLLARS} to spend, and {AGENT} has a key. To use it:\n");
        outln!("  . {dir}/{ENVIRONMENT}\n");
        outln!("May a call run? The first of a new node may; for the second too little money is left:\n");
        outln!("{CURL}\n");
        outln!("In Python, after `pip install ./sdk/python`:\n");
        outln!("{PYTHON}\n");
        outln!(
            "Claude Code, started with NODE_EXTRA_CA_CERTS=$HALTGATE_CA, with this in .claude/settings.json:\n"
        );
        outln!("{}", CLAUDE_CODE.replace("HOST", &self.https));
    }
}

/// The key in the file that an earlier start wrote.
fn key_in(environment: &str) -> Option<&str> {
    let (_, rest) = environment.split_once(&format!("{KEY}='"))?;
    rest.split_once('\'').map(|(key, _)| key)
}

const CURL: &str = r#"  curl --cacert "$HALTGATE_CA" "$HALTGATE_URL/v1/calls" -H "Authorization: Bearer $HALTGATE_API_KEY" \
    -H "Idempotency-Key: call-$RANDOM" -d '{"session_key":"first","tool":"pay","params":{"amount":3},"estimate":"3.00"}'"#;

const PYTHON: &str = r#"  from haltgate import Haltgate
  with Haltgate.from_env().session(key="first-run") as session:
      with session.call("web_search", {"query": "rust raft"}, estimate="0.01") as call:
          print("allowed:", call.params)    # the tool runs here"#;

const CLAUDE_CODE: &str = r#"  {"hooks": {
    "PreToolUse": [{"matcher": "*", "hooks": [{"type": "http", "url": "https://HOST/v1/hooks/claude-code", "timeout": 30,
      "onFailure": "block", "headers": {"Authorization": "Bearer $HALTGATE_API_KEY"}, "allowedEnvVars": ["HALTGATE_API_KEY"]}]}],
    "PostToolUse": [{"matcher": "*", "hooks": [{"type": "http", "url": "https://HOST/v1/hooks/claude-code", "timeout": 30,
      "headers": {"Authorization": "Bearer $HALTGATE_API_KEY"}, "allowedEnvVars": ["HALTGATE_API_KEY"]}]}],
    "PostToolUseFailure": [{"matcher": "*", "hooks": [{"type": "http", "url": "https://HOST/v1/hooks/claude-code", "timeout": 30,
      "headers": {"Authorization": "Bearer $HALTGATE_API_KEY"}, "allowedEnvVars": ["HALTGATE_API_KEY"]}]}]}}"#;
