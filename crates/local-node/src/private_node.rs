//! `haltgate private-node`: the node that an SDK starts as a child process in local mode.
//! docs/reference/private-node.md describes the protocol between the two.
//!
//! The sockets and credentials are in a temporary directory. A data directory contains the store.
//!
//! The node detects its parent's exit through a pipe, and also polls the process ID, because forked
//! workers can keep the pipe open. Unlike `PR_SET_PDEATHSIG`, this is portable and independent of
//! the thread that started the node. There is one worker thread, because waking another adds
//! latency.

use std::fs::{File, TryLockError};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use haltgate_client::remote::{APPROVER_CERT_VARIABLE, APPROVER_KEY_VARIABLE, Remote};
use haltgate_client::{Credentials, request_id};
use haltgate_connection::files::{RuntimeDir, create_private_dir};
use haltgate_connection::pki::{CertificateAuthority, CertificateSpec};
use haltgate_connection::{STARTUP_TIMEOUT, local_cluster};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_server::{Config, PrivateNode, PrivateOptions};
use haltgate_terminal::{CliError, file_error, output};
use rustix::fs::Mode;
use rustix::process::{Signal, getpid, getppid, kill_process, umask};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::config_error;
use crate::requests::open_console;

/// The version of the protocol between an SDK and this command.
const PROTOCOL: u32 = 1;
const AGENT: &str = "org/local/agent/app";
/// The base name of the files of each certificate, and its identity. An admin may not decide
/// approvals, so the owner of the node has two identities.
const CERTIFICATES: [(&str, &str); 3] = [
    ("node", "node/1"),
    ("admin", "cluster/admin/owner"),
    ("approver", "org/local/approver/owner"),
];
/// The lifetime of the certificates and the API key, which is the maximum for an API key.
const CREDENTIAL_DAYS: u32 = 400;
const DIR_PREFIX: &str = "haltgate-node-";
/// The longest parent directory for which a socket's path fits into the 104 bytes that macOS
/// permits.
const TEMP_DIR_BYTES_MAX: usize = 64;
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time after which a node that is shutting down kills itself. Together with
/// `PARENT_POLL_INTERVAL`, it is less than a second.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a data directory whose previous node may still be shutting down.
const DATA_DIR_TIMEOUT: Duration = Duration::from_secs(2);
const DATA_DIR_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The only variable that overrides the configuration. It selects the calls that are recorded.
const RECORDING_VARIABLE: &str = "HALTGATE_GUARD_AUDIT_RECORD_ARGUMENTS";

/// The configuration, with paths that are relative to the temporary directory. Load shedding is
/// disabled, because the only client has no other node to try.
const SETTINGS: &str = r#"
node = { id = 1, data_dir = "data", min_free_disk_mib = 128 }
listen.socket = "agent.sock"
tls = { ca = "ca.crt", cert = "node.crt", key = "node.key" }
guard.sessions.max_sessions_per_agent = 100_000
guard.audit.record_arguments = "all"
raft = { snapshot_every = 50_000, retained_entries = 1_000, log_mib = 64 }
# The command itself reports an error that stops Raft.
log.level = "error,openraft=off"

[cluster]
members = [{ id = 1, grpc = "127.0.0.1:0", peer = "127.0.0.1:0" }]
bootstrap = true
allow_unbudgeted_organizations = true

[limits]
overload_wait_ms = 0
cache_mib = 64
"#;

/// The settings of a private node.
#[derive(Debug)]
pub struct Options {
    /// The directory for the state and the audit log. Without it, they are kept in memory.
    pub data_dir: Option<PathBuf>,
    /// Whether to serve the console on a free loopback port.
    pub console: bool,
    /// The size of the data in memory above which all calls are denied.
    pub memory_mib: u32,
}

/// Runs the node until its parent process ends or stops it.
pub async fn run(options: Options) -> Result<(), CliError> {
    haltgate_logging::capture_diagnostics(haltgate_logging::LogFormat::Text);
    umask(Mode::RWXG | Mode::RWXO);
    let shutdown = shutdown_requested().map_err(CliError::failure)?;
    tokio::pin!(shutdown);
    let dir = RuntimeDir::new(&temp_dir(), DIR_PREFIX)?;
    let (node, _data_dir_lock) = tokio::select! {
        started = Box::pin(start(&options, dir.path())) => started?,
        () = &mut shutdown => {
            kill_after_timeout();
            return Ok(());
        }
    };
    let result = tokio::select! {
        error = node.failed() => Err(CliError::failure(error)),
        () = shutdown => Ok(()),
    };
    // Remove the credentials first, because the shutdown may not finish.
    drop(dir);
    kill_after_timeout();
    if result.is_ok() {
        node.stop().await;
    }
    result
}

/// Starts the node and prints the line for the parent. Also returns the data directory's lock.
async fn start(options: &Options, dir: &Path) -> Result<(PrivateNode, Option<File>), CliError> {
    let recording = std::env::var(RECORDING_VARIABLE).ok();
    let overrides = recording.map(|value| (RECORDING_VARIABLE.to_owned(), value));
    let mut config = Config::parse(SETTINGS, Path::new("private node"), dir, overrides.into_iter())
        .map_err(config_error)?;
    let mut lock = None;
    if let Some(data_dir) = &options.data_dir {
        let data_dir = std::path::absolute(data_dir).map_err(file_error(data_dir))?;
        lock = Some(lock_data_dir(&data_dir).await?);
        config.node.data_dir = data_dir.join("store");
    }
    let authority = CertificateAuthority::create(dir)?;
    config.node.protected_paths = vec![dir.to_owned()];
    config.tls.ca = authority.cert_path();
    config.listen.https = options
        .console
        .then(|| SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    issue_certificates(&authority, dir)?;
    let server_options = PrivateOptions {
        admin_socket: dir.join("admin.sock"),
        memory_bytes_max: options
            .data_dir
            .is_none()
            .then(|| u64::from(options.memory_mib) << 20),
        clock: None,
    };
    let node = PrivateNode::start(config, server_options)
        .await
        .map_err(CliError::failure)?;
    let announcement = announcement(dir, &authority.cert_path(), options.console).await?;
    output::announce(&announcement.to_string());
    Ok((node, lock))
}

/// Issues the API key, and returns everything that the parent needs to use the node.
async fn announcement(dir: &Path, ca: &Path, has_console: bool) -> Result<Value, CliError> {
    let url = |socket: &str| format!("unix://{}", dir.join(socket).display());
    let credentials = |name: &str| Credentials {
        ca: ca.to_owned(),
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
    };
    let connect = |user| Remote::new(&[url("admin.sock")], user, STARTUP_TIMEOUT);
    let (admin, approver) = (credentials("admin"), credentials("approver"));
    let api_key = replace_api_key(&connect(&admin)?).await?;
    let console_url = match has_console {
        true => Some(open_console(&connect(&approver)?).await?.url),
        false => None,
    };
    Ok(json!({
        "protocol": PROTOCOL,
        "version": env!("CARGO_PKG_VERSION"),
        "url": url("agent.sock"),
        "api_key": api_key,
        "admin_env": {
            "HALTGATE_ENDPOINTS": url("admin.sock"),
            "HALTGATE_CA": ca.to_string_lossy(),
            "HALTGATE_CERT": admin.cert,
            "HALTGATE_KEY": admin.key,
            APPROVER_CERT_VARIABLE: approver.cert,
            APPROVER_KEY_VARIABLE: approver.key,
        },
        "console_url": console_url,
    }))
}

/// Revokes the API keys of earlier starts with the same data directory, and issues a new one.
async fn replace_api_key(remote: &Remote) -> Result<String, CliError> {
    let earlier = remote.list(admin::CredentialsListRequest::default()).await?;
    for key in earlier.into_iter().filter(|key| key.identity == AGENT) {
        let revoke = admin::CredentialsRevokeRequest {
            request_id: request_id(),
            key_id: key.key_id,
            reason: "the private node was restarted".to_owned(),
        };
        remote.call(revoke).await?;
    }
    let issue = admin::CredentialsIssueRequest {
        request_id: request_id(),
        identity: AGENT.to_owned(),
        agents: Vec::new(),
        ttl_seconds: CREDENTIAL_DAYS * 86_400,
        shared_sessions: false,
        ..Default::default()
    };
    Ok(remote.call(issue).await?.key)
}

fn issue_certificates(authority: &CertificateAuthority, dir: &Path) -> Result<(), CliError> {
    let hosts = local_cluster::hosts();
    for (name, identity) in CERTIFICATES {
        let spec = CertificateSpec {
            identity,
            agents: &[],
            hosts: if name == "node" { &hosts } else { &[] },
            lifetime: time::Duration::days(CREDENTIAL_DAYS.into()),
            replace: false,
        };
        authority.issue(&spec, &dir.join(name))?;
    }
    Ok(())
}

/// Creates the data directory if necessary, and locks it.
async fn lock_data_dir(dir: &Path) -> Result<File, CliError> {
    create_private_dir(dir)?;
    let (path, started) = (dir.join("node.lock"), Instant::now());
    let lock = File::create(&path).map_err(file_error(&path))?;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::Error(error)) => return Err(file_error(&path)(error).into()),
            Err(TryLockError::WouldBlock) if started.elapsed() >= DATA_DIR_TIMEOUT => {
                let message = format!("the data directory {} is in use by another node", dir.display());
                let hint = "stop the program that uses it, or give each program its own directory";
                return Err(CliError::failure(message).with_hint(hint));
            }
            Err(TryLockError::WouldBlock) => sleep(DATA_DIR_POLL_INTERVAL).await,
        }
    }
}

/// Returns `TMPDIR` if the path of a socket in it is short enough and needs no escaping in a URL
/// or in a list of endpoints. Otherwise, it returns `/tmp`.
pub fn temp_dir() -> PathBuf {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-+".contains(&byte);
    let is_suitable = |path: &str| path.len() <= TEMP_DIR_BYTES_MAX && path.bytes().all(is_plain);
    let configured = std::env::temp_dir();
    match configured.is_absolute() && configured.is_dir() && configured.to_str().is_some_and(is_suitable) {
        true => configured,
        false => PathBuf::from("/tmp"),
    }
}

/// Ignores the terminal's signals from now on. The returned future completes when standard input
/// closes, the parent process exits or SIGTERM arrives.
fn shutdown_requested() -> io::Result<impl Future<Output = ()>> {
    // Tokio never removes a signal handler, even if the stream is dropped.
    for ignored in [Signal::INT, Signal::QUIT, Signal::HUP, Signal::TSTP] {
        drop(signal(SignalKind::from_raw(ignored.as_raw()))?);
    }
    let (mut terminate, parent) = (signal(SignalKind::terminate())?, getppid());
    // This is not a blocking task, because the runtime would wait for it when the process exits.
    let (reading, input_closed) = tokio::sync::oneshot::channel::<()>();
    std::thread::Builder::new().spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        drop(reading);
    })?;
    // The parent's forked workers can keep the pipe open after the parent has exited.
    let orphaned = async move {
        while getppid() == parent {
            sleep(PARENT_POLL_INTERVAL).await;
        }
    };
    Ok(async move {
        tokio::select! {
            _ = input_closed => {}
            _ = terminate.recv() => {}
            () = orphaned => {}
        }
    })
}

/// Ensures that the process ends even if a client stalls the shutdown. A data directory loses
/// nothing, because the node syncs its log before it responds.
fn kill_after_timeout() {
    std::thread::spawn(|| {
        std::thread::sleep(SHUTDOWN_TIMEOUT);
        let _ = kill_process(getpid(), Signal::KILL);
    });
}
