//! `haltgate backup` and `haltgate restore`.
//!
//! A backup is a snapshot of the state and, optionally, the audit log. The log is stored in the same
//! segments as an audit archive, so a backup copies only the entries that its location lacks.
//!
//! The snapshot records the head of the audit log, which identifies its last entry. A restore
//! creates a new cluster whose audit log continues from that head. The new cluster starts with a
//! global halt, which means that the kill switch denies all calls until an admin releases it.

use std::io::Write as _;
use std::path::Path;
use std::time::SystemTime;

use haltgate_audit_tools::backup_catalog::{BackupCatalog, Manifest};
use haltgate_audit_tools::backup_log;
use haltgate_client::remote::Remote;
use haltgate_decision::hex;
use haltgate_server::Config;
use haltgate_store::{Backup, ObjectStorage};
use haltgate_terminal::{output, progress};
use haltgate_wire::audit_export::EntryLine;
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use rustix::fs::Mode;
use rustix::process::umask;
use serde_json::json;
use tempfile::NamedTempFile;

use crate::args::{self, Output};
use crate::error::CliError;

/// The action that a command performed on a backup's audit log.
#[derive(Clone, Copy)]
enum LogAction {
    Copied { new_entries: u64 },
    Verified,
    Skipped,
}

pub async fn create(args: args::Backup, output: Output) -> Result<(), CliError> {
    if args.local && args.remote.endpoints.len() != 1 {
        let error = CliError::usage("--local requires exactly one node");
        return Err(error.with_hint("select it with --endpoints"));
    }
    let remote = args.remote.connect()?;
    // Make the files private even if the directory already exists and is not.
    umask(Mode::RWXG | Mode::RWXO);
    let catalog = BackupCatalog::open(ObjectStorage::create(&args.location)?).await?;
    let earlier = catalog.manifests().await;
    let name = new_name(&earlier)?;
    let mut state = catalog.temp_file()?;
    download_snapshot(&remote, args.local, &mut state).await?;
    let backup = open(state.path())?;
    let chain_id = &backup.head.chain_id;
    let (own, other): (Vec<_>, Vec<_>) = earlier.iter().partition(|earlier| earlier.chain_id == *chain_id);
    // Reject a cluster that was created empty by mistake, because a restore would select its backup.
    if let Some(other) = other
        .last()
        .filter(|_| own.is_empty() && !backup.is_restored_cluster)
    {
        let message = format!(
            "{} contains the backups of the cluster {}, but this is the cluster {chain_id}",
            args.location, other.chain_id
        );
        return Err(CliError::usage(message).with_hint("give each cluster its own directory or prefix"));
    }
    // Only a backup with `--local` can be older than the previous one.
    if let Some(newer) = own
        .last()
        .filter(|last| last.head_sequence > backup.head.sequence)
    {
        let message = format!(
            "this node's state is older than the backup {} in {}",
            newer.name, args.location
        );
        return Err(CliError::failure(message).with_hint("restore that backup, or choose another location"));
    }
    let mut manifest = Manifest {
        name,
        chain_id: chain_id.clone(),
        head_sequence: backup.head.sequence,
        digest: backup.digest().to_string(),
        first_sequence: None,
        unsealed: Vec::new(),
    };
    let mut action = LogAction::Skipped;
    if !args.state_only {
        let copied = backup_log::copy(&remote, &catalog.storage, &backup).await?;
        manifest.first_sequence = Some(copied.first);
        manifest.unsealed = copied.unsealed.iter().map(EntryLine::from).collect();
        // Read back only the end of the log, so that a backup's duration does not grow with the log.
        let from = manifest.sealed_to().max(copied.first);
        backup_log::verify(&catalog.storage, &backup, &manifest, from).await?;
        action = LogAction::Copied {
            new_entries: copied.new_entries,
        };
    }
    catalog.add(&manifest, state.path()).await?;
    if let Err(error) = remote.call(admin::ClusterConfirmBackupRequest {}).await {
        output::warning(&format!(
            "the backup was stored, but the cluster's metrics will not show it: {error}"
        ));
    }
    // The new backup counts as one of those to keep.
    for expired in own
        .iter()
        .rev()
        .skip(args.keep.checked_sub(1).unwrap_or(own.len()))
    {
        if let Err(error) = catalog.delete(&expired.name).await {
            output::warning(&format!("cannot delete the old backup {}: {error}", expired.name));
        }
    }
    report(output, &backup, &manifest, action, None);
    Ok(())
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
fn open(path: &Path) -> Result<Backup, CliError> {
    let bar = progress::percentage("Checking the backup");
    let on_progress = |done, total| progress::update(&bar, done, total);
    Backup::open_with_progress(path, on_progress).map_err(CliError::failure)
}

pub async fn restore(args: args::Restore, output: Output) -> Result<(), CliError> {
    // Clap requires both arguments for a restore, and rejects a justification otherwise. They are
    // checked first, because reading the backup can take minutes.
    let mut target = None;
    if let (Some(config), Some(justification)) = (&args.config, &args.justification) {
        let config = Config::load(config)?;
        haltgate_server::check_restore(&config, justification, &args.revoke)
            .await
            .map_err(CliError::failure)?;
        target = Some((config, justification.clone()));
    }
    let catalog = BackupCatalog::open(ObjectStorage::open(&args.location)?).await?;
    if args.list {
        let row = |backup: &Manifest| {
            json!({
                "name": backup.name, "chain_id": backup.chain_id,
                "head_sequence": backup.head_sequence, "digest": backup.digest,
            })
        };
        output.list(
            &Vec::from_iter(catalog.manifests().await.iter().map(row)),
            "name chain_id head_sequence digest",
        );
        return Ok(());
    }
    let manifest = catalog.select(args.backup.as_deref()).await?;
    if args.backup.is_none() {
        warn_about_other_clusters(&catalog, &manifest).await;
    }
    let state = catalog.state_file(&manifest.name).await?;
    let backup = open((*state).as_ref());
    let backup = backup.map_err(|error| {
        error.with_hint(format!(
            "select a backup other than {} with --backup",
            manifest.name
        ))
    })?;
    let action = verify(&args, &catalog.storage, &backup, &manifest).await?;
    let Some((config, justification)) = target else {
        report(output, &backup, &manifest, action, None);
        return Ok(());
    };
    let bar = progress::percentage("Loading the backup");
    let on_progress = |done, total| {
        progress::update(&bar, done, total);
        if done == total {
            bar.set_message("Preparing the new cluster");
        }
    };
    let restored = haltgate_server::restore(&config, &backup, justification, &args.revoke, on_progress).await;
    bar.finish_and_clear();
    let cluster_id = restored.map_err(CliError::failure)?;
    report(output, &backup, &manifest, action, Some(&cluster_id));
    Ok(())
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

/// Checks that an intact state matches `--digest`, its manifest and the stored audit log.
async fn verify(
    args: &args::Restore,
    storage: &ObjectStorage,
    backup: &Backup,
    manifest: &Manifest,
) -> Result<LogAction, CliError> {
    let (name, digest, head) = (&manifest.name, backup.digest(), &backup.head);
    if args.digest.is_some_and(|expected| expected != digest) {
        return Err(CliError::failure(format!(
            "the digest of the backup {name} is {digest}, which does not match --digest"
        )));
    }
    if manifest.digest != digest.to_string()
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
    let verified = backup_log::verify(storage, backup, manifest, first).await;
    verified.map(|()| LogAction::Verified).map_err(|error| {
        CliError::from(error)
            .context(format!("cannot verify the audit log of the backup {name}"))
            .with_hint("the state is intact, so you can restore it with --state-only")
    })
}

/// Describes a backup and, after a restore, the new cluster.
fn report(
    output: Output,
    backup: &Backup,
    manifest: &Manifest,
    action: LogAction,
    restored_as: Option<&str>,
) {
    let (head, time, digest) = (&backup.head, backup.time.utc(), &manifest.digest);
    let (log, new_entries) = match (manifest.first_sequence, action) {
        (None, _) => ("not included".to_owned(), None),
        (Some(_), LogAction::Skipped) => ("not verified".to_owned(), None),
        (Some(first), LogAction::Verified) => (format!("verified from entry {first}"), None),
        (Some(first), LogAction::Copied { new_entries }) => (
            format!("stored from entry {first} ({new_entries} new)"),
            Some(new_entries),
        ),
    };
    let mut message = [
        format!("backup            {}", manifest.name),
        format!("cluster ID        {}", head.chain_id),
        format!("last audit entry  {} ({time})", head.sequence),
        format!("audit log         {log}"),
        format!("digest            {digest}"),
    ]
    .join("\n");
    if let Some(cluster_id) = restored_as {
        message += &format!("\nrestored as       {cluster_id} (with a global halt)");
    }
    let value = json!({
        "chain_id": head.chain_id, "head_sequence": head.sequence, "head_hash": hex(&head.hash), "time": time,
        "version": backup.version, "digest": digest, "restored_as": restored_as, "name": manifest.name,
        "first_sequence": manifest.first_sequence, "new_entries": new_entries,
        "audit_log_verified": matches!(action, LogAction::Verified),
    });
    output.summary(value, message);
    if restored_as.is_some() {
        output::warning(
            "spending, halts, revocations and guard changes made after the backup are NOT restored",
        );
        output::hint(
            "start this node, join the others and reapply those changes, and then run `haltgate kill release global`",
        );
    }
}
