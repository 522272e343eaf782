//! Every setting of a node, its default, and why it is that. One TOML file < `HALTGATE_…` variables < flags.
//!
//! A key that is not known is an error: a limit with a typo in its name limits nothing.

pub(crate) mod env;
pub(crate) mod guard;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use machine::Guard;
use serde::Deserialize;
use store::Member;

use crate::config::env::Keys;
use crate::config::guard::GuardSection;
use crate::http::oidc::{ClaimMapping, ClaimNames};

/// Places that a `PreExecStream` takes among the streams: its answers come without end, and may be left unread.
pub const PRE_EXEC_STREAM_WEIGHT: usize = 16;

/// A node's settings. Paths are relative to the folder of the file.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    pub node: NodeSection,
    #[serde(default)]
    pub listen: ListenSection,
    pub tls: TlsSection,
    #[serde(default)]
    pub cluster: ClusterSection,
    /// The default guard that a cluster begins with; afterwards it is replicated, and this is not read. Its keys
    /// are those of `GuardConfig` (shackle.proto), their defaults those of `machine::Guard`.
    #[serde(default)]
    pub guard: GuardSection,
    #[serde(default)]
    pub limits: LimitsSection,
    #[serde(default)]
    pub audit: AuditSection,
    #[serde(default)]
    pub timing: TimingSection,
    #[serde(default)]
    pub raft: RaftSection,
    #[serde(default)]
    pub log: LogSection,
    #[serde(default)]
    pub traces: TracesSection,
    #[serde(default)]
    pub console: ConsoleSection,
    /// Where people hear of held calls and of the kill switch (docs/how-to/send-notifications.md).
    #[serde(default)]
    pub channel: Vec<channels::ChannelConfig>,
}

/// Declares a section of the file. A row reads: key, type, and the default where every key of the section has one.
macro_rules! section {
    ($(#[$default:meta])? $section:literal $name:ident $($(#[$meta:meta])* $key:ident: $type:ty;)*) => {
        #[derive(Debug, Clone, Deserialize)]
        #[serde(deny_unknown_fields)]
        $(#[$default])?
        pub struct $name { $($(#[$meta])* pub $key: $type,)* }

        impl $name {
            const KEYS: Keys = ($section, &[$((stringify!($key), <$type as FromVariable>::IS_TEXT)),*]);
        }
    };
    ($section:literal $name:ident $($(#[$meta:meta])* $key:ident: $type:ty = $default:expr;)*) => {
        section! { #[serde(default)] $section $name $($(#[$meta])* $key: $type;)* }

        impl Default for $name {
            fn default() -> Self {
                Self { $($key: $default,)* }
            }
        }
    };
}

/// Of two names that a variable begins with, the longer one stands first.
const SECTIONS: [Keys; 13] = [
    NodeSection::KEYS,
    ListenSection::KEYS,
    TlsSection::KEYS,
    ClusterSection::KEYS,
    (env::GUARD, &[]),
    LimitsSection::KEYS,
    AuditSection::KEYS,
    TimingSection::KEYS,
    RaftSection::KEYS,
    LogSection::KEYS,
    TracesSection::KEYS,
    OidcSection::KEYS,
    ConsoleSection::KEYS,
];

/// How a variable says a value: as the text itself, or as it would stand in the file.
trait FromVariable {
    const IS_TEXT: bool;
}

macro_rules! from_variable {
    ($is_text:literal: $($type:ty),*) => { $(impl FromVariable for $type { const IS_TEXT: bool = $is_text; })* };
}

from_variable! { true: String, PathBuf, SocketAddr, LogFormat, Option<String>, Option<PathBuf>, Option<SocketAddr> }
from_variable! { false: bool, f64, u32, u64, usize, Option<u32>, Vec<String>, Vec<MemberEntry> }
from_variable! { false: Option<OidcSection>, ClaimNames, Vec<ClaimMapping> }

section! { "node" NodeSection
    /// Names a place in the cluster: the id of the node certificate.
    id: u32;
    /// What people call the node, in its log lines; decides nothing.
    #[serde(default)]
    name: String;
    /// Where the log, the state and the chain live; of this node alone.
    data_dir: PathBuf;
    /// MiB that must be free on its disk, or agents' calls are refused; operators' orders are not. Left out: a fifth of
    /// the disk, at most 2,048.
    #[serde(default)]
    min_free_disk_mib: Option<u32>;
}

section! { "listen" ListenSection
    /// Agents, operators and auditors (mutual TLS). 9000: SP/1.0's port.
    grpc: SocketAddr = any(9000);
    /// Agents that speak HTTP and JSON (docs/reference/http.md), with a key or a certificate; 8443 is usual. Default: none.
    https: Option<SocketAddr> = None;
    /// A Unix socket for agents on this machine: what `listen.https` serves, with a key and without TLS. Default: none.
    socket: Option<PathBuf> = None;
    /// The other nodes (mutual TLS, node certificates only).
    peer: SocketAddr = any(9001);
    /// Probes and metrics: no identity, no content. Of this machine alone, unless an address says otherwise: in
    /// Kubernetes, where probes come from outside the pod, `0.0.0.0:9091`.
    http: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9091);
    /// What others are told instead of `listen.grpc`. Default: this node's entry in `cluster.members`.
    advertise_grpc: Option<String> = None;
    /// The same for `listen.peer`.
    advertise_peer: Option<String> = None;
    /// The same for `listen.http`.
    advertise_http: Option<String> = None;
}

section! { "tls" TlsSection
    /// Authorities (PEM) that clients' and nodes' certificates come from.
    ca: PathBuf;
    /// This node's certificate chain (PEM): serves both ports, and is shown to other nodes.
    cert: PathBuf;
    /// Its key (PEM).
    key: PathBuf;
    /// Lists of revoked certificates (PEM) of the authorities; an authority without one has revoked none, and one name
    /// stands for one authority. A list that this node's own certificate does not pass is not used. Default: none.
    crl: Option<PathBuf>;
    /// The `spiffe://` domain that identities are of.
    #[serde(default = "trust_domain")]
    trust_domain: String;
}

section! { "cluster" ClusterSection
    /// Who forms the cluster, this node included; and whom a wiped node asks to be taken in again.
    members: Vec<MemberEntry> = Vec::new();
    /// Forms the cluster without `haltgate init`, once: the listed node with the lowest id does it.
    bootstrap: bool = false;
    /// Whether an organization without an account may spend without limit; read when the cluster is formed.
    /// Off: forgetting a budget shows at the first call instead of on the bill.
    allow_unbudgeted_organizations: bool = false;
    /// Whether what lets something go on needs its person's signature; read when the cluster is formed. On: a node's key is not
    /// everybody's.
    require_signed_commands: bool = true;
    /// People who cannot sign, and for whom a node's word is enough; read when the cluster is formed.
    signing_exempt: Vec<String> = Vec::new();
}

section! { "limits" LimitsSection
    /// Largest message, bytes. 1 MiB: SP/1.0.
    message_bytes: usize = 1024 * 1024;
    /// Largest PreExec, bytes. 64 KiB: parameters of a tool call; larger ones go by their digest.
    pre_exec_bytes: usize = 64 * 1024;
    /// What one agent's or sidecar's identity may have recorded a second at this node; 0 is no limit. 5,000: a sidecar
    /// speaks for a host full of agents, and one of them alone does not fill the log.
    calls_per_second_per_identity: u32 = 5_000;
    /// PreExec a second for one session at this node; 0 is no limit. 1,000: SP/1.0.
    calls_per_second_per_session: u32 = 1_000;
    /// Register a second for one identity at one peer address, at this node; 0 is no limit. 10: SP/1.0.
    registers_per_second_per_address: u32 = 10;
    /// Agents' calls that this node has under way. 2,048: twice what the leader's queue holds, so that the
    /// queue is what says no first. Operators' calls are not counted.
    in_flight: usize = 2_048;
    /// What a single PreExec may wait under lasting overload, milliseconds; 0 sheds no load. 100: agents give up after 250.
    overload_wait_ms: u64 = 100;
    /// Questions of one PreExecStream under way; more wait in the stream. 256: a whole batch.
    stream_in_flight: usize = 256;
    /// Connections of one port, handshakes included. 4,096: a file descriptor and some 50 KiB each.
    connections: usize = 4_096;
    /// Answers that are streams, under way on this node; a `PreExecStream` counts as 16.
    streams: usize = 4_096;
    /// MiB of memory for what is on the disk as well: the newest log entries, rows, RocksDB's blocks and buffers. They fill
    /// with use, and then stay.
    cache_mib: usize = 1_024;
    /// Deadline of a call whose client names none, milliseconds. 2,000: longer than an election takes.
    deadline_ms: u64 = 2_000;
    /// Longest deadline that a client may name, milliseconds.
    deadline_max_ms: u64 = 60_000;
}

section! { "audit" AuditSection
    /// File of this node's secret signing key: 64 hexadecimal digits, readable by its owner only. Default:
    /// `audit.key` in the data directory, made at the first start.
    signing_key: Option<PathBuf> = None;
}

section! { "timing" TimingSection
    /// How often a leader is heard from, milliseconds. 150: six in the shortest silence before an election.
    heartbeat_ms: u64 = 150;
    /// Shortest silence before an election, milliseconds. 1,000: a slow fsync must not unseat a leader.
    election_min_ms: u64 = 1_000;
    /// Longest such silence, milliseconds. 1,200: drawn between the two, so that candidates differ. Half of it is how
    /// long nobody may vote against a leader that was heard from, so it is below twice `election_min_ms`.
    election_max_ms: u64 = 1_200;
}

section! { "raft" RaftSection
    /// Applied log entries after which a snapshot is built. 100,000: some seconds at full rate, minutes else.
    snapshot_every: u64 = 100_000;
    /// Applied log entries kept behind a snapshot. 100,000: a follower that is less far behind needs no
    /// snapshot, and what is purged is far from what is applied.
    retained_entries: u64 = 100_000;
    /// MiB of the log, beyond which entries are only in snapshots. 1,024: a tenth of a small disk; half of it is what a
    /// restart may have to read. Held where `raft.log_kept` is not above `raft.snapshot_every`.
    log_mib: u64 = 1_024;
    /// Hours that an entry may stay in the log. 24: what the state has forgotten is not kept for long beside it.
    log_hours: u64 = 24;
}

section! { "log" LogSection
    /// What the process logs: `error`, `warn`, `info`, `debug`, `trace`, or directives such as `cluster=debug`.
    /// openraft tells of every step at `info`: more than all the rest, and at `warn` of every message that a node which is
    /// away does not answer.
    level: String = "info,openraft=warn,openraft::replication=error,openraft::core::heartbeat=error".to_owned();
    /// `text` or `json`, on standard error.
    format: LogFormat = LogFormat::Text;
}

section! { "traces" TracesSection
    /// An OTLP collector (gRPC) that is sent spans of requests, such as `http://127.0.0.1:4317`. Default: none.
    endpoint: Option<String> = None;
    /// Which part of the requests is traced that come without a `traceparent`. 0.01: enough to see where time goes.
    ratio: f64 = 0.01;
}

section! { "console" ConsoleSection
    /// Whether `listen.https` serves people the console (docs/how-to/use-the-console.md), beside what it serves agents.
    enabled: bool = true;
    /// Where browsers find it, such as `https://haltgate.example:8443`: links begin so. Default: this node's own host, and
    /// the port of `listen.https`.
    url: Option<String> = None;
    /// Who signs people in there, besides their certificates. Default: nobody.
    oidc: Option<OidcSection> = None;
}

section! { "console.oidc" OidcSection
    /// The provider's address, letter for letter as its tokens have it.
    issuer: String;
    /// What the provider calls this cluster.
    client_id: String;
    /// A file with the secret that goes with it, readable by its owner only. Default: none, where the provider asks for none.
    #[serde(default)]
    client_secret_file: Option<PathBuf>;
    /// The claims that say which organization somebody is of, in which role, and by which name.
    #[serde(default)]
    claims: ClaimNames;
    /// Who people are of whom those claims say nothing. The first row that fits, and before the claims.
    #[serde(default)]
    role_mappings: Vec<ClaimMapping>;
    /// What the provider is asked to say of people. `openid` has to be among it.
    #[serde(default = "scopes")]
    scopes: String;
    /// Authorities (PEM) that the provider's certificate comes from. Default: those that this machine trusts.
    #[serde(default)]
    ca: Option<PathBuf>;
    /// Whether the provider may have a private address, and `http://`.
    #[serde(default)]
    allow_private_addresses: bool;
}

const fn any(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)
}

fn trust_domain() -> String {
    "haltgate".to_owned()
}

fn scopes() -> String {
    "openid profile email".to_owned()
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberEntry {
    pub id: u32,
    /// `host:port` for the other nodes.
    pub peer: String,
    /// `host:port` for clients.
    pub grpc: String,
    /// `host:port` of probes and metrics.
    #[serde(default)]
    pub http: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    Text,
    Json,
}

/// Why the settings cannot be used; the message names the key.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{}: {source}", .path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("{}: {message}", .path.display())]
    Malformed { path: PathBuf, message: String },
    #[error(transparent)]
    Variable(#[from] env::InvalidVariable),
    #[error("{key}: {message}")]
    Invalid { key: &'static str, message: String },
}

impl Config {
    /// Reads the file, lays `HALTGATE_…` variables over it, and checks the whole.
    ///
    /// # Errors
    /// Anything that is missing, unknown, of the wrong type, or does not fit together.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Unreadable {
            path: path.to_owned(),
            source,
        })?;
        let folder = path.parent().unwrap_or(Path::new(""));
        Self::parse(&text, path, folder, std::env::vars())
    }

    /// The same of a text and variables that are given.
    pub fn parse(
        text: &str,
        path: &Path,
        folder: &Path,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        let malformed = |error: toml::de::Error| ConfigError::Malformed {
            path: path.to_owned(),
            message: error.to_string().trim_end().to_owned(),
        };
        let mut table: toml::Table = text.parse().map_err(malformed)?;
        // With variables laid over it, an error can no longer show its line: look at the file by itself first.
        let overlaid = env::overlay(&mut table, &SECTIONS, variables)?;
        let mut config: Self = if overlaid {
            table.try_into()
        } else {
            toml::from_str(text)
        }
        .map_err(malformed)?;
        config.place(folder);
        config.check()?;
        Ok(config)
    }

    /// Makes the paths relative to the file's folder.
    fn place(&mut self, folder: &Path) {
        let TlsSection {
            ca, cert, key, crl, ..
        } = &mut self.tls;
        for path in [&mut self.node.data_dir, ca, cert, key]
            .into_iter()
            .chain(crl.as_mut())
            .chain(self.listen.socket.as_mut())
            .chain(self.audit.signing_key.as_mut())
            .chain(self.console.oidc.iter_mut().flat_map(OidcSection::files))
        {
            *path = folder.join(&*path);
        }
        self.channel.iter_mut().for_each(|channel| channel.place(folder));
    }

    fn check(&self) -> Result<(), ConfigError> {
        /// A row reads: what must hold, of which key, and that in words.
        macro_rules! bounds {
            ($($holds:expr, $key:literal $message:literal;)*) => {$(
                if !$holds {
                    return Err(ConfigError::Invalid { key: $key, message: $message.to_owned() });
                }
            )*};
        }
        let (limits, raft, domain) = (&self.limits, &self.raft, &self.tls.trust_domain);
        let (members, own) = (&self.cluster.members, self.node.id);
        let ids: BTreeSet<u32> = members.iter().map(|entry| entry.id).collect();
        let rooms = [limits.in_flight, limits.stream_in_flight, limits.connections];
        let TimingSection {
            heartbeat_ms,
            election_min_ms,
            election_max_ms,
        } = self.timing;
        bounds! {
            (own > 0), "node.id" "must be 1 or more";
            (!domain.is_empty() && !domain.contains('/')), "tls.trust_domain" "must be a name without a slash";
            (ids.len() == members.len() && !ids.contains(&0)), "cluster.members" "ids must be different and 1 or more";
            (ids.is_empty() || ids.contains(&own)), "cluster.members" "must list this node too";
            (!self.cluster.bootstrap || !ids.is_empty()),
                "cluster.bootstrap" "needs cluster.members: who is to form the cluster?";
            (heartbeat_ms > 0 && heartbeat_ms.saturating_mul(2) <= election_min_ms),
                "timing.heartbeat_ms" "must be above 0 and at most half of timing.election_min_ms";
            (election_min_ms < election_max_ms), "timing.election_max_ms" "must be above timing.election_min_ms";
            (election_min_ms.saturating_sub(election_max_ms / 2) > heartbeat_ms),
                "timing.election_max_ms" "half of it and timing.heartbeat_ms must be below timing.election_min_ms";
            (raft.snapshot_every > 0 && raft.retained_entries >= 100),
                "raft" "snapshot_every must be above 0, retained_entries at least 100";
            (raft.log_mib > 0 && raft.log_hours > 0), "raft" "log_mib and log_hours must be 1 or more";
            !rooms.contains(&0), "limits" "in_flight, stream_in_flight and connections must be 1 or more";
            (16..=1 << 20).contains(&limits.cache_mib), "limits.cache_mib" "must be 16 to 1,048,576";
            (limits.streams >= PRE_EXEC_STREAM_WEIGHT), "limits.streams" "must be 16 or more: a PreExecStream counts as so many";
            (1_024..=4 * 1024 * 1024).contains(&limits.message_bytes), "limits.message_bytes" "must be 1 KiB to 4 MiB";
            (1_024..=limits.message_bytes).contains(&limits.pre_exec_bytes),
                "limits.pre_exec_bytes" "must be 1 KiB to limits.message_bytes";
            (limits.deadline_ms > 0 && limits.deadline_ms <= limits.deadline_max_ms),
                "limits.deadline_ms" "must be above 0 and at most limits.deadline_max_ms";
            self.traces.endpoint.as_ref().is_none_or(|endpoint| endpoint.starts_with("http://")),
                "traces.endpoint" "must begin with http://: a collector on this machine, say";
            self.console.url.as_ref().is_none_or(|url| url.starts_with("https://") && !url.ends_with('/')),
                "console.url" "must begin with https:// and end without a slash";
            (0.0..=1.0).contains(&self.traces.ratio), "traces.ratio" "must be 0.0 to 1.0";
        }
        if let Some(oidc) = &self.console.oidc {
            let ClaimNames {
                organization, role, ..
            } = &oidc.claims;
            bounds! {
                (oidc.issuer.starts_with("https://") || oidc.allow_private_addresses && oidc.issuer.starts_with("http://")),
                    "console.oidc.issuer" "must begin with https://";
                !oidc.client_id.is_empty(), "console.oidc.client_id" "is empty: what does the provider call you?";
                oidc.scopes.split(' ').any(|scope| scope == "openid"), "console.oidc.scopes" "must have openid";
                (organization.is_some() == role.is_some()),
                    "console.oidc.claims" "needs organization and role, or neither: console.oidc.role_mappings names those of the whole cluster";
                (role.is_some() || !oidc.role_mappings.is_empty()),
                    "console.oidc" "lets nobody in: name the claims organization and role, or role_mappings";
                oidc.role_mappings.iter().all(ClaimMapping::is_valid),
                    "console.oidc.role_mappings" "each identity must be as on a person's certificate, such as org/acme/approver/ada, or have * as its name";
            }
        }
        channels::ChannelConfig::check(&self.channel).map_err(|wrong| ConfigError::Invalid {
            key: "channel",
            message: wrong.to_string(),
        })?;
        self.default_guard().map(drop)
    }

    /// The guard that a cluster begins with.
    pub fn default_guard(&self) -> Result<Guard, ConfigError> {
        self.guard.to_guard().map_err(|invalid| ConfigError::Invalid {
            key: "guard",
            message: invalid.to_string(),
        })
    }

    /// This node as others are told of it.
    pub fn member(&self) -> Member {
        let entry = self.cluster.members.iter().find(|entry| entry.id == self.node.id);
        let told = |advertised: &Option<String>, listed: Option<&String>, listening: SocketAddr| {
            let listed = listed.filter(|address| !address.is_empty());
            advertised
                .as_ref()
                .or(listed)
                .cloned()
                .unwrap_or_else(|| listening.to_string())
        };
        let listen = &self.listen;
        Member {
            name: self.node.id.to_string(),
            peer: told(
                &listen.advertise_peer,
                entry.map(|entry| &entry.peer),
                listen.peer,
            ),
            client: told(
                &listen.advertise_grpc,
                entry.map(|entry| &entry.grpc),
                listen.grpc,
            ),
            http: told(
                &listen.advertise_http,
                entry.map(|entry| &entry.http),
                listen.http,
            ),
        }
    }

    /// Where browsers find the console; nothing where there is none.
    pub fn console_url(&self) -> Option<String> {
        let port = self.listen.https.filter(|_| self.console.enabled)?.port();
        let of_node = || {
            let client = self.member().client;
            let host = client.rsplit_once(':').map_or(client.as_str(), |(host, _)| host);
            format!("https://{host}:{port}")
        };
        Some(self.console.url.clone().unwrap_or_else(of_node))
    }

    /// The members that form the cluster; this node alone where none are listed.
    pub fn members(&self) -> Vec<Member> {
        let listed = self
            .cluster
            .members
            .iter()
            .filter(|entry| entry.id != self.node.id)
            .map(MemberEntry::member);
        std::iter::once(self.member()).chain(listed).collect()
    }

    /// Whether this is the node that forms the cluster by itself: one has to, and only one.
    pub fn is_bootstrap_node(&self) -> bool {
        self.cluster.bootstrap
            && self.cluster.members.iter().map(|entry| entry.id).min() == Some(self.node.id)
    }

    pub fn signing_key(&self) -> PathBuf {
        self.audit
            .signing_key
            .clone()
            .unwrap_or_else(|| self.node.data_dir.join("audit.key"))
    }

    pub fn raft_options(&self) -> cluster::Options {
        cluster::Options {
            heartbeat: Duration::from_millis(self.timing.heartbeat_ms),
            election_min: Duration::from_millis(self.timing.election_min_ms),
            election_max: Duration::from_millis(self.timing.election_max_ms),
            snapshot_every: self.raft.snapshot_every,
            retained_entries: self.raft.retained_entries,
            log_bytes: self.raft.log_mib.saturating_mul(1 << 20),
            log_age: Duration::from_secs(self.raft.log_hours.saturating_mul(3_600)),
            ..cluster::Options::default()
        }
    }
}

impl MemberEntry {
    fn member(&self) -> Member {
        Member {
            name: self.id.to_string(),
            peer: self.peer.clone(),
            client: self.grpc.clone(),
            http: self.http.clone(),
        }
    }
}

#[cfg(test)]
mod tests;
