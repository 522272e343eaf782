//! Starts the node of a pod, after restoring a backup if the controller has requested that.
//!
//! The configuration is part of the pod template, because a shared ConfigMap would reach running
//! pods before the rolling update does.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::path::{Path, PathBuf};

use haltgate_local_node::files::AtomicFile;
use haltgate_server::Config;
use haltgate_store::Identity;
use haltgate_terminal::{file_error, input_file};

use crate::error::KubernetesError;
use crate::release::{RESTORE_KEY, Release};

/// The file on the pod's volume with the last configuration that passed validation.
const LAST_VALID_CONFIG: &str = "/var/lib/haltgate/last-valid.toml";
/// The nodes that a node with an empty volume asks for the leader. Scaling never removes them.
const SEED_NODES: [u64; 3] = [1, 2, 3];
/// The address of the console through `kubectl port-forward`. A browser cannot resolve the node's
/// own host name.
const FORWARDED_CONSOLE_URL: &str = "https://localhost:8443";

/// The settings of a node's pod.
#[derive(Debug)]
pub struct Options {
    /// The release that the pod belongs to.
    pub release: Release,
    /// The node's configuration file.
    pub config: PathBuf,
    /// The arguments for `haltgate cluster restore`, which runs only if the controller requests it.
    pub restore: Vec<String>,
}

/// Runs the node until it shuts down.
pub async fn run(options: Options) -> Result<(), KubernetesError> {
    haltgate_logging::capture_diagnostics(Config::log_format(&options.config));
    let mut config = load_config(&options.config)?;
    let data_dir = &config.node.data_dir;
    let identity = Identity::read(data_dir).map_err(KubernetesError::Identity)?;
    let request = fs::read_to_string(options.config.with_file_name(RESTORE_KEY)).unwrap_or_default();
    match identity {
        Some(identity) if !identity.cluster_id.is_empty() => {}
        Some(identity) if request == identity.raft_id.to_string() && !options.restore.is_empty() => {
            restore(&options, data_dir).await?;
        }
        Some(_) | None => tracing::warn!(
            "this node has no data and is waiting for its cluster; `kubectl logs deploy/{}-controller` shows the \
             progress. If all volumes were lost, no new cluster is created automatically: set the chart's \
             restore.from value, or start over as described in docs/runbooks/restore-kubernetes.md",
            options.release.name
        ),
    }
    let nodes = BTreeSet::from_iter(SEED_NODES.into_iter().chain([u64::from(config.node.id)]));
    config.cluster.members = nodes
        .into_iter()
        .map(|node| options.release.member(node))
        .collect();
    config
        .console
        .url
        .get_or_insert_with(|| FORWARDED_CONSOLE_URL.to_owned());
    let (listen, wildcard) = (&mut config.listen, wildcard_address());
    let addresses = [&mut listen.grpc, &mut listen.peer, &mut listen.http];
    for address in addresses.into_iter().chain(&mut listen.https) {
        if address.ip().is_unspecified() {
            address.set_ip(wildcard);
        }
    }
    haltgate_server::run(config, || {})
        .await
        .map_err(KubernetesError::Run)
}

/// Returns `::`, which accepts both IPv4 and IPv6 connections, or `0.0.0.0` on a host without IPv6.
pub(crate) fn wildcard_address() -> IpAddr {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
        Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Loads the configuration, or the last valid one if it is invalid. Helm rejects an invalid
/// configuration in a hook, but `kubectl apply` does not wait for hooks.
fn load_config(path: &Path) -> Result<Config, KubernetesError> {
    let parse = |text: &str| {
        let config = Config::parse(
            text,
            path,
            path.parent().unwrap_or(Path::new("")),
            std::env::vars(),
        )?;
        check_chart_settings(&config)?;
        haltgate_server::check(&config).map_err(KubernetesError::ConfigRejected)?;
        Ok::<_, KubernetesError>(config)
    };
    let text = input_file::read_text(path)?;
    match parse(&text) {
        Ok(config) => {
            // A node must be able to start on a full disk.
            if let Err(error) = AtomicFile::write(Path::new(LAST_VALID_CONFIG), text.as_bytes()) {
                tracing::warn!(%error, "cannot save a copy of the configuration");
            }
            Ok(config)
        }
        Err(error) => {
            let Ok(Ok(config)) = fs::read_to_string(LAST_VALID_CONFIG).map(|text| parse(&text)) else {
                return Err(error);
            };
            tracing::error!(%error, "the chart's `config` value is invalid; using the last valid configuration");
            Ok(config)
        }
    }
}

/// Rejects settings that would bypass the controller or make the node unreachable.
pub(crate) fn check_chart_settings(config: &Config) -> Result<(), KubernetesError> {
    let conflicts = [
        ("cluster.bootstrap", config.cluster.bootstrap),
        ("cluster.members", !config.cluster.members.is_empty()),
        (
            "listen.grpc",
            config.listen.grpc.port() != 9000 || !config.listen.grpc.ip().is_unspecified(),
        ),
        (
            "listen.peer",
            config.listen.peer.port() != 9001 || !config.listen.peer.ip().is_unspecified(),
        ),
    ];
    match conflicts.into_iter().find(|(_, is_set)| *is_set) {
        Some((key, _)) => Err(KubernetesError::ManagedSetting(key)),
        None => Ok(()),
    }
}

/// Restores into a new directory, which then replaces the empty node's directory. If the restore
/// fails, the controller's request remains valid, and the next start of the container tries again.
async fn restore(options: &Options, data_dir: &Path) -> Result<(), KubernetesError> {
    let (restored, replaced) = (
        data_dir.with_extension("restored"),
        data_dir.with_extension("empty"),
    );
    for leftover in [&restored, &replaced].into_iter().filter(|dir| dir.exists()) {
        fs::remove_dir_all(leftover).map_err(file_error(leftover))?;
    }
    let mut command =
        tokio::process::Command::new(std::env::current_exe().map_err(KubernetesError::RestoreProcess)?);
    command.args(["cluster", "restore"]).args(&options.restore);
    command
        .env("HALTGATE_CONFIG", &options.config)
        .env("HALTGATE_NODE_DATA_DIR", &restored);
    if !command
        .status()
        .await
        .map_err(KubernetesError::RestoreProcess)?
        .success()
    {
        return Err(KubernetesError::RestoreFailed);
    }
    fs::rename(data_dir, &replaced).map_err(file_error(data_dir))?;
    fs::rename(&restored, data_dir).map_err(file_error(data_dir))?;
    let synced = fs::File::open(data_dir.join("..")).and_then(|volume| volume.sync_all());
    synced
        .and_then(|()| fs::remove_dir_all(&replaced))
        .map_err(file_error(&replaced))?;
    Ok(())
}
