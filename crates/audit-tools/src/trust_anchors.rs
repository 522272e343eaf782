//! Loads the trust anchors that auditors and witnesses store outside the cluster: public keys and
//! checkpoints.
//!
//! A witness is an external service that co-signs a checkpoint only if it extends the previous one.

use std::fmt;
use std::path::Path;

use haltgate_audit::{Checkpoint, KeyRing, WitnessKey};
use haltgate_protocol::audit_export::{KeyLine, unhex_array};
use haltgate_terminal::{file_error, input_file, output};

use crate::error::ToolError;

/// Reads the output of `audit key list --output json`.
pub fn keys(path: &Path) -> Result<KeyRing, ToolError> {
    parse_keys(&input_file::read_text(path)?).map_err(|error| ToolError::InvalidKeyList {
        path: path.to_owned(),
        reason: error.to_string(),
    })
}

fn parse_keys(text: &str) -> Result<KeyRing, Box<dyn std::error::Error>> {
    let mut ring = KeyRing::default();
    for line in serde_json::from_str::<Vec<KeyLine>>(text)? {
        let public = unhex_array(&line.public_key, "public_key")?;
        ring.trust(public, line.node)?;
        if let Some(sequence) = line.retired_sequence {
            ring.retire(&haltgate_audit::crypto::signer::key_id(&public), sequence)?;
        }
    }
    Ok(ring)
}

/// Reads the output of `audit checkpoint`.
pub fn checkpoint(path: &Path) -> Result<Checkpoint, ToolError> {
    Ok(Checkpoint::parse(&input_file::read_text(path)?).map_err(file_error(path))?)
}

/// A witness's verified co-signature of a checkpoint.
#[derive(Debug, serde::Serialize)]
pub struct Cosignature {
    name: String,
    time: String,
    /// The sequence number of the last entry that the checkpoint covers.
    pub to: u64,
}

impl fmt::Display for Cosignature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, time, to } = self;
        write!(f, "witnessed by {name} at {time}: entries 1 to {to}")
    }
}

/// Verifies that each of the witnesses co-signed the checkpoint.
pub fn verify_cosignatures(
    checkpoint: &Checkpoint,
    witnesses: &[WitnessKey],
) -> Result<Vec<Cosignature>, ToolError> {
    let verify = |key: &WitnessKey| {
        let (_, seconds) = key.cosignature(&checkpoint.body(), &checkpoint.signatures)?;
        Ok(Cosignature {
            name: key.name().to_owned(),
            time: output::utc(i128::from(seconds) * 1_000_000_000),
            to: checkpoint.size,
        })
    };
    witnesses.iter().map(verify).collect()
}
