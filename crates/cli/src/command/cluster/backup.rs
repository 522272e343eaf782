//! `haltgate backup` and `haltgate restore`.
//!
//! A backup is a directory with a snapshot of the state and, optionally, an export of the audit
//! log.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

use daemon::Config;
use serde_json::json;
use store::Backup;
use wire::proto::haltgate::admin::v1 as admin;

use crate::args::{self, Output};
use crate::command::audit::{export, export_local};
use crate::connection::Remote;
use crate::error::{CliError, file_error};
use crate::export::hex;
use crate::output;

/// The snapshot is renamed to this last, so a directory that contains it is a complete backup.
const STATE_FILE: &str = "state";
const AUDIT_FILE: &str = "audit.jsonl";

pub async fn create(args: args::Backup, output: Output) -> Result<(), CliError> {
    if args.local && args.remote.endpoints.len() != 1 {
        return Err(
            CliError::usage("--local requires exactly one node").with_hint("select it with --endpoints")
        );
    }
    let (dir, remote) = (&args.dir, Remote::open(&args.remote)?);
    let (state, audit_log) = (dir.join(STATE_FILE), dir.join(AUDIT_FILE));
    let part = state.with_extension("part");
    // The leftovers of a failed attempt may be overwritten.
    if state.exists() || audit_log.exists() && !part.exists() {
        return Err(
            CliError::usage(format!("{} already contains a backup", dir.display()))
                .with_hint("choose another directory"),
        );
    }
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(file_error(dir))?;
    receive(&remote, args.local, &part).await?;
    let backup = open(&part)?;
    // Export the audit log after the state, so that it includes the entry that a restore continues
    // from.
    let entries = match (args.state_only, args.local) {
        (true, _) => None,
        (false, true) => Some(export_local(&remote, &audit_log).await?),
        (false, false) => Some(export(&remote, &audit_log).await?),
    };
    if let Some(entries) = entries.filter(|entries| *entries < backup.head.sequence) {
        let message =
            format!("the exported audit log ends at entry {entries}, which is older than the state");
        return Err(CliError::failure(message).with_hint("run the backup again"));
    }
    let renamed = fs::rename(&part, &state).and_then(|()| File::open(dir)?.sync_all());
    renamed.map_err(file_error(&state))?;
    report(output, &backup, None);
    Ok(())
}

async fn receive(remote: &Remote, local: bool, to: &Path) -> Result<(), CliError> {
    let mut parts = remote.follow(admin::ClusterBackupRequest { local }).await?;
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut out = options.open(to).map_err(file_error(to))?;
    while let Some(part) = parts.message().await? {
        out.write_all(&part.data).map_err(file_error(to))?;
    }
    out.sync_all().map_err(file_error(to))
}

pub async fn restore(args: args::Restore, output: Output) -> Result<(), CliError> {
    let backup = open(&args.dir.join(STATE_FILE))?;
    let digest = backup.digest().to_string();
    if args.digest.is_some_and(|expected| expected != digest) {
        return Err(CliError::failure(format!(
            "the backup's digest is {digest}, which does not match --digest"
        )));
    }
    let (false, Some(config), Some(justification)) = (args.check, args.config, args.justification) else {
        report(output, &backup, None);
        return Ok(());
    };
    let config = Config::load(&config)?;
    let restored = daemon::restore(&config, &backup, justification, &args.revoke).await;
    let cluster_id = restored.map_err(CliError::failure)?;
    report(output, &backup, Some(&cluster_id));
    Ok(())
}

fn open(state: &Path) -> Result<Backup, CliError> {
    Backup::open(state).map_err(CliError::failure)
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
    output::summary(output, &value, &message);
    if restored_as.is_some() {
        output::warning(
            "spending, halts, revocations and guard changes made after the backup are NOT restored",
        );
        output::hint(
            "start this node, join the others and reapply those changes, and then run `haltgate kill release global`",
        );
    }
}
