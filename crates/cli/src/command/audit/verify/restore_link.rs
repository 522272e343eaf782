//! Checks the link between a restored cluster's audit log and the log that it was restored from.
//!
//! Restoring a backup starts a new audit log. Its first entry records the head of the old log at
//! the time of the backup, which is that log's chain ID and the sequence number and hash of its
//! last entry. Any later entries of the old log were lost in the restore.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;

use audit::{ChainHead, Detail, Entry};
use decision::hex;
use serde::Serialize;
use serde_json::{Value, json};

use super::LINE_MAX;
use crate::error::{CliError, file_error};
use wire::audit_export::Line;

/// The log that an export was restored from, and the log that was restored from it, if any.
pub struct Restores {
    from: Option<ChainHead>,
    into: Option<RestoredLog>,
}

/// The audit log of a cluster that was restored from the verified log.
#[derive(Serialize)]
struct RestoredLog {
    chain_id: String,
    /// The last entry of the old log that the restore included.
    sequence: u64,
    /// The number of later entries of each kind.
    lost: BTreeMap<&'static str, u64>,
}

impl Restores {
    /// Reads the links of a verified export. `restored_as` is an export that claims to continue it.
    pub fn load(export: &Path, restored_as: Option<&Path>) -> Result<Self, CliError> {
        // A pipe cannot be read a second time.
        let first = export.is_file().then(|| entries(export)).transpose()?;
        let first = first.and_then(|mut entries| entries.next()).transpose()?;
        let into = restored_as.map(|newer| RestoredLog::load(export, newer));
        Ok(Self {
            from: first.as_ref().and_then(restored_from),
            into: into.transpose()?,
        })
    }

    /// Returns the lines to add to the text report.
    pub fn describe(&self) -> Vec<String> {
        let from = self.from.as_ref().map(|head| {
            let (chain, sequence) = (&head.chain_id, head.sequence);
            format!("restored from chain {chain} at entry {sequence}; verify that chain with --restored-as to check the link")
        });
        let into = self.into.as_ref().map(|log| {
            let counts = log.lost.iter().map(|(kind, count)| format!("{count} {kind}"));
            let lost = match counts.collect::<Vec<_>>().join(", ") {
                counts if counts.is_empty() => "no entries were lost".to_owned(),
                counts => format!("later entries were LOST: {counts}"),
            };
            let (chain, sequence) = (&log.chain_id, log.sequence);
            format!("restored as chain {chain} at entry {sequence}; {lost}")
        });
        from.into_iter().chain(into).collect()
    }

    /// Returns the fields to add to the JSON report.
    pub fn to_json(&self) -> Value {
        let from = self.from.as_ref().map(
            |head| json!({ "chain_id": head.chain_id, "sequence": head.sequence, "hash": hex(&head.hash) }),
        );
        json!({ "restored_from": from, "restored_as": self.into })
    }
}

impl RestoredLog {
    /// Checks that the export `newer` continues from an entry of `export`, and counts the entries
    /// of `export` after that one.
    fn load(export: &Path, newer: &Path) -> Result<Self, CliError> {
        let first = entries(newer)?.next().transpose()?;
        let (Some(head), Some(first)) = (first.as_ref().and_then(restored_from), first) else {
            let message = format!("{} is not the audit log of a restored cluster", newer.display());
            return Err(CliError::failure(message));
        };
        let (mut is_linked, mut lost) = (false, BTreeMap::new());
        for entry in entries(export)? {
            let entry = entry?;
            if entry.sequence == head.sequence {
                is_linked = ChainHead::at(&entry) == head;
            } else if entry.sequence > head.sequence {
                *lost.entry(entry.kind.as_str()).or_default() += 1;
            }
        }
        if !is_linked {
            let (newer, export, chain, sequence) =
                (newer.display(), export.display(), head.chain_id, head.sequence);
            return Err(CliError::failure(format!(
                "{newer} comes from a cluster that was restored from a backup ending at entry {sequence} of the audit log {chain}, but {export} does not contain that entry"
            )));
        }
        Ok(Self {
            chain_id: first.chain_id,
            sequence: head.sequence,
            lost,
        })
    }
}

/// Returns the head of the old log, if this is the first entry of a restored log.
fn restored_from(first: &Entry) -> Option<ChainHead> {
    match Detail::from_entry(first) {
        Ok(Detail::Restored { head, .. }) => Some(head),
        _ => None,
    }
}

/// Iterates over the entries of an export file, skipping its signatures and keys.
fn entries(export: &Path) -> Result<impl Iterator<Item = Result<Entry, CliError>>, CliError> {
    let mut lines = BufReader::new(File::open(export).map_err(file_error(export))?);
    let mut next = move || loop {
        let mut line = String::new();
        let length = lines.by_ref().take(LINE_MAX).read_line(&mut line);
        if length.map_err(file_error(export))? == 0 {
            return Ok(None);
        }
        if let Line::Entry(entry) = serde_json::from_str(&line).map_err(CliError::failure)? {
            return Entry::try_from(*entry).map(Some).map_err(CliError::failure);
        }
    };
    Ok(std::iter::from_fn(move || next().transpose()))
}
