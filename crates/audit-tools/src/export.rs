//! Writes a cluster's audit log to a file, in the format that [`crate::verify`] describes.

use std::collections::VecDeque;
use std::io::Write as _;
use std::path::Path;

use haltgate_audit::{Entry, PublicKey};
use haltgate_client::remote::Remote;
use haltgate_connection::files::AtomicFile;
use haltgate_protocol::audit_export::{EntryLine, KeyLine, Line, SealLine};
use haltgate_protocol::proto::haltgate::audit::v1 as proto;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;
use haltgate_terminal::{file_error, progress};
use tokio::time::Instant;

use crate::checkpoint;
use crate::error::ToolError;
use crate::stream::next_entry;

const EXPORT_LABEL: &str = "Exporting the audit log";

/// Exports the audit log from the entry `first`, with its keys, and returns the number of entries.
/// If the nodes have stopped signing, this writes the signed entries and then fails.
pub async fn export(remote: &Remote, path: &Path, first: u64) -> Result<u64, ToolError> {
    let size = match checkpoint::fetch(remote, 0).await {
        Ok(checkpoint) => checkpoint.size,
        Err(error) => size_from_status(remote).await.ok_or(error)?,
    };
    if first > size {
        return Err(ToolError::ExportBeyondEnd { first, size });
    }
    let skipped = first.saturating_sub(1);
    let mut export = Export::create(path, skipped)?;
    let request = proto::AuditStreamRequest {
        from_sequence: first,
        follow: true,
        ..Default::default()
    };
    // Follow the log until the first `size` entries are sealed. Give up if no seal arrives within
    // the timeout.
    let mut items = remote.audit_stream(request).await?;
    let mut seal_deadline = Instant::now() + remote.timeout;
    let bar = progress::entries(EXPORT_LABEL, size);
    while export.sealed < size {
        let Ok(item) = tokio::time::timeout_at(seal_deadline, items.message()).await else {
            break;
        };
        let Some(item) = item? else {
            return Err(ToolError::StreamClosed);
        };
        if matches!(item.item, Some(Item::Seal(_))) {
            seal_deadline = Instant::now() + remote.timeout;
        }
        export.push(item)?;
        bar.set_position(export.received.min(size));
    }
    let sealed = export.sealed;
    if sealed == skipped {
        return Err(not_sealed(size.saturating_sub(skipped), "no file was written"));
    }
    export.finish(&remote.signing_keys().await?)?;
    if sealed < size {
        let written = format!("{} ends with entry {sealed}", path.display());
        return Err(not_sealed(size.saturating_sub(sealed), &written));
    }
    Ok(sealed.saturating_sub(skipped))
}

/// Returns the key lines of an export that ends with the entry `last`.
pub fn key_lines<'k>(keys: impl Iterator<Item = &'k PublicKey>, last: u64) -> Vec<KeyLine> {
    let line = |key: &PublicKey| KeyLine {
        retired_sequence: key.retired_at.filter(|retired_at| *retired_at <= last),
        ..KeyLine::from(key)
    };
    keys.filter(|key| (1..=last).contains(&key.registered_at))
        .map(line)
        .collect()
}

/// An export file that is being written.
struct Export<'p> {
    path: &'p Path,
    file: AtomicFile,
    /// Entries that are buffered until their seal (the signature that covers them) arrives.
    unsealed: VecDeque<Entry>,
    /// The last entry that has been received.
    received: u64,
    /// The last entry that a seal covers.
    sealed: u64,
}

impl<'p> Export<'p> {
    /// Starts an export that omits the first `skipped` entries.
    fn create(path: &'p Path, skipped: u64) -> Result<Self, ToolError> {
        Ok(Self {
            path,
            file: AtomicFile::create(path).map_err(file_error(path))?,
            unsealed: VecDeque::new(),
            received: skipped,
            sealed: skipped,
        })
    }

    /// Buffers an entry, or writes a seal after the buffered entries that it covers.
    fn push(&mut self, item: proto::AuditStreamResponse) -> Result<(), ToolError> {
        match item.item {
            Some(Item::Entry(message)) => {
                let entry = next_entry(&message, self.received)?;
                self.received = entry.sequence;
                self.unsealed.push_back(entry);
            }
            Some(Item::Seal(message)) => {
                let seal = haltgate_protocol::audit::seal(&message).map_err(ToolError::InvalidResponse)?;
                while let Some(entry) = self.unsealed.pop_front_if(|entry| entry.sequence <= seal.to) {
                    self.write(&Line::Entry(Box::new(EntryLine::from(&entry))))?;
                }
                self.sealed = self.sealed.max(seal.to);
                self.write(&Line::Seal(SealLine::from(&seal)))?;
            }
            None => {}
        }
        Ok(())
    }

    fn write(&mut self, line: &Line) -> Result<(), ToolError> {
        // `json!` would sort the fields of the detail, which must appear as they are hashed.
        let text = serde_json::to_string(line).map_err(ToolError::Encode)?;
        Ok(writeln!(self.file.out, "{text}").map_err(file_error(self.path))?)
    }

    fn finish(mut self, keys: &[PublicKey]) -> Result<(), ToolError> {
        let mut lines = key_lines(keys.iter(), self.sealed);
        lines.sort_by(|a, b| a.key_id.cmp(&b.key_id));
        for key in lines {
            self.write(&Line::Key(key))?;
        }
        Ok(self.file.finish().map_err(file_error(self.path))?)
    }
}

/// Returns the length of the audit log if the cluster has a leader. This is the fallback when no
/// node can sign a checkpoint.
async fn size_from_status(remote: &Remote) -> Option<u64> {
    let status = remote.status().await.ok()?;
    let head = status.chain_head.filter(|_| status.leader_id != 0)?;
    Some(head.sequence)
}

/// Returns the error for `entries` unsigned entries. `written` describes what the export wrote.
fn not_sealed(entries: u64, written: &str) -> ToolError {
    ToolError::NotSealed {
        entries,
        written: written.to_owned(),
    }
}
