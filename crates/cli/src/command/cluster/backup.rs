//! `haltgate backup` and `haltgate restore`.
//!
//! A backup is a directory with a snapshot of the state and, optionally, an export of the audit
//! log.
//!
//! The snapshot records the head of the audit log, which identifies its last entry. A restore
//! creates a new cluster whose audit log continues from that head. The new cluster starts with a
//! global halt, which means that the kill switch denies all calls until an admin releases it.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use daemon::Config;
use decision::hex;
use serde_json::json;
use store::Backup;
use wire::proto::haltgate::admin::v1 as admin;

use crate::args::{self, Output};
use crate::command::access::pki::create_private_dir;
use crate::command::audit::{export, export_local};
use crate::connection::Remote;
use crate::error::{CliError, file_error};
use crate::{output, progress};

/// The name of the snapshot file. The snapshot gets this name only at the end, so a directory that
/// contains this file is a complete backup.
const STATE_FILE: &str = "state";
const AUDIT_FILE: &str = "audit.jsonl";

pub async fn create(args: args::Backup, output: Output) -> Result<(), CliError> {
    if args.local && args.remote.endpoints.len() != 1 {
        let error = CliError::usage("--local requires exactly one node");
        return Err(error.with_hint("select it with --endpoints"));
    }
    let (dir, remote) = (&args.dir, args.remote.connect()?);
    let (state, audit_log) = (dir.join(STATE_FILE), dir.join(AUDIT_FILE));
    let partial = state.with_extension("part");
    // A state file marks a complete backup. An audit log may be overwritten only if a partial
    // snapshot next to it shows that it is left over from a failed attempt.
    if state.exists() || audit_log.exists() && !partial.exists() {
        let error = CliError::usage(format!("{} already contains a backup", dir.display()));
        return Err(error.with_hint("choose another directory"));
    }
    create_private_dir(dir)?;
    download_snapshot(&remote, args.local, &partial).await?;
    let backup = open(&partial)?;
    // Export the audit log after the state, so that it includes the entry that a restore continues
    // from.
    let entries = match (args.state_only, args.local) {
        (true, _) => None,
        (false, true) => Some(export_local(&remote, &audit_log, backup.head.sequence).await?),
        (false, false) => Some(export(&remote, &audit_log).await?),
    };
    if let Some(entries) = entries.filter(|entries| *entries < backup.head.sequence) {
        let message =
            format!("the exported audit log ends at entry {entries}, which is older than the state");
        return Err(CliError::failure(message).with_hint("run the backup again"));
    }
    let renamed = fs::rename(&partial, &state).and_then(|()| File::open(dir)?.sync_all());
    renamed.map_err(file_error(&state))?;
    report(output, &backup, None);
    Ok(())
}

async fn download_snapshot(remote: &Remote, local: bool, path: &Path) -> Result<(), CliError> {
    let mut chunks = remote.subscribe(admin::ClusterBackupRequest { local }).await?;
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(path).map_err(file_error(path))?;
    let bar = progress::transfer("Downloading the state");
    while let Some(chunk) = chunks.message().await? {
        bar.wrap_write(&mut file)
            .write_all(&chunk.data)
            .map_err(file_error(path))?;
    }
    file.sync_all().map_err(file_error(path))
}

/// Opens and verifies the state file of a backup.
fn open(path: &Path) -> Result<Backup, CliError> {
    let bar = progress::percentage("Checking the backup");
    let on_progress = |done, total| progress::update(&bar, done, total);
    Backup::open_with_progress(path, on_progress).map_err(CliError::failure)
}

pub async fn restore(args: args::Restore, output: Output) -> Result<(), CliError> {
    let backup = open(&args.dir.join(STATE_FILE))?;
    let digest = backup.digest().to_string();
    if args.digest.is_some_and(|expected| expected != digest) {
        let message = format!("the backup's digest is {digest}, which does not match --digest");
        return Err(CliError::failure(message));
    }
    // With `--check`, only describe the backup. Otherwise, clap requires the other two arguments.
    let (false, Some(config), Some(justification)) = (args.check, args.config, args.justification) else {
        report(output, &backup, None);
        return Ok(());
    };
    let config = Config::load(&config)?;
    let bar = progress::percentage("Loading the backup");
    let on_progress = |done, total| {
        progress::update(&bar, done, total);
        if done == total {
            bar.set_message("Preparing the new cluster");
        }
    };
    let restored = daemon::restore(&config, &backup, justification, &args.revoke, on_progress).await;
    bar.finish_and_clear();
    let cluster_id = restored.map_err(CliError::failure)?;
    report(output, &backup, Some(&cluster_id));
    Ok(())
}

/// Describes a backup and, after a restore, the new cluster.
fn report(output: Output, backup: &Backup, restored_as: Option<&str>) {
    let (head, time, digest) = (&backup.head, backup.time.utc(), backup.digest().to_string());
    let mut message = format!(
        "backup is complete\ncluster ID        {}\nlast audit entry  {} ({time})\ndigest            {digest}",
        head.chain_id, head.sequence
    );
    if let Some(cluster_id) = restored_as {
        message += &format!("\nrestored as       {cluster_id} (with a global halt)");
    }
    let value = json!({
        "chain_id": head.chain_id, "head_sequence": head.sequence, "head_hash": hex(&head.hash), "time": time,
        "version": backup.version, "digest": digest, "restored_as": restored_as,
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
