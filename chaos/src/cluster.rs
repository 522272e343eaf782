//! A cluster of real `haltgate` processes in a temporary directory.
//!
//! Methods identify a node by its zero-based index, which is its node ID minus one. They identify a
//! caller by the name of a client certificate, such as `"admin"`, `"operator"` or `"agent"`.
//!
//! The head of the audit chain is its last entry.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use haltgate_client::{Client, Credentials, Pool};
use haltgate_local_node::Nodes;
use serde_json::{Value, json};

use crate::audit_export::AuditEntry;

/// The maximum time to wait for an expected condition.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The node processes of a cluster, and their configuration, certificates and data.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    /// The JSON output of `haltgate dev --no-start`, which lists the addresses and files of the
    /// nodes and the certificates of the callers.
    layout: Value,
    nodes: Nodes,
}

impl Cluster {
    /// Starts and initializes a cluster. `settings` is appended to every node's configuration.
    pub fn launch(nodes: usize, settings: &str) -> Self {
        let mut cluster = Self::configure(nodes, settings);
        cluster.start_and_init();
        cluster
    }

    /// Starts all nodes and initializes the cluster.
    pub fn start_and_init(&mut self) {
        for node in 0..self.len() {
            self.start(node);
        }
        self.init();
    }

    /// Runs `haltgate cluster init`. The nodes must already be running.
    pub fn init(&self) {
        let output = haltgate()
            .args(["cluster", "init", "--config"])
            .arg(self.config(0))
            .output()
            .expect("haltgate cluster init should run");
        assert!(
            output.status.success(),
            "init: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// Writes the configuration files and certificates of a cluster without starting it.
    pub fn configure(nodes: usize, settings: &str) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        // The process ID alone is not unique: IDs are reused, every `chaos` run has PID 1, and a
        // failed test leaves its directory behind.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let name = format!(
            "haltgate-chaos-{}-{number}-{}",
            std::process::id(),
            now.as_nanos()
        );
        let dir = std::env::temp_dir().join(name);
        let output = haltgate()
            .args(["dev", "--no-start"])
            .arg(&dir)
            .args([
                "--nodes",
                &nodes.to_string(),
                "--base-port",
                "0",
                "--output",
                "json",
            ])
            .output()
            .expect("haltgate dev --no-start should run");
        assert!(
            output.status.success(),
            "dev --no-start: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let layout: Value = serde_json::from_slice(&output.stdout).expect("dev --no-start should print JSON");
        let configs = (0..nodes).map(|node| config(&layout, node));
        let cluster = Self {
            nodes: Nodes::new(&dir, &binary(), configs),
            dir,
            layout,
        };
        for node in 0..nodes {
            let path = cluster.config(node);
            let text = std::fs::read_to_string(&path).expect("the configuration should be readable");
            std::fs::write(&path, format!("{text}\n{settings}"))
                .expect("the configuration should be writable");
        }
        cluster
    }

    /// Changes a node's listen address and data directory. This rewrites the configuration of every
    /// node, because each one lists the addresses of its peers. Call this before any node is
    /// started.
    pub fn relocate(&mut self, node: usize, host: &str, data: &Path) {
        let default_dir = format!("\"data-{}\"", node + 1);
        let mut changes = vec![(default_dir, format!("\"{}\"", data.display()))];
        for listener in ["grpc", "peer", "http", "https"] {
            let address = &mut self.layout["nodes"][node][listener];
            let before = address.to_string();
            *address = json!(
                address
                    .as_str()
                    .expect("the address should be valid")
                    .replace("127.0.0.1", host)
            );
            changes.push((before, address.to_string()));
        }
        for path in (0..self.len()).map(|node| self.config(node)) {
            let text = std::fs::read_to_string(&path).expect("the configuration should be readable");
            let text = changes
                .iter()
                .fold(text, |text, (from, to)| text.replace(from, to));
            std::fs::write(&path, text).expect("the configuration should be writable");
        }
    }

    /// Returns the number of nodes, including stopped ones.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether the cluster has no nodes.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns the directory that contains the cluster's files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Starts a node and waits until it reports that it is ready.
    pub fn start(&mut self, node: usize) {
        self.start_with(node, &[]);
    }

    /// Starts a node under a wrapper program, such as `strace -f`.
    pub fn start_with(&mut self, node: usize, program: &[&str]) {
        let started = self.nodes.start(node, program);
        started.unwrap_or_else(|error| panic!("node {}: {error}", node + 1));
    }

    /// Starts a node that is expected to fail at startup, and returns the end of its log.
    pub fn start_expecting_failure(&mut self, node: usize) -> String {
        let started = self.nodes.start(node, &[]);
        let error = started.expect_err("the node should refuse to start");
        assert_ne!(error.kind(), std::io::ErrorKind::TimedOut, "{error}");
        error.to_string()
    }

    /// Sets the binary that a node uses from its next start.
    pub fn set_binary(&mut self, node: usize, binary: &Path) {
        self.nodes.set_binary(node, binary);
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        self.nodes.kill(node).expect("the node should be killed");
    }

    /// Sends SIGTERM to a node, waits for it to shut down and returns its exit status.
    pub fn terminate(&mut self, node: usize) -> std::process::ExitStatus {
        signal(self.pid(node), "TERM");
        self.nodes.wait(node).expect("the node should exit")
    }

    /// Stops all nodes gracefully, so that their state databases are complete.
    pub fn terminate_all(&mut self) {
        for node in 0..self.len() {
            self.terminate(node);
        }
    }

    /// Kills a node and deletes its data directory.
    pub fn wipe(&mut self, node: usize) {
        self.kill(node);
        std::fs::remove_dir_all(self.dir.join(format!("data-{}", node + 1)))
            .expect("the data directory should be removed");
    }

    /// Returns whether a node has been started and has not been stopped through this struct.
    pub fn is_running(&self, node: usize) -> bool {
        self.nodes.is_running(node)
    }

    /// Returns whether a node's process has exited.
    pub fn has_exited(&self, node: usize) -> bool {
        self.nodes
            .process(node)
            .is_none_or(|child| has_exited(child.id()))
    }

    /// Waits for a node to exit and returns its status, or `None` if it was not started.
    pub fn exit_status(&mut self, node: usize) -> Option<std::process::ExitStatus> {
        self.nodes.wait(node)
    }

    /// Returns the process ID of a running node.
    pub fn pid(&self, node: usize) -> u32 {
        self.nodes.process(node).expect("the node should be running").id()
    }

    /// Runs the CLI as `caller`, with the endpoints of all nodes.
    pub fn cli(&self, caller: &str, args: &[&str]) -> Output {
        self.cli_with_endpoints(caller, &self.endpoints().join(","), args)
    }

    /// Runs the CLI as `caller`, with the endpoint of one node.
    pub fn cli_on(&self, node: usize, caller: &str, args: &[&str]) -> Output {
        self.cli_with_endpoints(caller, &self.endpoint(node), args)
    }

    /// Runs the CLI as `caller`, with a comma-separated list of endpoints.
    pub fn cli_with_endpoints(&self, caller: &str, endpoints: &str, args: &[&str]) -> Output {
        let Credentials { ca, cert, key } = self.credentials(caller);
        haltgate()
            .args(args)
            .env("HALTGATE_ENDPOINTS", endpoints)
            .env("HALTGATE_CA", ca)
            .env("HALTGATE_CERT", cert)
            .env("HALTGATE_KEY", key)
            .output()
            .expect("haltgate should run")
    }

    /// Runs the CLI, asserts that it succeeds and returns its JSON output.
    pub fn cli_json(&self, caller: &str, args: &[&str]) -> Value {
        self.cli_json_with_endpoints(caller, &self.endpoints().join(","), args)
    }

    /// Runs the CLI against one node, asserts that it succeeds and returns its JSON output.
    pub fn cli_json_on(&self, node: usize, caller: &str, args: &[&str]) -> Value {
        self.cli_json_with_endpoints(caller, &self.endpoint(node), args)
    }

    fn cli_json_with_endpoints(&self, caller: &str, endpoints: &str, args: &[&str]) -> Value {
        let mut with_output = args.to_vec();
        with_output.extend(["--output", "json"]);
        let output = self.cli_with_endpoints(caller, endpoints, &with_output);
        // Exit status 6 means that the command was applied, but to a scope that does not exist yet.
        assert!(
            matches!(output.status.code(), Some(0 | 6)),
            "{args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        serde_json::from_slice(&output.stdout).expect("the output should be JSON")
    }

    /// Sets the budget `total` of a scope such as `org/acme`, as the admin.
    pub fn set_budget(&self, scope: &str, dollars: &str) {
        self.cli_json(
            "admin",
            &["budget", "set", &format!("{scope}/budget/total"), dollars],
        );
    }

    /// Returns a node's local status, or `None` if the node does not respond. If `state_hash` is
    /// set, the status includes a hash of the node's whole state.
    pub fn status(&self, node: usize, state_hash: bool) -> Option<Value> {
        let mut args = vec!["status", "--local", "--output", "json", "--timeout", "2s"];
        if state_hash {
            args.push("--state-hash");
        }
        let output = self.cli_on(node, "admin", &args);
        // Exit status 7 means that the node responded, but is not ready.
        matches!(output.status.code(), Some(0 | 7))
            .then(|| serde_json::from_slice(&output.stdout).expect("the output should be JSON"))
    }

    /// Waits until a running node is the leader, and returns its index.
    pub fn wait_for_leader(&self) -> usize {
        let running: Vec<usize> = (0..self.len()).filter(|node| self.is_running(*node)).collect();
        self.wait_for("a leader", || self.find_leader(&running))
    }

    /// Returns the first of `nodes` that reports being the leader, if any.
    pub fn find_leader(&self, nodes: &[usize]) -> Option<usize> {
        nodes.iter().copied().find(|node| {
            self.status(*node, false)
                .is_some_and(|status| status["role"] == "leader")
        })
    }

    /// Waits until all running nodes have the same applied index and state, and returns the status
    /// of the first.
    pub fn wait_converged(&self) -> Value {
        self.wait_for("the nodes to converge", || {
            let statuses: Vec<Value> = (0..self.len())
                .filter(|node| self.is_running(*node))
                .map(|node| self.status(node, true))
                .collect::<Option<_>>()?;
            let first = statuses.first()?.clone();
            let same = |field: &str| statuses.iter().all(|status| status[field] == first[field]);
            let fields = [
                "applied_index",
                "head_sequence",
                "head_hash",
                "state_hash",
                "halt_epoch",
            ];
            fields.iter().all(|field| same(field)).then_some(first)
        })
    }

    /// Waits until the nodes have converged and have no background writes left. That is the case
    /// when every node's signing key is registered and every audit entry is sealed (signed).
    pub fn wait_idle(&self) -> Value {
        self.wait_for("the cluster to become idle", || {
            let chain = self.export_audit_chain(0);
            let keys = chain
                .iter()
                .filter(|entry| entry["kind"] == "key_registered")
                .count();
            // Count the keys before reading the status. A key that was registered after the status
            // was read would add two more log entries.
            let status = self.wait_converged();
            (keys >= self.len() && status["sealed_to"] == status["head_sequence"]).then_some(status)
        })
    }

    /// Polls until `poll` returns a value. On timeout, panics with `description` and the nodes'
    /// logs.
    pub fn wait_for<T>(&self, description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(found) = poll() {
                return found;
            }
            let logs = || {
                (0..self.len())
                    .map(|node| self.log_tail(node))
                    .collect::<Vec<_>>()
                    .join("\n")
            };
            assert!(
                Instant::now() < deadline,
                "timed out after {WAIT_TIMEOUT:?} waiting for {description}\n{}",
                logs()
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Exports a node's audit log, checks it with `haltgate audit verify` and returns its entries.
    /// The files `export-ID.jsonl` and `keys-ID.json`, where ID is the node ID, remain in the
    /// cluster's directory.
    pub fn export_audit_chain(&self, node: usize) -> Vec<AuditEntry> {
        let file = self.dir.join(format!("export-{}.jsonl", node + 1));
        let path = file
            .to_str()
            .expect("the path should be a valid string")
            .to_owned();
        let exported = self.cli_on(
            node,
            "cluster_auditor",
            &["audit", "export", "--to", &path, "--timeout", "30s"],
        );
        assert!(
            exported.status.success(),
            "export: {}",
            String::from_utf8_lossy(&exported.stderr)
        );
        let keys = self.cli_on(
            node,
            "cluster_auditor",
            &["audit", "key", "list", "--output", "json", "--timeout", "30s"],
        );
        let keys_file = self.dir.join(format!("keys-{}.json", node + 1));
        std::fs::write(&keys_file, keys.stdout).expect("the keys file should be writable");
        let entries = crate::audit_export::read(&file);
        let verified = haltgate()
            .args(["audit", "verify", &path, "--keys"])
            .arg(keys_file)
            .arg("--replay")
            .output()
            .expect("haltgate should run");
        assert!(
            verified.status.success(),
            "verify: {}",
            String::from_utf8_lossy(&verified.stderr)
        );
        entries
    }

    /// Waits for the running nodes to converge, and returns their audit chains up to that point.
    ///
    /// Entries that background tasks append afterward are left out.
    pub fn converged_chains(&self) -> Vec<Vec<AuditEntry>> {
        let head = self.wait_converged()["head_sequence"]
            .as_u64()
            .expect("the sequence number should be an integer");
        let is_included =
            |line: &AuditEntry| line["sequence"].as_u64().is_some_and(|sequence| sequence <= head);
        (0..self.len())
            .filter(|node| self.is_running(*node))
            .map(|node| {
                self.export_audit_chain(node)
                    .into_iter()
                    .filter(is_included)
                    .collect()
            })
            .collect()
    }

    /// Returns a client that uses the endpoints of all nodes.
    pub fn client(&self, caller: &str) -> Client {
        self.impatient_client(&self.endpoints(), caller)
    }

    /// Returns a client that uses the endpoint of one node.
    pub fn client_on(&self, node: usize, caller: &str) -> Client {
        self.impatient_client(&[self.endpoint(node)], caller)
    }

    /// Returns a client that reports failures quickly, because long retries would hide them.
    fn impatient_client(&self, endpoints: &[String], caller: &str) -> Client {
        let client =
            Client::open(endpoints, &self.credentials(caller)).expect("the client should be created");
        client.deadline(Duration::from_millis(250)).report_rate_limits()
    }

    /// Returns a connection pool to one node, for RPCs that [`Client`] has no method for.
    pub fn pool_on(&self, node: usize, caller: &str) -> Pool {
        Pool::open(&[self.endpoint(node)], &self.credentials(caller))
            .expect("the connection pool should be created")
    }

    /// Issues a client certificate for `identity` and makes it available under the name `caller`.
    pub fn issue(&mut self, caller: &str, identity: &str) {
        let issued = haltgate()
            .args(["access", "pki", "issue", identity, "--name", caller, "--dir"])
            .arg(self.dir())
            .output()
            .expect("haltgate should run");
        assert!(
            issued.status.success(),
            "{}",
            String::from_utf8_lossy(&issued.stderr)
        );
        let file = |extension| self.dir().join(format!("{caller}.{extension}"));
        self.layout["clients"][caller] = json!({ "cert": file("crt"), "key": file("key") });
    }

    /// Returns the paths of the CA certificate and of a caller's certificate and key.
    pub fn credentials(&self, caller: &str) -> Credentials {
        let client = &self.layout["clients"][caller];
        let path = |value: &Value| PathBuf::from(value.as_str().expect("the path should be a valid string"));
        Credentials {
            ca: path(&self.layout["ca"]),
            cert: path(&client["cert"]),
            key: path(&client["key"]),
        }
    }

    /// Returns a node's gRPC address.
    pub fn endpoint(&self, node: usize) -> String {
        self.layout["nodes"][node]["grpc"]
            .as_str()
            .expect("the address should be valid")
            .to_owned()
    }

    /// Returns a node's peer address.
    pub fn peer(&self, node: usize) -> String {
        self.layout["nodes"][node]["peer"]
            .as_str()
            .expect("the address should be valid")
            .to_owned()
    }

    /// Returns the address of a node's health and metrics listener.
    pub fn http(&self, node: usize) -> String {
        self.layout["nodes"][node]["http"]
            .as_str()
            .expect("the address should be valid")
            .to_owned()
    }

    /// Returns the address of a node's HTTPS listener.
    pub fn https(&self, node: usize) -> String {
        let address = self.layout["nodes"][node]["https"].as_str();
        address.expect("the address should be valid").to_owned()
    }

    /// Returns the sum of all metric samples whose name starts with `name`, or `None` if the node
    /// does not respond.
    pub fn metric(&self, node: usize, name: &str) -> Option<f64> {
        let mut stream = std::net::TcpStream::connect(self.http(node)).ok()?;
        stream
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
            .ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        let values = text
            .lines()
            .filter(|line| line.starts_with(name) && !line.starts_with('#'));
        Some(
            values
                .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
                .sum(),
        )
    }

    /// Returns the gRPC addresses of all nodes.
    pub fn endpoints(&self) -> Vec<String> {
        (0..self.len()).map(|node| self.endpoint(node)).collect()
    }

    /// Returns the path of a node's configuration file.
    pub fn config(&self, node: usize) -> PathBuf {
        config(&self.layout, node)
    }

    /// Returns the end of a node's log.
    pub fn log_tail(&self, node: usize) -> String {
        self.nodes.log_tail(node)
    }
}

fn config(layout: &Value, node: usize) -> PathBuf {
    PathBuf::from(
        layout["nodes"][node]["config"]
            .as_str()
            .expect("the path should be a valid string"),
    )
}

/// Kills the nodes and deletes the directory. The directory is kept if the test failed.
impl Drop for Cluster {
    fn drop(&mut self) {
        for node in 0..self.len() {
            self.kill(node);
        }
        if !std::thread::panicking() {
            let _ignored = std::fs::remove_dir_all(&self.dir);
        }
    }
}

/// Returns whether a child process has exited, even if it has not been reaped yet.
pub fn has_exited(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The file has the form `PID (NAME) STATE ...`, and the state `Z` means that the process is a
    // zombie.
    stat.rsplit_once(") ")
        .is_none_or(|(_, rest)| rest.starts_with('Z'))
}

/// Returns the resident memory of a process in MiB.
pub fn memory_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))
        .expect("the process status should be readable");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line
        .expect("the process status should contain VmRSS")
        .trim()
        .trim_end_matches(" kB");
    kib.parse::<u64>().expect("the value should be a number") >> 10
}

/// Sends a signal, such as `"TERM"`, to a process.
pub fn signal(pid: u32, name: &str) {
    let sent = Command::new("kill")
        .args([&format!("-{name}"), &pid.to_string()])
        .status()
        .expect("kill should run");
    assert!(sent.success(), "kill -{name} {pid}");
}

/// Returns a command that runs the `haltgate` binary built with these tests.
pub fn haltgate() -> Command {
    Command::new(binary())
}

/// Returns the path of the `haltgate` binary built with these tests.
pub fn binary() -> PathBuf {
    built_binary("haltgate", "make build")
}

/// Returns the path of the second binary, which has failpoints and supports one more state machine
/// version for mixed-version tests.
pub fn next_binary() -> PathBuf {
    built_binary("../next/debug/haltgate", "make build-next")
}

fn built_binary(name: &str, build_command: &str) -> PathBuf {
    let current_exe = std::env::current_exe().expect("the path of this executable should be known");
    // The programs are in the profile's directory, and the test binaries are somewhere below it.
    let dir = current_exe
        .ancestors()
        .find(|dir| dir.ends_with("debug") || dir.ends_with("release"));
    let path = dir
        .expect("the executable should be in a target directory")
        .join(name);
    assert!(
        path.exists(),
        "{} is not built: run `{build_command}`",
        path.display()
    );
    path
}
