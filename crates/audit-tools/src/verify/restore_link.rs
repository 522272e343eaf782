//! Checks the link between a restored cluster's audit log and the log that it was restored from.
//!
//! Restoring a backup starts a new audit log. Its first entry records the head of the old log at
//! the time of the backup, which is that log's chain ID and the sequence number and hash of its
//! last entry. Any later entries of the old log were lost in the restore.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;

use haltgate_audit::{ChainHead, Detail, Entry};
use haltgate_decision::hex;
use haltgate_protocol::audit_export::Line;
use haltgate_terminal::file_error;
use serde::Serialize;
use serde_json::{Value, json};

use super::LINE_BYTES_MAX;
use crate::error::ToolError;

/// The log that an export was restored from, and the log that was restored from it, if any.
#[derive(Clone, Default)]
pub struct RestoreLinks {
    from: Option<ChainHead>,
    into: Option<RestoredLog>,
}

/// The audit log of a cluster that was restored from the verified log.
#[derive(Clone, Serialize)]
struct RestoredLog {
    chain_id: String,
    /// The last entry of the old log that the restore included.
    sequence: u64,
    /// The number of later entries of each kind.
    lost: BTreeMap<&'static str, u64>,
    /// The head of the old log, according to the restored log.
    #[serde(skip)]
    head: ChainHead,
    /// Whether the old log contains that head.
    #[serde(skip)]
    is_linked: bool,
}

impl RestoreLinks {
    /// Starts the check. `restored_as` is an export that claims to continue the verified log.
    pub fn new(restored_as: Option<&Path>) -> Result<Self, ToolError> {
        Ok(Self {
            from: None,
            into: restored_as.map(RestoredLog::load).transpose()?,
        })
    }

    /// Returns the ID of the chain that the restored log refers to.
    pub fn expected_chain(&self) -> Option<&str> {
        self.into.as_ref().map(|log| log.head.chain_id.as_str())
    }

    /// Records the next entry of the log that is being verified.
    pub fn push(&mut self, entry: &Entry) {
        if entry.sequence == 1 {
            self.from = restored_from(entry);
        }
        match &mut self.into {
            Some(log) if entry.sequence == log.sequence => log.is_linked = ChainHead::at(entry) == log.head,
            Some(log) if entry.sequence > log.sequence => {
                *log.lost.entry(entry.kind.as_str()).or_default() += 1
            }
            Some(_) | None => {}
        }
    }

    /// Checks that the restored log, if any, continues from one of the pushed entries.
    pub fn check_link(&self) -> Result<(), ToolError> {
        match &self.into {
            Some(log) if !log.is_linked => Err(ToolError::RestoreNotLinked {
                cluster: log.chain_id.clone(),
                sequence: log.sequence,
                chain_id: log.head.chain_id.clone(),
            }),
            Some(_) | None => Ok(()),
        }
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
    fn load(newer: &Path) -> Result<Self, ToolError> {
        let first = first_entry(newer)?;
        let (Some(head), Some(first)) = (first.as_ref().and_then(restored_from), first) else {
            return Err(ToolError::NotRestored {
                path: newer.to_owned(),
            });
        };
        Ok(Self {
            chain_id: first.chain_id,
            sequence: head.sequence,
            lost: BTreeMap::new(),
            head,
            is_linked: false,
        })
    }
}

/// Returns the head of the old log, if this is the first entry of a restored log.
fn restored_from(first: &Entry) -> Option<ChainHead> {
    match &first.detail {
        Detail::Restored {
            chain_id,
            head_sequence,
            head_hash,
            ..
        } if first.detail.is_valid_for(first.kind) => Some(ChainHead {
            chain_id: chain_id.clone(),
            sequence: *head_sequence,
            hash: *head_hash.as_bytes(),
        }),
        _ => None,
    }
}

/// Returns the entry on the first line of an export.
fn first_entry(export: &Path) -> Result<Option<Entry>, ToolError> {
    let file = File::open(export).map_err(file_error(export))?;
    let mut line = String::new();
    BufReader::new(file.take(LINE_BYTES_MAX))
        .read_line(&mut line)
        .map_err(file_error(export))?;
    match serde_json::from_str(&line) {
        Ok(Line::Entry(entry)) => Ok(Entry::try_from(*entry).ok()),
        Ok(_) | Err(_) => Ok(None),
    }
}
