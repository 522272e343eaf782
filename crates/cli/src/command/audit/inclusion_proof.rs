//! `haltgate audit prove` and `verify-proof`: Merkle inclusion proofs, which disclose one entry
//! without revealing the others.
//!
//! A proof contains a checkpoint, one entry, and the hashes that lead from that entry to the Merkle
//! root. Witnesses may have co-signed the checkpoint.

use std::fs::File;
use std::io::BufReader;

use haltgate_audit::transparency::merkle::Prover;
use haltgate_audit::transparency::witness::Inclusion;
use haltgate_audit::{Entry, canonical_encoding};
use haltgate_audit_tools::trust_anchors;
use haltgate_terminal::{input_file, output};
use serde_json::json;

use crate::args::{Output, ProveEntry, VerifyProof};
use crate::command::audit::{HEADER, columns, row};
use crate::error::{CliError, file_error};
use haltgate_wire::audit_export::{EntryLine, Line};

/// Builds the proof for one entry from an export of the audit log, and prints it.
pub fn prove(args: &ProveEntry, output: Output) -> Result<(), CliError> {
    let ProveEntry {
        sequence,
        file: export,
        checkpoint,
    } = args;
    let checkpoint = trust_anchors::checkpoint(checkpoint)?;
    let (sequence, size) = (*sequence, checkpoint.size);
    if !(1..=size).contains(&sequence) {
        let message = format!("entry {sequence} is not in the checkpoint, which covers entries 1 to {size}");
        return Err(CliError::usage(message));
    }
    // Sequence numbers start at 1, but the leaves of the tree are numbered from 0.
    let index = sequence - 1;
    let invalid =
        |reason: &dyn std::fmt::Display| CliError::failure(format!("{}: {reason}", export.display()));
    let reader = BufReader::new(File::open(export).map_err(file_error(export))?);
    let mut lines = serde_json::Deserializer::from_reader(reader).into_iter();
    let (mut prover, mut entry_json) = (Prover::inclusion(index, size), String::new());
    // Hash every entry that the checkpoint covers, and keep the JSON of the entry to prove.
    while prover.tree().size() < size
        && let Some(line) = lines.next()
    {
        if let Line::Entry(line) = line.map_err(|reason| invalid(&reason))? {
            if prover.tree().size() == index {
                entry_json = json!(line).to_string();
            }
            let entry = Entry::try_from(*line).map_err(|reason| invalid(&reason))?;
            prover.push(&canonical_encoding::hash(&entry));
        }
    }
    let hashes = prover
        .proof(&checkpoint.root)
        .ok_or_else(|| invalid(&"the export does not contain the entries that the checkpoint covers"))?;
    let proof = Inclusion {
        extra: entry_json.into_bytes(),
        index,
        hashes,
        checkpoint,
    }
    .to_string();
    output.summary(json!({ "proof": proof }), proof.trim_end());
    Ok(())
}

/// Checks that the proof's entry is in its checkpoint, and that a trusted key and each required
/// witness signed the checkpoint. Prints the entry if so.
pub fn verify(args: &VerifyProof, output: Output) -> Result<(), CliError> {
    let VerifyProof {
        file,
        keys,
        witness_key,
    } = args;
    let invalid = |reason| CliError::failure(format!("{}: {reason}", file.display()));
    let text = input_file::read_text(file)?;
    let proof = Inclusion::parse(&text).ok_or_else(|| invalid("not a valid tlog-proof file"))?;
    let line = serde_json::from_slice::<EntryLine>(&proof.extra).ok();
    let entry = line
        .and_then(|line| Entry::try_from(line).ok())
        .filter(|entry| proof.proves(entry));
    let entry = entry.ok_or_else(|| invalid("the entry is not included in the proof's checkpoint"))?;
    let key_ids = proof.checkpoint.verify(&trust_anchors::keys(keys)?)?;
    let witnesses = trust_anchors::verify_cosignatures(&proof.checkpoint, witness_key)?;
    let (size, chain, signers) = (proof.checkpoint.size, &entry.chain_id, key_ids.join(", "));
    let value = json!({
        "verified": true, "entry": EntryLine::from(&entry), "size": size,
        "key_ids": key_ids, "witnesses": witnesses,
    });
    let message = format!(
        "verified: the entry is in a checkpoint of {size} entries of chain {chain}, signed by {signers}"
    );
    output.summary(value, message);
    if output == Output::Table {
        witnesses.iter().for_each(|witness| output::outln!("{witness}"));
        output::headline(output::Style::Heading, &columns(HEADER));
        output::outln!("{}", row(&entry));
    }
    Ok(())
}
