//! `haltgate audit prove` and `verify-proof`: Merkle inclusion proofs, which disclose one entry
//! without revealing the others.

use haltgate_audit_tools::inclusion_proof::{self, ProvenEntry};
use haltgate_audit_tools::trust_anchors;
use haltgate_protocol::audit_export::EntryLine;
use haltgate_terminal::{CliError, output};
use serde_json::json;

use crate::args::{Output, ProveEntry, VerifyProof};
use crate::command::audit::{HEADER, columns, row};

/// Builds the proof for one entry from an export of the audit log, and prints it.
pub fn prove(args: &ProveEntry, output: Output) -> Result<(), CliError> {
    let checkpoint = trust_anchors::checkpoint(&args.checkpoint)?;
    let proof = inclusion_proof::prove(&args.file, args.sequence, checkpoint)?.to_string();
    output.summary(json!({ "proof": proof }), proof.trim_end());
    Ok(())
}

/// Prints the entry of a proof if the proof is valid.
pub fn verify(args: &VerifyProof, output: Output) -> Result<(), CliError> {
    let ProvenEntry {
        entry,
        size,
        key_ids,
        witnesses,
    } = inclusion_proof::verify(&args.file, &args.keys, &args.witness_key)?;
    let (chain, signers) = (&entry.chain_id, key_ids.join(", "));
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
