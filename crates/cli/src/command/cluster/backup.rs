//! `haltgate backup`, `haltgate restore`: a cluster in a folder, and a new one from that.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

use daemon::Config;
use serde_json::json;
use store::Backup;
use wire::proto::haltgate::admin::v1 as admin;

use crate::args::{self, Output};
use crate::command::audit::{export, export_alone};
use crate::connection::Remote;
use crate::error::{CliError, file_error};
use crate::export::hex;
use crate::output;

/// The files of a folder. The state gets its name last: a folder that has it is a whole backup.
const STATE: &str = "state";
const RECORD: &str = "audit.jsonl";

pub async fn create(args: args::Backup, output: Output) -> Result<(), CliError> {
    if args.local && args.remote.endpoints.len() != 1 {
        return Err(CliError::usage("--local asks one node: name it with --endpoints"));
    }
    let (folder, remote) = (&args.dir, Remote::open(&args.remote)?);
    let (state, record) = (folder.join(STATE), folder.join(RECORD));
    let part = state.with_extension("part");
    // But for what a try left that failed.
    if state.exists() || record.exists() && !part.exists() {
        let there = folder.display();
        return Err(CliError::usage(format!(
            "a backup is there already, in {there}: name another folder"
        )));
    }
    let made = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    made.map_err(file_error(folder))?;
    receive(&remote, args.local, &part).await?;
    let backup = open(&part)?;
    // After the state, so that it has the entry that a restore will name.
    let entries = match (args.state_only, args.local) {
        (true, _) => None,
        (false, true) => Some(export_alone(&remote, &record).await?),
        (false, false) => Some(export(&remote, &record).await?),
    };
    if let Some(entries) = entries.filter(|entries| *entries < backup.head.sequence) {
        let why = format!("the node ended its audit log with entry {entries}, before the state's: try again");
        return Err(CliError::failure(why));
    }
    let named = fs::rename(&part, &state).and_then(|()| File::open(folder)?.sync_all());
    named.map_err(file_error(&state))?;
    tell(output, &backup, None);
    Ok(())
}

async fn receive(remote: &Remote, alone: bool, to: &Path) -> Result<(), CliError> {
    let mut parts = remote.follow(admin::ClusterBackupRequest { local: alone }).await?;
    let mut private = OpenOptions::new();
    private.write(true).create(true).truncate(true).mode(0o600);
    let mut out = private.open(to).map_err(file_error(to))?;
    while let Some(part) = parts.message().await? {
        out.write_all(&part.data).map_err(file_error(to))?;
    }
    out.sync_all().map_err(file_error(to))
}

pub async fn restore(args: args::Restore, output: Output) -> Result<(), CliError> {
    let backup = open(&args.dir.join(STATE))?;
    let digest = backup.digest().to_string();
    if args.digest.is_some_and(|wanted| wanted != digest) {
        return Err(CliError::failure(format!(
            "this is another backup: its digest is {digest}"
        )));
    }
    let (false, Some(config), Some(justification)) = (args.check, args.config, args.justification) else {
        tell(output, &backup, None);
        return Ok(());
    };
    let config = Config::load(&config)?;
    let restored = daemon::restore(&config, &backup, justification, &args.revoke).await;
    let cluster_id = restored.map_err(CliError::failure)?;
    tell(output, &backup, Some(&cluster_id));
    Ok(())
}

fn open(state: &Path) -> Result<Backup, CliError> {
    Backup::open(state).map_err(CliError::failure)
}

/// Says what a backup is, and which cluster was made of it.
fn tell(output: Output, backup: &Backup, restored_as: Option<&str>) {
    let (head, time, digest) = (&backup.head, backup.time.utc(), backup.digest().to_string());
    let mut words = format!(
        "a whole backup of {} up to audit entry {}, {time}; digest {digest}",
        head.chain_id, head.sequence
    );
    if let Some(cluster_id) = restored_as {
        words = format!(
            "restored as {cluster_id}, and halted: {words}. What was spent, stopped, revoked or put after that is NOT in it. \
             Start this node, let the others join, and see to that before `haltgate kill release global`"
        );
    }
    let value = json!({
        "chain_id": head.chain_id, "head_sequence": head.sequence, "head_hash": hex(&head.hash), "time": time,
        "version": backup.version, "digest": digest, "restored_as": restored_as,
    });
    output::done(output, &value, &words);
}
