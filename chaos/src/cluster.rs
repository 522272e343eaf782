//! A cluster of real processes in a directory of its own.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use client::{Client, Credentials, Pool};
use local::Nodes;
use serde_json::{Value, json};

use crate::audit_export::Line;

/// How long anything that must happen may take.
pub const PATIENCE: Duration = Duration::from_secs(30);
const STEP: Duration = Duration::from_millis(20);

/// The processes, and where their files are.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    layout: Value,
    nodes: Nodes,
}

impl Cluster {
    /// Starts and forms a cluster; `settings` are further lines of every node's configuration.
    pub fn form(nodes: usize, settings: &str) -> Self {
        let mut cluster = Self::lay_out(nodes, settings);
        cluster.begin();
        cluster
    }

    /// Starts all nodes, and forms the cluster.
    pub fn begin(&mut self) {
        for node in 0..self.len() {
            self.start(node);
        }
        self.init();
    }

    /// Forms the cluster of nodes that run.
    pub fn init(&self) {
        let formed = haltgate()
            .args(["init", "--config"])
            .arg(self.config(0))
            .output()
            .expect("haltgate init runs");
        assert!(
            formed.status.success(),
            "init: {}",
            String::from_utf8_lossy(&formed.stderr)
        );
    }

    /// Writes a cluster's files; starts nothing.
    pub fn lay_out(nodes: usize, settings: &str) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        // Process ids come again, each run of `chaos` has 1, and a failed test leaves its folder.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let name = format!(
            "haltgate-chaos-{}-{number}-{}",
            std::process::id(),
            now.as_nanos()
        );
        let dir = std::env::temp_dir().join(name);
        let laid_out = haltgate()
            .arg("local-cluster")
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
            .expect("haltgate local-cluster runs");
        assert!(
            laid_out.status.success(),
            "local-cluster: {}",
            String::from_utf8_lossy(&laid_out.stderr)
        );
        let layout: Value = serde_json::from_slice(&laid_out.stdout).expect("local-cluster prints JSON");
        let configs = (0..nodes).map(|node| config(&layout, node));
        let cluster = Self {
            nodes: Nodes::new(&dir, &binary(), configs),
            dir,
            layout,
        };
        for node in 0..nodes {
            let path = cluster.config(node);
            let text = std::fs::read_to_string(&path).expect("a configuration");
            std::fs::write(&path, format!("{text}\n{settings}")).expect("a configuration");
        }
        cluster
    }

    /// Before anything is started: a node listens at another address than loopback, and has its data elsewhere.
    pub fn house(&mut self, node: usize, host: &str, data: &Path) {
        let own = format!("\"data-{}\"", node + 1);
        let mut changes = vec![(own, format!("\"{}\"", data.display()))];
        for door in ["grpc", "peer", "http", "https"] {
            let address = &mut self.layout["nodes"][node][door];
            let before = address.to_string();
            *address = json!(address.as_str().expect("an address").replace("127.0.0.1", host));
            changes.push((before, address.to_string()));
        }
        for path in (0..self.len()).map(|node| self.config(node)) {
            let text = std::fs::read_to_string(&path).expect("a configuration");
            let text = changes
                .iter()
                .fold(text, |text, (from, to)| text.replace(from, to));
            std::fs::write(&path, text).expect("a configuration");
        }
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Starts a node and waits until it says that it is ready.
    pub fn start(&mut self, node: usize) {
        self.start_with(node, &[]);
    }

    /// Starts a node under another program, such as `strace -f`.
    pub fn start_with(&mut self, node: usize, program: &[&str]) {
        let started = self.nodes.start(node, program);
        started.unwrap_or_else(|error| panic!("node {}: {error}", node + 1));
    }

    /// Starts a node that is to refuse, and gives what it logged last.
    pub fn start_refused(&mut self, node: usize) -> String {
        let started = self.nodes.start(node, &[]);
        let refusal = started.expect_err("a node that may not start");
        assert_ne!(refusal.kind(), std::io::ErrorKind::TimedOut, "{refusal}");
        refusal.to_string()
    }

    /// From its next start on, a node is run by another binary.
    pub fn run_by(&mut self, node: usize, binary: &Path) {
        self.nodes.run_by(node, binary);
    }

    /// SIGKILL.
    pub fn kill(&mut self, node: usize) {
        self.nodes.kill(node).expect("a node is killed");
    }

    /// SIGTERM; gives the exit status once it has drained.
    pub fn terminate(&mut self, node: usize) -> std::process::ExitStatus {
        signal(self.pid(node), "TERM");
        self.nodes.wait(node).expect("a node ends")
    }

    /// Removes a node's data: it comes back as a new one.
    pub fn wipe(&mut self, node: usize) {
        self.kill(node);
        std::fs::remove_dir_all(self.dir.join(format!("data-{}", node + 1))).expect("its data");
    }

    pub fn runs(&self, node: usize) -> bool {
        self.nodes.runs(node)
    }

    /// Whether a node that was started has ended by itself.
    pub fn ended(&self, node: usize) -> bool {
        self.nodes.process(node).is_none_or(|child| has_ended(child.id()))
    }

    /// How a node that has ended by itself did so.
    pub fn exit_status(&mut self, node: usize) -> Option<std::process::ExitStatus> {
        self.nodes.wait(node)
    }

    /// The process id of a running node.
    pub fn pid(&self, node: usize) -> u32 {
        self.nodes.process(node).expect("a running node").id()
    }

    /// Runs the binary as a client of the layout; gives what it printed and how it ended.
    pub fn cli(&self, who: &str, args: &[&str]) -> Output {
        self.cli_at(who, &self.endpoints().join(","), args)
    }

    /// The same, asking one node only.
    pub fn cli_of(&self, node: usize, who: &str, args: &[&str]) -> Output {
        self.cli_at(who, &self.endpoint(node), args)
    }

    /// The same, asking the nodes of a list in its order.
    pub fn cli_at(&self, who: &str, endpoints: &str, args: &[&str]) -> Output {
        let Credentials { ca, cert, key } = self.credentials(who);
        haltgate()
            .args(args)
            .env("HALTGATE_ENDPOINTS", endpoints)
            .env("HALTGATE_CA", ca)
            .env("HALTGATE_CERT", cert)
            .env("HALTGATE_KEY", key)
            .output()
            .expect("haltgate runs")
    }

    /// Runs the binary and expects it to succeed; gives its JSON.
    pub fn json(&self, who: &str, args: &[&str]) -> Value {
        self.json_at(who, &self.endpoints().join(","), args)
    }

    /// The same, asking one node only.
    pub fn json_of(&self, node: usize, who: &str, args: &[&str]) -> Value {
        self.json_at(who, &self.endpoint(node), args)
    }

    fn json_at(&self, who: &str, endpoints: &str, args: &[&str]) -> Value {
        let mut with_output = args.to_vec();
        with_output.extend(["--output", "json"]);
        let output = self.cli_at(who, endpoints, &with_output);
        // 6: done, to a name of which nothing is there.
        assert!(
            matches!(output.status.code(), Some(0 | 6)),
            "{args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    /// Sets a budget, as the admin.
    pub fn fund(&self, scope: &str, dollars: &str) {
        self.json("admin", &["budget", "set", scope, dollars]);
    }

    /// What a node says of itself; none while it does not answer.
    pub fn status(&self, node: usize, state_hash: bool) -> Option<Value> {
        let mut args = vec!["status", "--local", "--output", "json", "--timeout", "2s"];
        if state_hash {
            args.push("--state-hash");
        }
        let output = self.cli_of(node, "admin", &args);
        output
            .status
            .success()
            .then(|| serde_json::from_slice(&output.stdout).expect("JSON"))
    }

    /// Waits for a node that leads.
    pub fn leader(&self) -> usize {
        let running: Vec<usize> = (0..self.len()).filter(|node| self.runs(*node)).collect();
        self.wait_for("a leader", || self.leads(&running))
    }

    /// Which of these nodes leads now; none where none does.
    pub fn leads(&self, nodes: &[usize]) -> Option<usize> {
        nodes.iter().copied().find(|node| {
            self.status(*node, false)
                .is_some_and(|status| status["role"] == "leader")
        })
    }

    /// Waits until every running node has applied the same, and gives their common status.
    pub fn wait_even(&self) -> Value {
        self.wait_for("equal nodes", || {
            let statuses: Vec<Value> = (0..self.len())
                .filter(|node| self.runs(*node))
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

    /// Waits until the nodes are equal and have nothing left to do by themselves: every node's key is registered,
    /// and every entry is sealed.
    pub fn wait_quiet(&self) -> Value {
        self.wait_for("a quiet cluster", || {
            let chain = self.chain(0);
            let keys = chain
                .iter()
                .filter(|entry| entry["kind"] == "key_registered")
                .count();
            // The keys first: one that comes after the status was taken would be two more log entries.
            let status = self.wait_even();
            (keys >= self.len() && status["sealed_to"] == status["head_sequence"]).then_some(status)
        })
    }

    /// Waits for something to be there.
    pub fn wait_for<T>(&self, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(found) = look() {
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
                "{what}: not within {PATIENCE:?}\n{}",
                logs()
            );
            std::thread::sleep(STEP);
        }
    }

    /// One node's whole audit log, checked offline first.
    pub fn chain(&self, node: usize) -> Vec<Line> {
        let file = self.dir.join(format!("export-{}.jsonl", node + 1));
        let path = file.to_str().expect("a path").to_owned();
        let exported = self.cli_of(
            node,
            "cluster_auditor",
            &["audit", "export", "--to", &path, "--timeout", "30s"],
        );
        assert!(
            exported.status.success(),
            "export: {}",
            String::from_utf8_lossy(&exported.stderr)
        );
        let keys = self.cli_of(
            node,
            "cluster_auditor",
            &["audit", "key", "list", "--output", "json", "--timeout", "30s"],
        );
        let known = self.dir.join(format!("keys-{}.json", node + 1));
        std::fs::write(&known, keys.stdout).expect("a file of keys");
        let entries = crate::audit_export::read(&file);
        // Beside a release before version 10 there are none.
        let has_facts = |entry: &Line| entry["facts"].as_str().is_some_and(|facts| !facts.is_empty());
        let verified = haltgate()
            .args(["audit", "verify", &path, "--keys"])
            .arg(known)
            .args(entries.iter().any(has_facts).then_some("--replay"))
            .output()
            .expect("haltgate runs");
        assert!(
            verified.status.success(),
            "verify: {}",
            String::from_utf8_lossy(&verified.stderr)
        );
        entries
    }

    /// The chains of all running nodes once these are equal, as far as they were then: entries that a node writes by
    /// itself afterwards (seals wait for no caller) are not part of it.
    pub fn even_chains(&self) -> Vec<Vec<Line>> {
        let even = self.wait_even()["head_sequence"].as_u64().expect("a sequence");
        let upto = |line: &Line| line["sequence"].as_u64().is_some_and(|sequence| sequence <= even);
        (0..self.len())
            .filter(|node| self.runs(*node))
            .map(|node| self.chain(node).into_iter().filter(upto).collect())
            .collect()
    }

    pub fn client(&self, who: &str) -> Client {
        Client::open(&self.endpoints(), &self.credentials(who)).expect("a client")
    }

    /// A client that knows one node only.
    pub fn client_of(&self, node: usize, who: &str) -> Client {
        Client::open(&[self.endpoint(node)], &self.credentials(who)).expect("a client")
    }

    /// Connections for RPCs that the client crate has none for.
    pub fn pool_of(&self, node: usize, who: &str) -> Pool {
        Pool::open(&[self.endpoint(node)], &self.credentials(who)).expect("a pool")
    }

    /// One person more, with a certificate of their own.
    pub fn issue(&mut self, who: &str, identity: &str) {
        let issued = haltgate()
            .args(["pki", "issue", identity, "--name", who, "--dir"])
            .arg(self.dir())
            .output()
            .expect("haltgate runs");
        assert!(
            issued.status.success(),
            "{}",
            String::from_utf8_lossy(&issued.stderr)
        );
        let file = |end| self.dir().join(format!("{who}.{end}"));
        self.layout["clients"][who] = json!({ "cert": file("crt"), "key": file("key") });
    }

    pub fn credentials(&self, who: &str) -> Credentials {
        let client = &self.layout["clients"][who];
        let path = |value: &Value| PathBuf::from(value.as_str().expect("a path"));
        Credentials {
            ca: path(&self.layout["ca"]),
            cert: path(&client["cert"]),
            key: path(&client["key"]),
        }
    }

    pub fn endpoint(&self, node: usize) -> String {
        self.layout["nodes"][node]["grpc"]
            .as_str()
            .expect("an address")
            .to_owned()
    }

    pub fn peer(&self, node: usize) -> String {
        self.layout["nodes"][node]["peer"]
            .as_str()
            .expect("an address")
            .to_owned()
    }

    pub fn http(&self, node: usize) -> String {
        self.layout["nodes"][node]["http"]
            .as_str()
            .expect("an address")
            .to_owned()
    }

    pub fn https(&self, node: usize) -> String {
        let address = self.layout["nodes"][node]["https"].as_str();
        address.expect("an address").to_owned()
    }

    /// The sum of a metric of a node; none while it does not answer.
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

    pub fn endpoints(&self) -> Vec<String> {
        (0..self.len()).map(|node| self.endpoint(node)).collect()
    }

    pub fn config(&self, node: usize) -> PathBuf {
        config(&self.layout, node)
    }

    /// The end of what a node logged.
    pub fn log_tail(&self, node: usize) -> String {
        self.nodes.log_end(node)
    }
}

fn config(layout: &Value, node: usize) -> PathBuf {
    PathBuf::from(layout["nodes"][node]["config"].as_str().expect("a path"))
}

/// Ends what was started here, and nothing else; a failed test keeps its files.
impl Drop for Cluster {
    fn drop(&mut self) {
        for node in 0..self.len() {
            self.kill(node);
        }
        if !std::thread::panicking() {
            let _gone_already = std::fs::remove_dir_all(&self.dir);
        }
    }
}

/// Whether a process of ours has ended, though nobody has waited for it yet.
pub fn has_ended(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_none_or(|(_, rest)| rest.starts_with('Z'))
}

/// MiB that a process has in memory.
pub fn memory_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a status");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.expect("its memory").trim().trim_end_matches(" kB");
    kib.parse::<u64>().expect("a number") >> 10
}

/// Sends a signal to a process of ours.
pub fn signal(pid: u32, name: &str) {
    let sent = Command::new("kill")
        .args([&format!("-{name}"), &pid.to_string()])
        .status()
        .expect("kill runs");
    assert!(sent.success(), "kill -{name} {pid}");
}

/// The binary that was built with these tests.
pub fn haltgate() -> Command {
    Command::new(binary())
}

pub fn binary() -> PathBuf {
    built("haltgate", "make build")
}

/// The same sources with one version of the rules more, made up for tests of two builds in one cluster.
pub fn next_binary() -> PathBuf {
    built("../next/debug/haltgate", "make build-next")
}

fn built(name: &str, how: &str) -> PathBuf {
    let own = std::env::current_exe().expect("this program's path");
    // Tests are one folder further down than programs.
    let folder = own.ancestors().skip(1).find(|folder| !folder.ends_with("deps"));
    let path = folder.expect("the target folder").join(name);
    assert!(path.exists(), "{} is not built: run `{how}`", path.display());
    path
}
