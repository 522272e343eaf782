//! `haltgate audit prove` and `verify-proof`: Merkle inclusion proofs, which disclose one entry
//! without revealing the others.

use std::fs::{self, File};
use std::io::BufReader;
use std::path::Path;

use audit::transparency::merkle::Prover;
use audit::transparency::witness::Inclusion;
use audit::{Entry, WitnessKey, canonical};
use serde_json::json;

use crate::args::Output;
use crate::command::audit::{HEADER, columns, row, to_json};
use crate::error::{CliError, file_error};
use crate::export::{EntryLine, Line};
use crate::{output, trust_anchors};

pub fn prove(sequence: u64, export: &Path, checkpoint: &Path, output: Output) -> Result<(), CliError> {
    let checkpoint = trust_anchors::checkpoint(checkpoint)?;
    let size = checkpoint.size;
    let index = sequence.checked_sub(1).filter(|index| *index < size);
    let index = index.ok_or_else(|| {
        CliError::usage(format!(
            "entry {sequence} is not in the checkpoint, which covers entries 1 to {size}"
        ))
    })?;
    let invalid =
        |reason: &dyn std::fmt::Display| CliError::failure(format!("{}: {reason}", export.display()));
    let reader = BufReader::new(File::open(export).map_err(file_error(export))?);
    let mut lines = serde_json::Deserializer::from_reader(reader).into_iter();
    let (mut prover, mut extra) = (Prover::inclusion(index, size), Vec::new());
    while prover.tree().size() < size
        && let Some(line) = lines.next()
    {
        if let Line::Entry(line) = line.map_err(|reason| invalid(&reason))? {
            if prover.tree().size() == index {
                extra = to_json(&line)?.to_string().into_bytes();
            }
            prover.push(&canonical::hash(
                &Entry::try_from(*line).map_err(|reason| invalid(&reason))?,
            ));
        }
    }
    let hashes = prover
        .proof(&checkpoint.root)
        .ok_or_else(|| invalid(&"the export does not contain the entries that the checkpoint covers"))?;
    let proof = Inclusion {
        extra,
        index,
        hashes,
        checkpoint,
    }
    .to_string();
    match output {
        Output::Table => output::outln!("{}", proof.trim_end()),
        Output::Json => output::outln!("{}", json!({ "proof": proof })),
    }
    Ok(())
}

pub fn verify(path: &Path, keys: &Path, witnesses: &[WitnessKey], output: Output) -> Result<(), CliError> {
    let invalid = |reason| CliError::failure(format!("{}: {reason}", path.display()));
    let text = fs::read_to_string(path).map_err(file_error(path))?;
    let proof = Inclusion::parse(&text).ok_or_else(|| invalid("not a valid tlog-proof file"))?;
    let line = serde_json::from_slice::<EntryLine>(&proof.extra).ok();
    let entry = line
        .and_then(|line| Entry::try_from(line).ok())
        .filter(|entry| proof.proves(entry));
    let entry = entry.ok_or_else(|| invalid("the entry is not included in the proof's checkpoint"))?;
    let key_ids = proof.checkpoint.verify(&trust_anchors::keys(keys)?)?;
    let witnesses = trust_anchors::witnessed(&proof.checkpoint, witnesses)?;
    let size = proof.checkpoint.size;
    match output {
        Output::Json => output::outln!(
            "{}",
            json!({
                "verified": true, "entry": EntryLine::from(&entry), "size": size,
                "key_ids": key_ids, "witnesses": witnesses,
            })
        ),
        Output::Table => {
            output::outln!(
                "verified: the entry is in a checkpoint of {size} entries of chain {}, signed by {}",
                entry.chain_id,
                key_ids.join(", ")
            );
            witnesses.iter().for_each(|witness| output::outln!("{witness}"));
            output::headline(output::Style::Heading, &columns(HEADER));
            output::outln!("{}", row(&entry));
        }
    }
    Ok(())
}
