//! Loads the trust anchors that auditors and witnesses store outside the cluster: public keys and
//! checkpoints.

use std::fmt;
use std::path::Path;

use audit::{Checkpoint, KeyRing, WitnessKey};

use crate::error::{CliError, file_error};
use crate::export::KeyLine;
use crate::output;

/// Reads the output of `audit key list --output json`.
pub fn keys(path: &Path) -> Result<KeyRing, CliError> {
    read(path, |text| {
        let mut ring = KeyRing::default();
        for line in serde_json::from_str::<Vec<KeyLine>>(text)? {
            let public = line.public()?;
            ring.trust(public, line.node)?;
            if let Some(sequence) = line.retired_sequence {
                ring.retire(&audit::crypto::signer::key_id(&public), sequence)?;
            }
        }
        Ok(ring)
    })
}

/// Reads the output of `audit checkpoint`.
pub fn checkpoint(path: &Path) -> Result<Checkpoint, CliError> {
    read(path, |text| Ok(Checkpoint::parse(text)?))
}

fn read<T>(path: &Path, parse: fn(&str) -> Result<T, Box<dyn std::error::Error>>) -> Result<T, CliError> {
    let text = std::fs::read_to_string(path).map_err(file_error(path))?;
    parse(&text).map_err(file_error(path))
}

/// A witness's verified co-signature of a checkpoint.
#[derive(Debug, serde::Serialize)]
pub struct Witnessed {
    name: String,
    time: String,
    /// The sequence number of the last entry that the checkpoint covers.
    pub to: u64,
}

impl fmt::Display for Witnessed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "witnessed by {} at {}: entries 1 to {}",
            self.name, self.time, self.to
        )
    }
}

/// Verifies that each of the witnesses co-signed the checkpoint.
pub fn witnessed(checkpoint: &Checkpoint, witnesses: &[WitnessKey]) -> Result<Vec<Witnessed>, CliError> {
    let verify = |key: &WitnessKey| {
        let (_, seconds) = key.cosignature(&checkpoint.body(), &checkpoint.signatures)?;
        let time = output::utc(i128::from(seconds) * 1_000_000_000);
        Ok(Witnessed {
            name: key.name().to_owned(),
            time,
            to: checkpoint.size,
        })
    };
    witnesses.iter().map(verify).collect()
}
