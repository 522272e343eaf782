//! Creates backups, and selects and verifies one for a restore.
//!
//! A backup is a snapshot of the state and, optionally, the audit log. The log is stored in the
//! same segments as an audit archive, so a backup copies only the entries that its location lacks.
//!
//! The snapshot records the head of the audit log, which identifies its last entry. A restore
//! creates a new cluster whose audit log continues from that head. The new cluster starts with a
//! global halt, which means that the kill switch denies all calls until an admin releases it.

use std::io::Write as _;
use std::path::Path;
use std::time::SystemTime;

use haltgate_archive::{Location, ObjectStorage};
use haltgate_audit_tools::ToolError;
use haltgate_audit_tools::backup_catalog::{BackupCatalog, Manifest};
use haltgate_client::remote::Remote;
use haltgate_protocol::audit_export::EntryLine;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_store::Backup;
use haltgate_terminal::{CliError, output, progress};
use tempfile::NamedTempFile;

use super::audit_log;
use crate::args;

/// A backup whose state has been verified and can be restored.
#[derive(Debug)]
pub struct RestorableBackup {
    pub state: Backup,
    pub manifest: Manifest,
    pub log_action: LogAction,
    /// Keeps a downloaded state on disk while it is in use.
    _temp_file: Option<NamedTempFile>,
}

/// The action that was performed on a backup's audit log.
#[derive(Debug, Clone, Copy)]
pub enum LogAction {
    Copied { new_entries: u64 },
    Verified,
    Skipped,
}

/// Stores a new backup, and deletes the expired ones. The caller must first set a umask that keeps
/// the new files private.
pub async fn create(remote: &Remote, args: &args::Backup) -> Result<RestorableBackup, CliError> {
    let catalog =
        BackupCatalog::open(ObjectStorage::create(&args.location).map_err(ToolError::from)?).await?;
    let earlier = catalog.manifests().await;
    let name = new_name(&earlier)?;
    let mut file = catalog.temp_file()?;
    download_snapshot(remote, args.local, &mut file).await?;
    let backup = open_state(file.path())?;
    let chain_id = &backup.head.chain_id;
    let (own, other): (Vec<_>, Vec<_>) = earlier.iter().partition(|earlier| earlier.chain_id == *chain_id);
    // Reject a cluster that was created empty by mistake, because a restore would select its backup.
    if let Some(other) = other
        .last()
        .filter(|_| own.is_empty() && !backup.is_restored_cluster)
    {
        return Err(CliError::usage(format!(
            "{} contains the backups of the cluster {}, but this is the cluster {chain_id}",
            args.location, other.chain_id
        ))
        .with_hint("give each cluster its own directory or prefix"));
    }
    // Only a backup with `--local` can be older than the previous one.
    if let Some(newer) = own
        .last()
        .filter(|last| last.head_sequence > backup.head.sequence)
    {
        return Err(CliError::failure(format!(
            "this node's state is older than the backup {} in {}",
            newer.name, args.location
        ))
        .with_hint("restore that backup, or choose another location"));
    }
    let mut manifest = Manifest {
        name,
        chain_id: chain_id.clone(),
        head_sequence: backup.head.sequence,
        state_digest: backup.digest().to_string(),
        first_sequence: None,
        unsealed: Vec::new(),
        file_hash: [0; 32],
    };
    let mut log_action = LogAction::Skipped;
    if !args.state_only {
        let copied = audit_log::copy(remote, &catalog.storage, &backup).await?;
        manifest.first_sequence = Some(copied.first);
        manifest.unsealed = copied.unsealed.iter().map(EntryLine::from).collect();
        // Read back only the end of the log, so that a backup's duration does not grow with the log.
        let from = manifest.sealed_to().max(copied.first);
        audit_log::verify(&catalog.storage, &backup, &manifest, from).await?;
        log_action = LogAction::Copied {
            new_entries: copied.new_entries,
        };
    }
    catalog.add(&mut manifest, file.path()).await?;
    if let Err(error) = remote.call(admin::ClusterConfirmBackupRequest {}).await {
        output::warning(&format!(
            "the backup was stored, but the cluster's metrics will not show it: {error}"
        ));
    }
    // The new backup counts as one of those to keep, and 0 keeps all of them.
    let earlier_to_keep = args.keep.checked_sub(1).unwrap_or(own.len());
    for expired in own.iter().rev().skip(earlier_to_keep) {
        if let Err(error) = catalog.delete(&expired.name).await {
            output::warning(&format!("cannot delete the old backup {}: {error}", expired.name));
        }
    }
    Ok(RestorableBackup {
        state: backup,
        manifest,
        log_action,
        _temp_file: Some(file),
    })
}

/// Returns the name for a backup that starts now, which must sort after all earlier names.
fn new_name(earlier: &[Manifest]) -> Result<String, CliError> {
    let name = humantime::format_rfc3339_millis(SystemTime::now())
        .to_string()
        .replace(':', "");
    match earlier.last() {
        Some(newest) if newest.name >= name => Err(CliError::failure(format!(
            "the backup {} is dated in the future, so a restore would prefer it to a new backup",
            newest.name
        ))
        .with_hint("correct this machine's clock, or move that backup's two files elsewhere")),
        Some(_) | None => Ok(name),
    }
}

async fn download_snapshot(remote: &Remote, local: bool, file: &mut NamedTempFile) -> Result<(), CliError> {
    let mut chunks = remote.subscribe(admin::ClusterBackupRequest { local }).await?;
    let mut writer = progress::transfer("Downloading the state").wrap_write(file);
    while let Some(chunk) = chunks.message().await? {
        writer.write_all(&chunk.data).map_err(CliError::failure)?;
    }
    Ok(())
}

/// Opens and verifies the state file of a backup.
fn open_state(path: &Path) -> Result<Backup, CliError> {
    let bar = progress::percentage("Checking the backup");
    let on_progress = |done, total| progress::update(&bar, done, total);
    Backup::open_with_progress(path, on_progress).map_err(CliError::failure)
}

/// Returns the manifests in a location, oldest first.
pub async fn list(location: &Location) -> Result<Vec<Manifest>, CliError> {
    let catalog = BackupCatalog::open(ObjectStorage::open(location).map_err(ToolError::from)?).await?;
    Ok(catalog.manifests().await)
}

/// Selects a backup, downloads its state if necessary, and verifies it.
pub async fn open(args: &args::Restore) -> Result<RestorableBackup, CliError> {
    let catalog = BackupCatalog::open(ObjectStorage::open(&args.location).map_err(ToolError::from)?).await?;
    let manifest = catalog.select(args.backup.as_deref()).await?;
    if args.backup.is_none() {
        warn_about_other_clusters(&catalog, &manifest).await;
    }
    let (path, temp_file) = catalog.state_file(&manifest.name).await?;
    let state = open_state(&path).map_err(|error| {
        error.with_hint(format!(
            "select a backup other than {} with --backup",
            manifest.name
        ))
    })?;
    let log_action = verify(args, &catalog.storage, &state, &manifest).await?;
    Ok(RestorableBackup {
        state,
        manifest,
        log_action,
        _temp_file: temp_file,
    })
}

/// Warns if the newest backup may come from a restored copy, such as that of a restore drill.
async fn warn_about_other_clusters(catalog: &BackupCatalog, newest: &Manifest) {
    let manifests = catalog.manifests().await;
    if let Some(other) = manifests.iter().rfind(|other| other.chain_id != newest.chain_id) {
        output::warning(&format!(
            "the newest backup belongs to the cluster {}, but this location also has the backup {} of the cluster {}; \
             check that the first one is the cluster that you want, or select a backup with --backup",
            newest.chain_id, other.name, other.chain_id
        ));
    }
}

/// Checks that the manifest matches `--digest`, an intact state and the stored audit log.
async fn verify(
    args: &args::Restore,
    storage: &ObjectStorage,
    backup: &Backup,
    manifest: &Manifest,
) -> Result<LogAction, CliError> {
    let (name, digest, head) = (&manifest.name, manifest.digest(), &backup.head);
    if args.digest.is_some_and(|expected| expected != digest) {
        return Err(CliError::failure(format!(
            "the digest of the backup {name} is {digest}, which does not match --digest"
        )));
    }
    if manifest.state_digest != backup.digest().to_string()
        || manifest.chain_id != head.chain_id
        || manifest.head_sequence != head.sequence
    {
        return Err(CliError::failure(format!(
            "the state of the backup {name} does not match its manifest"
        ))
        .with_hint("select another backup with --backup"));
    }
    let Some(first) = manifest.first_sequence.filter(|_| !args.state_only) else {
        return Ok(LogAction::Skipped);
    };
    let verified = audit_log::verify(storage, backup, manifest, first).await;
    verified.map(|()| LogAction::Verified).map_err(|error| {
        CliError::from(error)
            .context(format!("cannot verify the audit log of the backup {name}"))
            .with_hint("the state is intact, so you can restore it with --state-only")
    })
}
