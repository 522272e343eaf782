//! Merkle inclusion proofs, which disclose one entry without revealing the others.
//!
//! A proof contains a checkpoint, one entry, and the hashes that lead from that entry to the Merkle
//! root. Witnesses may have co-signed the checkpoint.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use haltgate_audit::transparency::merkle::Prover;
use haltgate_audit::transparency::witness::Inclusion;
use haltgate_audit::{Checkpoint, Entry, WitnessKey, canonical_encoding};
use haltgate_protocol::audit_export::{EntryLine, Line};
use haltgate_terminal::{file_error, input_file};
use serde_json::json;

use crate::error::ToolError;
use crate::trust_anchors::{self, Cosignature};

/// An entry whose proof has been verified.
#[derive(Debug)]
pub struct ProvenEntry {
    pub entry: Entry,
    /// The number of entries that the checkpoint covers.
    pub size: u64,
    /// The IDs of the trusted keys that signed the checkpoint.
    pub key_ids: Vec<String>,
    pub witnesses: Vec<Cosignature>,
}

/// Builds the proof for the entry `sequence` from an export of the audit log.
pub fn prove(export: &Path, sequence: u64, checkpoint: Checkpoint) -> Result<Inclusion, ToolError> {
    let size = checkpoint.size;
    if !(1..=size).contains(&sequence) {
        return Err(ToolError::EntryNotInCheckpoint { sequence, size });
    }
    // Sequence numbers start at 1, but the leaves of the tree are numbered from 0.
    let index = sequence - 1;
    let invalid = |error: ToolError| ToolError::InExport {
        path: export.to_owned(),
        error: Box::new(error),
    };
    let reader = BufReader::new(File::open(export).map_err(file_error(export))?);
    let mut lines = serde_json::Deserializer::from_reader(reader).into_iter();
    let (mut prover, mut entry_json) = (Prover::inclusion(index, size), String::new());
    // Hash every entry that the checkpoint covers, and keep the JSON of the entry to prove.
    while prover.tree().size() < size
        && let Some(line) = lines.next()
    {
        if let Line::Entry(line) = line.map_err(|error| invalid(ToolError::Decode(error)))? {
            if prover.tree().size() == index {
                entry_json = json!(line).to_string();
            }
            let entry = Entry::try_from(*line).map_err(|error| invalid(ToolError::MalformedField(error)))?;
            prover.push(&canonical_encoding::hash(&entry));
        }
    }
    let hashes = prover
        .proof(&checkpoint.root)
        .ok_or_else(|| invalid(ToolError::CheckpointEntriesMissing))?;
    Ok(Inclusion {
        extra: entry_json.into_bytes(),
        index,
        hashes,
        checkpoint,
    })
}

/// Checks that the proof's entry is in its checkpoint, and that a key in `keys_file` and each of
/// the witnesses signed the checkpoint.
pub fn verify(file: &Path, keys_file: &Path, witnesses: &[WitnessKey]) -> Result<ProvenEntry, ToolError> {
    let text = input_file::read_text(file)?;
    let proof = Inclusion::parse(&text).ok_or_else(|| ToolError::MalformedProof {
        path: file.to_owned(),
    })?;
    let line = serde_json::from_slice::<EntryLine>(&proof.extra).ok();
    let entry = line
        .and_then(|line| Entry::try_from(line).ok())
        .filter(|entry| proof.proves(entry));
    let entry = entry.ok_or_else(|| ToolError::ProofMismatch {
        path: file.to_owned(),
    })?;
    let key_ids = proof.checkpoint.verify(&trust_anchors::keys(keys_file)?)?;
    let witnesses = trust_anchors::verify_cosignatures(&proof.checkpoint, witnesses)?;
    Ok(ProvenEntry {
        entry,
        size: proof.checkpoint.size,
        key_ids,
        witnesses,
    })
}
