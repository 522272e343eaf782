//! Creates backups, and selects and verifies one for a restore.
//!
//! A backup is a snapshot of the state and, optionally, the audit log. The log is stored in the
//! same segments as an audit archive, so a backup copies only the entries that its location lacks.
//!
//! The snapshot records the head of the audit log, which identifies its last entry. A restore
//! creates a new cluster whose audit log continues from that head. The new cluster starts with a
//! global halt, which means that the kill switch denies all calls until an admin releases it.

mod audit_log;
pub(crate) mod catalog;

use std::io::Write as _;
use std::path::Path;
use std::time::SystemTime;

use haltgate_client::remote::Remote;
use haltgate_decision::Digest;
use haltgate_store::{Backup, Location, ObjectStorage};
use haltgate_terminal::{output, progress};
use haltgate_wire::audit_export::EntryLine;
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use tempfile::NamedTempFile;

use self::catalog::BackupCatalog;
pub use self::catalog::Manifest;
use crate::error::ToolError;

/// The inputs of [`create`].
#[derive(Debug)]
pub struct CreateOptions {
    pub location: Location,
    /// The number of this cluster's backups to keep, or 0 to keep all of them.
    pub keep: usize,
    /// Whether to copy one node's state without confirming it with a quorum.
    pub local: bool,
    /// Whether to omit the audit log.
    pub state_only: bool,
}

/// The inputs of [`open`].
#[derive(Debug)]
pub struct OpenOptions {
    pub location: Location,
    /// The name of the backup, or `None` for the newest one.
    pub name: Option<String>,
    /// The digest that the backup must have.
    pub digest: Option<Digest>,
    /// Whether to skip the verification of the audit log.
    pub state_only: bool,
}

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
pub async fn create(remote: &Remote, options: &CreateOptions) -> Result<RestorableBackup, ToolError> {
    let catalog = BackupCatalog::open(ObjectStorage::create(&options.location)?).await?;
    let earlier = catalog.manifests().await;
    let name = new_name(&earlier)?;
    let mut file = catalog.temp_file()?;
    download_snapshot(remote, options.local, &mut file).await?;
    let backup = open_state(file.path())?;
    let chain_id = &backup.head.chain_id;
    let (own, other): (Vec<_>, Vec<_>) = earlier.iter().partition(|earlier| earlier.chain_id == *chain_id);
    // Reject a cluster that was created empty by mistake, because a restore would select its backup.
    if let Some(other) = other
        .last()
        .filter(|_| own.is_empty() && !backup.is_restored_cluster)
    {
        return Err(ToolError::BackupsOfOtherCluster {
            location: options.location.clone(),
            stored: other.chain_id.clone(),
            current: chain_id.clone(),
        });
    }
    // Only a backup with `--local` can be older than the previous one.
    if let Some(newer) = own
        .last()
        .filter(|last| last.head_sequence > backup.head.sequence)
    {
        return Err(ToolError::StateOlderThanBackup {
            name: newer.name.clone(),
            location: options.location.clone(),
        });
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
    if !options.state_only {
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
    let earlier_to_keep = options.keep.checked_sub(1).unwrap_or(own.len());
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
fn new_name(earlier: &[Manifest]) -> Result<String, ToolError> {
    let name = humantime::format_rfc3339_millis(SystemTime::now())
        .to_string()
        .replace(':', "");
    match earlier.last() {
        Some(newest) if newest.name >= name => Err(ToolError::BackupInFuture {
            name: newest.name.clone(),
        }),
        Some(_) | None => Ok(name),
    }
}

async fn download_snapshot(remote: &Remote, local: bool, file: &mut NamedTempFile) -> Result<(), ToolError> {
    let mut chunks = remote.subscribe(admin::ClusterBackupRequest { local }).await?;
    let mut writer = progress::transfer("Downloading the state").wrap_write(file);
    while let Some(chunk) = chunks.message().await? {
        writer.write_all(&chunk.data).map_err(ToolError::WriteState)?;
    }
    Ok(())
}

/// Opens and verifies the state file of a backup.
fn open_state(path: &Path) -> Result<Backup, ToolError> {
    let bar = progress::percentage("Checking the backup");
    let on_progress = |done, total| progress::update(&bar, done, total);
    Backup::open_with_progress(path, on_progress).map_err(|error| ToolError::InvalidState(Box::new(error)))
}

/// Returns the manifests in a location, oldest first.
pub async fn list(location: &Location) -> Result<Vec<Manifest>, ToolError> {
    let catalog = BackupCatalog::open(ObjectStorage::open(location)?).await?;
    Ok(catalog.manifests().await)
}

/// Selects a backup, downloads its state if necessary, and verifies it.
pub async fn open(options: &OpenOptions) -> Result<RestorableBackup, ToolError> {
    let catalog = BackupCatalog::open(ObjectStorage::open(&options.location)?).await?;
    let manifest = catalog.select(options.name.as_deref()).await?;
    if options.name.is_none() {
        warn_about_other_clusters(&catalog, &manifest).await;
    }
    let (path, temp_file) = catalog.state_file(&manifest.name).await?;
    let state = open_state(&path).map_err(|error| ToolError::InBackupState {
        name: manifest.name.clone(),
        error: Box::new(error),
    })?;
    let log_action = verify(options, &catalog.storage, &state, &manifest).await?;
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
    options: &OpenOptions,
    storage: &ObjectStorage,
    backup: &Backup,
    manifest: &Manifest,
) -> Result<LogAction, ToolError> {
    let (name, digest, head) = (&manifest.name, manifest.digest(), &backup.head);
    if options.digest.is_some_and(|expected| expected != digest) {
        return Err(ToolError::DigestMismatch {
            name: name.clone(),
            digest,
        });
    }
    if manifest.state_digest != backup.digest().to_string()
        || manifest.chain_id != head.chain_id
        || manifest.head_sequence != head.sequence
    {
        return Err(ToolError::ManifestMismatch { name: name.clone() });
    }
    let Some(first) = manifest.first_sequence.filter(|_| !options.state_only) else {
        return Ok(LogAction::Skipped);
    };
    let verified = audit_log::verify(storage, backup, manifest, first).await;
    verified
        .map(|()| LogAction::Verified)
        .map_err(|error| ToolError::InBackupLog {
            name: name.clone(),
            error: Box::new(error),
        })
}
