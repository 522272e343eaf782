//! `haltgate local-cluster`: generates the configurations, CA and certificates of a cluster on this
//! machine, without starting it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use time::Duration;

use crate::args::{LocalCluster, Output};
use crate::command::access::pki::{CertificateAuthority, CertificateSpec, Files, create_private_dir};
use crate::error::{CliError, file_error};

/// The distance between the ports of consecutive nodes.
const PORT_STEP: u16 = 10;
const LOOPBACK: &str = "127.0.0.1";
const CERTIFICATE_LIFETIME: Duration = Duration::days(365);

/// The files and addresses of a generated cluster.
#[derive(Debug, Clone)]
pub struct Layout {
    pub nodes: Vec<Node>,
    pub ca: PathBuf,
    pub clients: BTreeMap<&'static str, Client>,
}

#[derive(Debug, Clone)]
pub struct Node {
    pub id: u16,
    pub config: PathBuf,
    pub grpc: String,
    pub peer: String,
    pub http: String,
    pub https: String,
}

#[derive(Debug, Clone)]
pub struct Client {
    pub files: Files,
    pub org: Option<&'static str>,
    pub agent: Option<&'static str>,
}

/// One node's ports.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    pub grpc: u16,
    pub peer: u16,
    pub http: u16,
    pub https: u16,
}

pub fn run(args: &LocalCluster, output: Output) -> Result<(), CliError> {
    let layout = write(&args.dir, &ports(args.base_port, args.nodes)?, "")?;
    match output {
        Output::Json => crate::output::outln!("{}", layout.to_json()),
        Output::Table => {
            for node in &layout.nodes {
                crate::output::outln!("haltgate server --config {} &", node.config.display());
            }
            if let Some(first) = layout.nodes.first() {
                crate::output::outln!("haltgate init --config {}", first.config.display());
            }
            crate::output::outln!(
                ". {}    # sets the connection variables for a cluster admin",
                args.dir.join("env").display()
            );
        }
    }
    Ok(())
}

/// Returns the ports of each node, starting at `base`. If `base` is 0, free ports are selected.
pub fn ports(base: u16, nodes: u16) -> Result<Vec<Ports>, CliError> {
    match base {
        0 => free_ports(usize::from(nodes)),
        base => consecutive_ports(base, nodes)
            .ok_or_else(|| CliError::usage(format!("--base-port {base} is too high for {nodes} nodes"))),
    }
}

/// Returns `None` if a port would exceed 65535.
fn consecutive_ports(base: u16, nodes: u16) -> Option<Vec<Ports>> {
    let ports = (0..nodes).map(|node| {
        let grpc = base.checked_add(node.checked_mul(PORT_STEP)?)?;
        Some(Ports {
            grpc,
            peer: grpc.checked_add(1)?,
            http: grpc.checked_add(2)?,
            https: grpc.checked_add(3)?,
        })
    });
    ports.collect()
}

/// Returns ports that are currently unused.
pub fn free_ports(nodes: usize) -> Result<Vec<Ports>, CliError> {
    let ports = local::free_ports(nodes.saturating_mul(4));
    let ports = ports.map_err(|error| CliError::failure(format!("cannot find free ports: {error}")))?;
    let (groups, _) = ports.as_chunks::<4>();
    let to_ports = |&[grpc, peer, http, https]: &[u16; 4]| Ports {
        grpc,
        peer,
        http,
        https,
    };
    Ok(groups.iter().map(to_ports).collect())
}

/// Writes the cluster's files to `dir`. `settings` is appended to each node's configuration.
pub fn write(dir: &Path, ports: &[Ports], settings: &str) -> Result<Layout, CliError> {
    create_private_dir(&dir.join("clients"))?;
    let dir = &dir.canonicalize().map_err(file_error(dir))?;
    let authority = CertificateAuthority::create(dir)?;
    let hosts = [LOOPBACK.to_owned(), "localhost".to_owned()];
    let mut nodes = Vec::new();
    for (id, ports) in (1_u16..).zip(ports) {
        let name = format!("node-{id}");
        let identity = format!("node/{id}");
        authority.issue(
            &CertificateSpec {
                identity: &identity,
                agents: &[],
                hosts: &hosts,
                lifetime: CERTIFICATE_LIFETIME,
                replace: false,
            },
            &dir.join(&name),
        )?;
        nodes.push(Node {
            id,
            config: dir.join(format!("{name}.toml")),
            grpc: format!("{LOOPBACK}:{}", ports.grpc),
            peer: format!("{LOOPBACK}:{}", ports.peer),
            http: format!("{LOOPBACK}:{}", ports.http),
            https: format!("{LOOPBACK}:{}", ports.https),
        });
    }
    for node in &nodes {
        std::fs::write(&node.config, configuration(node, &nodes, settings))
            .map_err(file_error(&node.config))?;
    }
    let clients = clients(&authority, &dir.join("clients"))?;
    let layout = Layout {
        nodes,
        ca: authority.cert_path(),
        clients,
    };
    let environment = dir.join("env");
    std::fs::write(&environment, layout.environment()).map_err(file_error(&environment))?;
    Ok(layout)
}

fn configuration(node: &Node, nodes: &[Node], settings: &str) -> String {
    let Node {
        id,
        grpc,
        peer,
        http,
        https,
        ..
    } = node;
    let mut text = format!(
        "# A node of a local cluster. docs/reference/configuration.md describes every setting.\n\n\
         [node]\nid = {id}\ndata_dir = \"data-{id}\"\n\n\
         [listen]\ngrpc = \"{grpc}\"\npeer = \"{peer}\"\nhttp = \"{http}\"\nhttps = \"{https}\"\n\n\
         [tls]\nca = \"ca.crt\"\ncert = \"node-{id}.crt\"\nkey = \"node-{id}.key\"\n"
    );
    for Node {
        id, grpc, peer, http, ..
    } in nodes
    {
        // Writing to a `String` cannot fail.
        let _ = write!(
            text,
            "\n[[cluster.members]]\nid = {id}\ngrpc = \"{grpc}\"\npeer = \"{peer}\"\nhttp = \"{http}\"\n"
        );
    }
    text.push_str(settings);
    text
}

/// Issues a client certificate for each role.
fn clients(authority: &CertificateAuthority, dir: &Path) -> Result<BTreeMap<&'static str, Client>, CliError> {
    let bench_agents = ["agt-*".to_owned()];
    let mut clients = BTreeMap::new();
    let mut issue = |name: &'static str, identity: &str, org, agent| {
        let agents: &[String] = if name == "sidecar" { &bench_agents } else { &[] };
        let spec = CertificateSpec {
            identity,
            agents,
            hosts: &[],
            lifetime: CERTIFICATE_LIFETIME,
            replace: false,
        };
        let files = authority.issue(&spec, &dir.join(name))?;
        clients.insert(name, Client { files, org, agent });
        Ok::<(), CliError>(())
    };
    issue("agent", "org/acme/agent/bot-1", Some("acme"), Some("bot-1"))?;
    issue("agent2", "org/acme/agent/bot-2", Some("acme"), Some("bot-2"))?;
    issue("other", "org/globex/agent/bot-1", Some("globex"), Some("bot-1"))?;
    issue("operator", "org/acme/operator/olga", Some("acme"), None)?;
    issue("approver", "org/acme/approver/ada", Some("acme"), None)?;
    issue("auditor", "org/acme/auditor/aki", Some("acme"), None)?;
    issue("cluster_operator", "cluster/operator/omar", None, None)?;
    issue("cluster_auditor", "cluster/auditor/ayo", None, None)?;
    issue("admin", "cluster/admin/root", None, None)?;
    issue("sidecar", "org/org-0001/sidecar/bench", Some("org-0001"), None)?;
    Ok(clients)
}

impl Layout {
    fn to_json(&self) -> Value {
        let nodes: Vec<Value> = self
            .nodes
            .iter()
            .map(|node| {
                json!({
                    "id": node.id, "config": node.config, "grpc": node.grpc, "peer": node.peer, "http": node.http,
                    "https": node.https,
                })
            })
            .collect();
        let clients: serde_json::Map<String, Value> = self
            .clients
            .iter()
            .map(|(name, client)| {
                let mut value = json!({ "cert": client.files.cert, "key": client.files.key });
                if let Some(value) = value.as_object_mut() {
                    for (key, text) in [("org", client.org), ("agent", client.agent)] {
                        if let Some(text) = text {
                            value.insert(key.to_owned(), json!(text));
                        }
                    }
                }
                ((*name).to_owned(), value)
            })
            .collect();
        json!({ "nodes": nodes, "ca": self.ca, "clients": clients })
    }

    /// Returns the gRPC addresses of the nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.grpc.clone()).collect()
    }

    /// Returns the credentials of the client called `name`.
    pub fn credentials(&self, name: &str) -> Result<client::Credentials, CliError> {
        let client = self
            .clients
            .get(name)
            .ok_or_else(|| CliError::failure(format!("the local cluster has no client named {name}")))?;
        Ok(client::Credentials {
            ca: self.ca.clone(),
            cert: client.files.cert.clone(),
            key: client.files.key.clone(),
        })
    }

    fn environment(&self) -> String {
        let mut text = format!(
            "export HALTGATE_ENDPOINTS='{}'\nexport HALTGATE_CA='{}'\n",
            self.endpoints().join(","),
            self.ca.display()
        );
        if let Some(admin) = self.clients.get("admin") {
            let _ = write!(
                text,
                "export HALTGATE_CERT='{}'\nexport HALTGATE_KEY='{}'\n",
                admin.files.cert.display(),
                admin.files.key.display()
            );
        }
        text
    }
}
