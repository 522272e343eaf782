//! The configuration of a node (docs/reference/configuration.md).
//!
//! Settings come from one TOML file. `HALTGATE_<SECTION>_<KEY>` environment variables override the
//! file, and command-line flags override both. Unknown keys are errors, because a misspelled limit
//! would otherwise be ignored silently.

pub(crate) mod env;
pub(crate) mod issuer_connection;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use haltgate_archive::Location;
use haltgate_conversions::guard_config;
use haltgate_conversions::guard_config::validate_file;
use haltgate_http_client::HttpProxy;
use haltgate_logging::LogFormat;
use haltgate_pipeline::evaluate::Protected;
use haltgate_protocol::ValidationError;
use haltgate_protocol::guard_config::file;
use haltgate_protocol::proto::shackle::v1::GuardConfig;
use haltgate_state_machine::Guard;
use haltgate_store::Member;
use serde::Deserialize;

use crate::config::env::Keys;
use crate::config::issuer_connection::IssuerConnection;

/// The longest deadline of a request, in milliseconds. It bounds how long a request holds resources.
pub(crate) const DEADLINE_MAX_MS: u64 = 60_000;

/// The settings of a node. Relative paths are resolved against the directory of the configuration
/// file.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The node's ID and data directory.
    pub node: NodeSection,
    /// The addresses on which the node listens.
    #[serde(default)]
    pub listen: ListenSection,
    /// The certificates and trusted CAs.
    pub tls: TlsSection,
    /// The members and the initial settings of the cluster.
    #[serde(default)]
    pub cluster: ClusterSection,
    /// The default guard of a new cluster. It is read only at bootstrap; afterward the replicated
    /// guard applies. The keys are those of a guard file, and the defaults are
    /// those of `haltgate_state_machine::Guard`.
    #[serde(default, deserialize_with = "file::deserialize")]
    pub guard: GuardConfig,
    /// Resource and rate limits.
    #[serde(default)]
    pub limits: LimitsSection,
    /// The signing key, the archive and the retention of the audit log.
    #[serde(default)]
    pub audit: AuditSection,
    /// Raft heartbeat and election timeouts.
    #[serde(default)]
    pub timing: TimingSection,
    /// Raft snapshots and log retention.
    #[serde(default)]
    pub raft: RaftSection,
    /// Process logging.
    #[serde(default)]
    pub log: LogSection,
    /// OpenTelemetry trace export.
    #[serde(default)]
    pub traces: TracesSection,
    /// The web console.
    #[serde(default)]
    pub console: ConsoleSection,
    /// The network access and the secrets for trusted issuers.
    #[serde(default)]
    pub issuer_connections: Vec<IssuerConnection>,
    /// The channels that are notified of approval requests and kill switch changes
    /// (docs/how-to/send-notifications.md).
    #[serde(default)]
    pub channel: Vec<haltgate_notify::ChannelConfig>,
    /// The network access of the channels that users add through the API.
    #[serde(default)]
    pub notifications: NotificationsSection,
    /// The stop file of a local or private node. It is not a key of the configuration file.
    #[serde(skip)]
    pub stop_file: Option<StopFile>,
}

/// The path of the file that extends the kill switch of a user's local node to their private nodes,
/// and what a node does with it.
#[derive(Debug, Clone)]
pub enum StopFile {
    /// The local node creates the file when it is halted, and removes it when it is released. It also
    /// halts if it finds the file.
    Maintain(PathBuf),
    /// A private node is halted while the file exists.
    Follow(PathBuf),
}

/// Declares a section of the file. Each row has a key and its type. Either every row of a section
/// also has a default, or none does.
macro_rules! section {
    ($(#[$default:meta])? $section:literal $name:ident $($(#[$meta:meta])* $key:ident: $type:ty;)*) => {
        #[doc = concat!("The `[", $section, "]` section.")]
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

/// The sections that environment variables can override.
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
    ConsoleSection::KEYS,
    NotificationsSection::KEYS,
];

/// Whether an environment variable for this type contains plain text or a TOML literal.
trait FromVariable {
    const IS_TEXT: bool;
}

macro_rules! from_variable {
    ($is_text:literal: $($type:ty),*) => { $(impl FromVariable for $type { const IS_TEXT: bool = $is_text; })* };
}

from_variable! { true: String, PathBuf, SocketAddr, LogFormat, Option<String>, Option<PathBuf>, Option<SocketAddr> }
from_variable! { true: Option<Location> }
from_variable! { false: bool, f64, u32, u64, usize, Option<u32>, Vec<String>, Vec<PathBuf>, Vec<MemberEntry> }
from_variable! { false: Option<bool>, Vec<ipnet::IpNet> }
from_variable! { true: Option<HttpProxy> }

section! { "node" NodeSection
    /// The node's ID in the cluster. It must match the ID in the node's certificate.
    id: u32;
    /// A display name that appears only in log messages.
    #[serde(default)]
    name: String;
    /// The directory for the Raft log, the state and the audit log. Each node needs its own.
    data_dir: PathBuf;
    /// The free disk space in MiB below which agent calls are rejected. Admin commands are still
    /// accepted. The default is one fifth of the disk, up to 2,048.
    #[serde(default)]
    min_free_disk_mib: Option<u32>;
    /// Further files and directories that the presets keep agents away from, such as the
    /// credentials of administrators.
    #[serde(default)]
    protected_paths: Vec<PathBuf>;
}

section! { "listen" ListenSection
    /// The gRPC address for agents, operators and auditors (mutual TLS). The default port is that
    /// of SP/1.0, the agent protocol that Haltgate implements.
    grpc: SocketAddr = unspecified(9000);
    /// The address of the HTTP API (docs/reference/http.md) and the console, usually on port 8443.
    /// Clients authenticate with an API key or a certificate. Disabled by default.
    https: Option<SocketAddr> = None;
    /// A Unix socket that serves the same routes as `listen.https` to local agents, with API keys
    /// and without TLS. Disabled by default.
    socket: Option<PathBuf> = None;
    /// The address for other nodes (mutual TLS, node certificates only).
    peer: SocketAddr = unspecified(9001);
    /// The address for probes and metrics, which are unauthenticated. The default accepts only
    /// local clients. In Kubernetes, probes come from outside the pod, so use `0.0.0.0:9091`.
    http: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9091);
    /// Whether the metrics for spend, tokens and budgets have the names of organizations and models
    /// as labels. By default, they do only if `listen.http` is a loopback address.
    tenant_labels: Option<bool> = None;
    /// The address that is advertised for `listen.grpc`. The default comes from this node's entry
    /// in `cluster.members`.
    advertise_grpc: Option<String> = None;
    /// The address that is advertised for `listen.peer`.
    advertise_peer: Option<String> = None;
    /// The address that is advertised for `listen.http`.
    advertise_http: Option<String> = None;
}

section! { "tls" TlsSection
    /// A PEM file with the CAs that issue client and node certificates.
    ca: PathBuf;
    /// A PEM file with this node's certificate chain, which it presents both as a server and as a
    /// client of its peers.
    cert: PathBuf;
    /// A PEM file with the private key of `cert`.
    key: PathBuf;
    /// An optional PEM file with certificate revocation lists (CRLs). A CA without a CRL has
    /// revoked no certificates. CRLs are matched by issuer name, so each CA needs a distinct name.
    /// The file is rejected if it would invalidate this node's own certificate.
    crl: Option<PathBuf>;
    /// The SPIFFE trust domain of all identities.
    #[serde(default = "trust_domain")]
    trust_domain: String;
}

section! { "cluster" ClusterSection
    /// The initial members, including this node. A node that has lost its data also contacts them
    /// to rejoin.
    members: Vec<MemberEntry> = Vec::new();
    /// Whether to create the cluster automatically instead of with `haltgate cluster init`. The
    /// listed node with the lowest ID does this once.
    bootstrap: bool = false;
    /// Whether an organization without a budget may spend without limit. It is read only at
    /// bootstrap. It is off by default so that a missing budget is noticed on the first call rather
    /// than on the bill.
    allow_unbudgeted_organizations: bool = false;
}

section! { "limits" LimitsSection
    /// The PreExec requests per second for one session on this node, or 0 for no limit. SP/1.0
    /// suggests 1,000. There is none by default, because many workers can share a session.
    calls_per_second_per_session: u32 = 0;
    /// The maximum number of agent requests in flight on this node, including those that wait for
    /// their turn. A request counts as one, plus one for each 4 KiB. Admin requests are exempt.
    in_flight: usize = 16_384;
    /// The maximum number of client connections on all ports together, and of open response
    /// streams. The default bounds their memory. The limit on open files can allow fewer connections.
    connections: usize = 20_000;
    /// The memory in MiB for caches: recent log entries, state rows, and RocksDB's blocks and
    /// buffers. The caches fill over time and do not shrink.
    cache_mib: usize = 512;
    /// The disk space in MiB for recorded arguments. A tenth of the disk is a further limit. Zero
    /// makes this node store none.
    recorded_arguments_mib: u32 = 512;
    /// The deadline in milliseconds of a request whose client sets none. The default equals the
    /// timeout of the SDKs.
    deadline_ms: u64 = 10_000;
}

section! { "audit" AuditSection
    /// The file with this node's secret audit signing key, as 64 hexadecimal digits. It must not be
    /// readable by other users. The default is `audit.key` in the data directory, which is created
    /// on the first start.
    signing_key: Option<PathBuf> = None;
    /// The directory or `s3://BUCKET/PREFIX` to which the audit log is copied. It must exist. The
    /// default is `archive` in the data directory.
    archive: Option<Location> = None;
    /// The age in days after which entries are pruned from this node, or 0 for no limit.
    retention_days: u32 = 90;
    /// The size of this node's compressed entries in MiB above which the oldest are pruned, or 0
    /// for no limit. The default is a quarter of the data disk.
    retention_mib: Option<u32> = None;
    /// Whether entries are pruned without being archived. They are then lost.
    discard: bool = false;
    /// Whether this node stops all nodes from pruning.
    legal_hold: bool = false;
}

section! { "timing" TimingSection
    /// The interval between the leader's heartbeats in milliseconds. By default, six fit into the
    /// minimum election timeout.
    heartbeat_ms: u64 = 150;
    /// The minimum election timeout in milliseconds. The default is long enough that a slow fsync
    /// does not cause an election.
    election_min_ms: u64 = 1_000;
    /// The maximum election timeout in milliseconds. Each node picks a random timeout in the range
    /// to avoid split votes. After a heartbeat, followers reject votes for half of this time, so it
    /// must be less than twice `election_min_ms`.
    election_max_ms: u64 = 1_200;
}

section! { "raft" RaftSection
    /// The number of applied log entries between snapshots. The default corresponds to a few
    /// seconds at full load, and otherwise to minutes.
    snapshot_every: u64 = 100_000;
    /// The number of log entries that are retained behind a snapshot. A follower that lags by fewer
    /// entries catches up without a snapshot. The default also keeps purging well behind the
    /// applied index.
    retained_entries: u64 = 100_000;
    /// The size of the log in MiB above which entries are purged after a snapshot. The default is a
    /// tenth of a small disk, and a restart may have to read half of it. The limit holds only if
    /// `raft.retained_entries` does not exceed `raft.snapshot_every`.
    log_mib: u64 = 1_024;
    /// The maximum age of a log entry in hours. This ensures that data deleted from the state does
    /// not remain in the log for long.
    log_hours: u64 = 24;
}

section! { "log" LogSection
    /// The log filter: `error`, `warn`, `info`, `debug`, `trace`, or directives such as
    /// `haltgate_cluster=debug`. The default silences openraft, which logs every step at `info` and every
    /// message to an unreachable node at `warn`.
    level: String = "info,openraft=warn,openraft::replication=error,openraft::core::heartbeat=error".to_owned();
    /// The format of the messages on standard error: `text` or `json`.
    format: LogFormat = LogFormat::Text;
}

section! { "traces" TracesSection
    /// The gRPC endpoint of an OTLP collector, such as `http://127.0.0.1:4317`. Tracing is disabled
    /// by default.
    endpoint: Option<String> = None;
    /// The fraction of requests without a `traceparent` header that are traced. The default is
    /// enough to analyze latency.
    ratio: f64 = 0.01;
}

section! { "notifications" NotificationsSection
    /// The origins that may have a private address or use HTTP, such as
    /// `["http://alerts.internal:8080"]`. The operators of every organization can post to them.
    private_origins: Vec<String> = Vec::new();
    /// The HTTP proxy for `proxy_origins`, such as `http://proxy.example:3128`.
    proxy: Option<HttpProxy> = None;
    /// The origins that are reached through `proxy`. The node connects to all others directly.
    proxy_origins: Vec<String> = vec![haltgate_conversions::admin::channel::SLACK_ORIGIN.to_owned()];
}

section! { "console" ConsoleSection
    /// Whether `listen.https` also serves the web console (docs/how-to/use-the-console.md).
    enabled: bool = true;
    /// The base URL of the console in links, such as `https://haltgate.example:8443`. The default
    /// is this node's host with the port of `listen.https`.
    url: Option<String> = None;
    /// The networks of the reverse proxies, such as `["10.0.0.0/24"]`. Only they can state the
    /// address from which a user signs in, with the header `X-Forwarded-For`.
    trusted_proxies: Vec<ipnet::IpNet> = Vec::new();
}

const fn unspecified(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)
}

fn trust_domain() -> String {
    "haltgate".to_owned()
}

/// One entry of `cluster.members`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberEntry {
    /// The member's `node.id`.
    pub id: u32,
    /// The `host:port` that other nodes connect to.
    pub peer: String,
    /// The `host:port` that gRPC clients connect to.
    pub grpc: String,
    /// The `host:port` for probes and metrics.
    #[serde(default)]
    pub http: String,
}

/// The reason why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {}: {source}", .path.display())]
    Unreadable {
        /// The configuration file.
        path: PathBuf,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// The file is not valid TOML, or a key is missing, unknown or of the wrong type.
    #[error("{}: {message}", .path.display())]
    Malformed {
        /// The configuration file.
        path: PathBuf,
        /// The parser's description of the error.
        message: String,
    },
    /// A `HALTGATE_…` environment variable is invalid.
    #[error(transparent)]
    Variable(#[from] env::InvalidVariable),
    /// A value is out of range or conflicts with another setting.
    #[error("{key}: {message}")]
    Invalid {
        /// The key or section, such as `limits.cache_mib`.
        key: &'static str,
        /// The requirement that the value violates.
        message: String,
    },
}

impl ConfigError {
    pub(crate) fn invalid(key: &'static str, message: impl ToString) -> Self {
        let message = message.to_string();
        Self::Invalid { key, message }
    }
}

impl Config {
    /// Reads the file, applies the `HALTGATE_…` environment variables and validates the result.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if a setting is missing, unknown, of the wrong type or
    /// inconsistent with another one.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Unreadable {
            path: path.to_owned(),
            source,
        })?;
        let base_dir = path.parent().unwrap_or(Path::new(""));
        Self::parse(&text, path, base_dir, std::env::vars())
    }

    /// Reads only `log.format`, so that an error in another setting can be logged in that format.
    pub fn log_format(path: &Path) -> LogFormat {
        let from_file = || {
            let table: toml::Table = std::fs::read_to_string(path).ok()?.parse().ok()?;
            table.get("log")?.get("format").cloned()
        };
        let from_variable = std::env::var("HALTGATE_LOG_FORMAT").ok().map(toml::Value::String);
        let value = from_variable.or_else(from_file);
        value
            .and_then(|value| value.try_into().ok())
            .unwrap_or(LogFormat::Text)
    }

    /// Parses a configuration from `text` and `variables`. `path` appears in error messages, and
    /// relative paths are resolved against `base_dir`.
    pub fn parse(
        text: &str,
        path: &Path,
        base_dir: &Path,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        let malformed = |error: toml::de::Error| ConfigError::Malformed {
            path: path.to_owned(),
            message: error.to_string().trim_end().to_owned(),
        };
        let mut table: toml::Table = text.parse().map_err(malformed)?;
        // Errors from a modified table have no line numbers, so parse the original text if no
        // variable applies.
        let overlaid = env::overlay(&mut table, &SECTIONS, variables)?;
        let parsed = if overlaid {
            table.try_into()
        } else {
            toml::from_str(text)
        };
        let mut config: Self = parsed.map_err(malformed)?;
        config.resolve_paths(base_dir);
        config.check()?;
        Ok(config)
    }

    /// Resolves relative paths against the directory of the configuration file.
    fn resolve_paths(&mut self, base_dir: &Path) {
        let tls = &mut self.tls;
        let mut paths = vec![&mut self.node.data_dir, &mut tls.ca, &mut tls.cert, &mut tls.key];
        paths.extend(&mut tls.crl);
        paths.extend(&mut self.node.protected_paths);
        paths.extend(&mut self.listen.socket);
        paths.extend(&mut self.audit.signing_key);
        if let Some(Location::Directory(directory)) = &mut self.audit.archive {
            paths.push(directory);
        }
        for connection in &mut self.issuer_connections {
            paths.extend(&mut connection.ca);
            paths.extend(&mut connection.token_file);
            paths.extend(&mut connection.client_secret_file);
        }
        for path in paths {
            *path = base_dir.join(&*path);
        }
        for channel in &mut self.channel {
            channel.resolve_paths(base_dir);
        }
    }

    fn check(&self) -> Result<(), ConfigError> {
        /// Each row has a condition that must hold, the key that it concerns and the error message.
        macro_rules! require {
            ($($condition:expr, $key:literal $message:literal;)*) => {$(
                if !$condition {
                    return Err(ConfigError::invalid($key, $message));
                }
            )*};
        }
        let (limits, raft, domain) = (&self.limits, &self.raft, &self.tls.trust_domain);
        let (members, own_id) = (&self.cluster.members, self.node.id);
        let ids: BTreeSet<u32> = members.iter().map(|entry| entry.id).collect();
        let TimingSection {
            heartbeat_ms,
            election_min_ms,
            election_max_ms,
        } = self.timing;
        require! {
            (own_id > 0), "node.id" "must be at least 1";
            (!domain.is_empty() && !domain.contains('/')), "tls.trust_domain" "must not be empty or contain a slash";
            (ids.len() == members.len() && !ids.contains(&0)), "cluster.members" "IDs must be unique and at least 1";
            (ids.is_empty() || ids.contains(&own_id)), "cluster.members" "must include this node's node.id";
            (!self.cluster.bootstrap || !ids.is_empty()),
                "cluster.bootstrap" "requires cluster.members to list the initial members";
            (heartbeat_ms > 0 && heartbeat_ms.saturating_mul(2) <= election_min_ms),
                "timing.heartbeat_ms" "must be greater than 0 and at most half of timing.election_min_ms";
            (election_min_ms < election_max_ms), "timing.election_max_ms" "must be greater than timing.election_min_ms";
            (election_min_ms.saturating_sub(election_max_ms / 2) > heartbeat_ms),
                "timing.election_max_ms" "half of this value plus timing.heartbeat_ms must be less than timing.election_min_ms";
            (raft.snapshot_every > 0 && raft.retained_entries >= 100),
                "raft" "snapshot_every must be at least 1, and retained_entries must be at least 100";
            !(self.audit.discard && self.audit.archive.is_some()),
                "audit.discard" "cannot be combined with audit.archive; remove one of them";
            (raft.log_mib > 0 && raft.log_hours > 0), "raft" "log_mib and log_hours must be at least 1";
            limits.in_flight > 0, "limits" "in_flight must be at least 1";
            (16..=1 << 20).contains(&limits.cache_mib), "limits.cache_mib" "must be between 16 and 1,048,576";
            (limits.connections >= 16), "limits.connections" "must be at least 16";
            (limits.deadline_ms > 0 && limits.deadline_ms <= DEADLINE_MAX_MS),
                "limits.deadline_ms" "must be greater than 0 and at most 60000";
            self.traces.endpoint.as_ref().is_none_or(|endpoint| endpoint.starts_with("http://")),
                "traces.endpoint" "must start with http://; TLS is not supported, so use a local collector";
            self.console.url.as_ref().is_none_or(|url| url.starts_with("https://") && !url.ends_with('/')),
                "console.url" "must start with https:// and must not end with a slash";
            (0.0..=1.0).contains(&self.traces.ratio), "traces.ratio" "must be between 0.0 and 1.0";
        }
        let connections = &self.issuer_connections;
        let prefixes = BTreeSet::from_iter(connections.iter().map(IssuerConnection::prefix));
        require! {
            connections.iter().all(IssuerConnection::is_valid),
                "issuer_connections.url" "must have the form https://HOST[:PORT][/PATH]";
            (prefixes.len() == connections.len()), "issuer_connections.url" "is listed twice; merge the two tables";
        }
        for (key, origins) in [
            (
                "notifications.private_origins",
                &self.notifications.private_origins,
            ),
            ("notifications.proxy_origins", &self.notifications.proxy_origins),
        ] {
            if origins
                .iter()
                .any(|text| haltgate_state_machine::row::channel::origin(text) != Some(text))
            {
                return Err(ConfigError::invalid(
                    key,
                    "each origin must have the form SCHEME://HOST[:PORT], without a path",
                ));
            }
        }
        haltgate_notify::ChannelConfig::check(&self.channel)
            .map_err(|error| ConfigError::invalid("channel", error))?;
        self.default_guard().map(drop)
    }

    /// Returns the default guard of a new cluster, validated in the same way as a guard that is
    /// received through the API.
    pub fn default_guard(&self) -> Result<Guard, ConfigError> {
        let guard = if self.guard.version != 0 {
            Err(ValidationError::new(
                "version",
                "is assigned by the cluster; remove it",
            ))
        } else if !self.guard.parent_guard_id.is_empty() {
            let reason = "cannot be set, because the default guard belongs to no organization; remove it";
            Err(ValidationError::new("parent_guard_id", reason))
        } else if !self.guard.owners.is_empty() {
            Err(ValidationError::new(
                "owners",
                "can be set only on a named guard; remove it",
            ))
        } else {
            validate_file(&self.guard).map(|guard| guard_config::source::with_config(guard, &self.guard))
        };
        let guard = guard.map_err(|error| ConfigError::invalid("guard", error))?;
        guard
            .check_as_initial()
            .map_err(|error| ConfigError::invalid("guard", error))?;
        Ok(guard)
    }

    /// Returns the files and ports whose use by an agent has the signal `haltgate.access`.
    pub(crate) fn protected(&self) -> Protected {
        let own = [&self.node.data_dir, &self.tls.key, &self.signing_key()].map(PathBuf::clone);
        let archive = match &self.audit.archive {
            Some(Location::Directory(directory)) => Some(directory),
            Some(Location::S3 { .. }) | None => None,
        };
        let paths = own
            .iter()
            .chain(&self.node.protected_paths)
            .chain(archive)
            .chain(&self.listen.socket);
        let absolute = |path: &PathBuf| Some(std::path::absolute(path).ok()?.to_str()?.to_owned());
        let addresses = self.listen.https.iter().chain([&self.listen.grpc]);
        Protected {
            paths: paths.filter_map(absolute).collect(),
            ports: addresses
                .map(SocketAddr::port)
                .filter(|port| *port != 0)
                .collect(),
        }
    }

    /// Returns this node's member record, with the addresses that it advertises.
    pub fn member(&self) -> Member {
        let entry = self.cluster.members.iter().find(|entry| entry.id == self.node.id);
        let (listen, entry) = (&self.listen, entry.cloned().unwrap_or_default());
        // Prefer `listen.advertise_*`, then the entry in `cluster.members`, and finally the address
        // on which the node listens.
        let address = |advertised: &Option<String>, listed: String, listening: SocketAddr| match advertised {
            Some(advertised) => advertised.clone(),
            None if listed.is_empty() => listening.to_string(),
            None => listed,
        };
        Member {
            name: self.node.id.to_string(),
            peer: address(&listen.advertise_peer, entry.peer, listen.peer),
            client: address(&listen.advertise_grpc, entry.grpc, listen.grpc),
            http: address(&listen.advertise_http, entry.http, listen.http),
        }
    }

    /// Returns the base URL of the console, or `None` if this node does not serve it.
    pub fn console_url(&self) -> Option<String> {
        let port = self.listen.https.filter(|_| self.console.enabled)?.port();
        let default_url = || {
            let client = self.member().client;
            let host = client.rsplit_once(':').map_or(client.as_str(), |(host, _)| host);
            format!("https://{host}:{port}")
        };
        Some(self.console.url.clone().unwrap_or_else(default_url))
    }

    /// Returns this node followed by the other configured members.
    pub fn members(&self) -> Vec<Member> {
        let entries = self.cluster.members.iter();
        let others = entries
            .filter(|entry| entry.id != self.node.id)
            .map(|entry| Member {
                name: entry.id.to_string(),
                peer: entry.peer.clone(),
                client: entry.grpc.clone(),
                http: entry.http.clone(),
            });
        std::iter::once(self.member()).chain(others).collect()
    }

    /// Returns whether this node bootstraps the cluster automatically. Exactly one of the members
    /// does.
    pub fn is_bootstrap_node(&self) -> bool {
        self.cluster.bootstrap
            && self.cluster.members.iter().map(|entry| entry.id).min() == Some(self.node.id)
    }

    /// Returns the path of the audit signing key.
    pub fn signing_key(&self) -> PathBuf {
        let default_path = || self.node.data_dir.join("audit.key");
        self.audit.signing_key.clone().unwrap_or_else(default_path)
    }

    /// Returns the retention settings from `[audit]`. `disk_bytes` is the size of the data disk.
    pub(crate) fn retention_policy(&self, disk_bytes: u64) -> haltgate_cluster::RetentionPolicy {
        let audit = &self.audit;
        let default_archive = || Location::Directory(self.node.data_dir.join("archive"));
        let max_bytes = audit
            .retention_mib
            .map_or(disk_bytes / 4, |mib| u64::from(mib) << 20);
        let max_seconds = u64::from(audit.retention_days) * 86_400;
        haltgate_cluster::RetentionPolicy {
            archive: (!audit.discard).then(|| audit.archive.clone().unwrap_or_else(default_archive)),
            create_archive: audit.archive.is_none(),
            max_age: (max_seconds > 0).then(|| haltgate_decision::DurationNs::from_secs(max_seconds)),
            max_bytes: (max_bytes > 0).then_some(max_bytes),
            legal_hold: audit.legal_hold,
        }
    }

    /// Returns the Raft settings from `[timing]` and `[raft]`.
    pub fn raft_options(&self) -> haltgate_cluster::Options {
        haltgate_cluster::Options {
            heartbeat: Duration::from_millis(self.timing.heartbeat_ms),
            election_min: Duration::from_millis(self.timing.election_min_ms),
            election_max: Duration::from_millis(self.timing.election_max_ms),
            snapshot_every: self.raft.snapshot_every,
            retained_entries: self.raft.retained_entries,
            log_bytes: self.raft.log_mib.saturating_mul(1 << 20),
            log_age: Duration::from_secs(self.raft.log_hours.saturating_mul(3_600)),
            ..haltgate_cluster::Options::default()
        }
    }
}

#[cfg(test)]
mod tests;
