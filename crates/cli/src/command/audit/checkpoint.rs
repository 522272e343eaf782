//! `haltgate audit checkpoint`: fetches a checkpoint, and collects signatures from the nodes and
//! from external witnesses.

use haltgate_audit::WitnessKey;
use haltgate_audit_tools::checkpoint::{VerifiedCheckpoint, collect_signatures, fetch, fetch_cosigned};
use haltgate_decision::hex;
use haltgate_terminal::CliError;
use serde_json::json;

use crate::args::{Output, TakeCheckpoint};

/// Fetches a checkpoint, has the witnesses sign it, prints it and updates the cache file.
pub async fn run(args: &TakeCheckpoint, output: Output) -> Result<(), CliError> {
    let mut witnesses = Vec::new();
    // Each `--witness` option has two values: a URL and a public key.
    for [url, key] in args.witness.as_chunks().0 {
        witnesses.push((url.as_str(), key.parse::<WitnessKey>().map_err(CliError::usage)?));
    }
    let (remote, checkpoint) = if args.cosigned || !witnesses.is_empty() {
        fetch_cosigned(&args.remote.options()?).await?
    } else {
        let remote = args.remote.connect()?;
        // A size of 0 selects the latest checkpoint.
        let checkpoint = fetch(&remote, 0).await?;
        (remote, checkpoint)
    };
    let show = |signed| print_checkpoint(signed, output);
    Ok(collect_signatures(&remote, checkpoint, witnesses, args.cache.as_deref(), show).await?)
}

fn print_checkpoint(verified: VerifiedCheckpoint, output: Output) {
    let VerifiedCheckpoint {
        checkpoint,
        key_ids,
        verifier_keys,
    } = verified;
    let note = checkpoint.to_note();
    let value = json!({
        "chain_id": checkpoint.chain_id, "size": checkpoint.size, "note": note,
        "head_hash": hex(&checkpoint.head), "root_hash": hex(&checkpoint.root),
        "key_ids": key_ids, "verifier_keys": verifier_keys,
    });
    output.summary(value, note.trim_end());
}
