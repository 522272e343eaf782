//! Fetches checkpoints, and collects signatures from the nodes and from external witnesses.
//!
//! A witness is an independent service that remembers the last checkpoint that it signed. It signs
//! a new one only with a consistency proof, which shows that the log has only grown since then. A
//! cluster therefore cannot rewrite its log, or show different logs to different auditors (a fork),
//! without being detected.

use std::path::Path;

use axum::http::StatusCode;
use futures::future::join_all;
use haltgate_audit::transparency::merkle::Prover;
use haltgate_audit::transparency::signed_note::NoteSignature;
use haltgate_audit::transparency::witness;
use haltgate_audit::{Checkpoint, Frontier, WitnessKey, canonical_encoding};
use haltgate_client::remote::{Remote, RemoteOptions};
use haltgate_connection::files::AtomicFile;
use haltgate_protocol::proto::haltgate::audit::v1 as proto;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;
use haltgate_terminal::{Diagnostic as _, ExitStatus, file_error, output};

use crate::error::ToolError;
use crate::stream::next_entry;
use crate::witness::{ADD_CHECKPOINT_PATH, send_request};

/// The maximum number of attempts to obtain signatures from the nodes or from a witness. An attempt
/// can fail because the log has grown in the meantime.
const ATTEMPTS_MAX: usize = 4;

/// A checkpoint whose signatures have been verified.
#[derive(Debug)]
pub struct VerifiedCheckpoint {
    pub checkpoint: Checkpoint,
    /// The IDs of the nodes' keys that signed it.
    pub key_ids: Vec<String>,
    /// The same keys, in the format that verifiers of signed notes read.
    pub verifier_keys: Vec<String>,
}

/// Verifies a checkpoint, submits it to each witness's URL and updates the cache file. `show`
/// receives the checkpoint even if a witness rejects it or is unreachable.
pub async fn collect_signatures(
    remote: &Remote,
    mut checkpoint: Checkpoint,
    witnesses: Vec<(&str, WitnessKey)>,
    cache_file: Option<&Path>,
    show: impl FnOnce(VerifiedCheckpoint),
) -> Result<(), ToolError> {
    let mut keys = haltgate_audit::KeyRing::default();
    for key in remote.signing_keys().await? {
        keys.trust(key.public, key.node)?;
    }
    // Verify the nodes' signatures, and collect the keys that made them for the JSON output.
    let signed = checkpoint.signed(&keys)?;
    let (key_ids, verifier_keys): (Vec<_>, Vec<_>) = signed
        .iter()
        .map(|(key, _)| (key.key_id.clone(), checkpoint.verifier_key(key)))
        .unzip();

    // A consistency proof requires hashing the log's entries. The cache contains the frontier of
    // the Merkle tree (the roots of its complete subtrees) from the previous run, so that only
    // newer entries must be downloaded. A missing or damaged cache is treated as empty.
    let cache = cache_file.and_then(|path| std::fs::read(path).ok());
    let cached: Option<Frontier> = cache.and_then(|bytes| minicbor::decode(&bytes).ok());
    let cached = cached.unwrap_or_default();
    let (mut tree, mut failures) = (cached.clone(), Vec::new());
    for (url, key) in witnesses {
        // Each witness needs a proof from its own previous size, so each starts from the cached
        // tree. The tree of the last witness is saved.
        tree = cached.clone();
        match submit(remote, &checkpoint, (url, &key), &mut tree).await {
            Ok(new) => {
                // The new signature replaces any earlier one from the same key.
                let signatures = &mut checkpoint.signatures;
                signatures.retain(|old| (&old.name, old.key_hash) != (&new.name, new.key_hash));
                signatures.push(new);
            }
            Err(error) => failures.push(ToolError::Witness {
                name: key.name().to_owned(),
                error: Box::new(error),
            }),
        }
    }
    // Show the checkpoint even if a witness rejected it. Together with the witness's own
    // checkpoint, it is evidence of a fork.
    show(VerifiedCheckpoint {
        checkpoint,
        key_ids,
        verifier_keys,
    });
    // Sort rejections last, so that a rejection rather than an unreachable witness determines the
    // exit status.
    failures.sort_by_key(|error| error.exit_status() == ExitStatus::Failure);
    if let Some(worst) = failures.pop() {
        failures.iter().for_each(output::error);
        return Err(worst);
    }
    // `row::bytes` encodes the tree as CBOR, which `minicbor::decode` reads above.
    let save_cache =
        |path| AtomicFile::write(path, &haltgate_state_machine::row::bytes(&tree)).map_err(file_error(path));
    Ok(cache_file.map_or(Ok(()), save_cache)?)
}

/// Fetches one node's checkpoint of the first `size` entries, or of all entries if `size` is 0.
pub async fn fetch(remote: &Remote, size: u64) -> Result<Checkpoint, ToolError> {
    let response = remote.call(proto::AuditGetCheckpointRequest { size }).await?;
    let checkpoint = Checkpoint::parse(&response.checkpoint.unwrap_or_default().note)?;
    if size != 0 && size != checkpoint.size {
        return Err(ToolError::WrongCheckpointSize);
    }
    Ok(checkpoint)
}

/// Returns a checkpoint signed by every reachable node, and a connection to one of those nodes.
/// Fails unless a majority of the endpoints signs it, or if the nodes' logs differ. After a fork,
/// it prints both checkpoints as evidence.
pub async fn fetch_cosigned(cluster: &RemoteOptions) -> Result<(Remote, Checkpoint), ToolError> {
    let endpoints = &cluster.endpoints;
    let connect = async |endpoint: &String| {
        let remote = cluster.connect_to(endpoint)?;
        let size = fetch(&remote, 0).await?.size;
        Ok::<_, ToolError>((remote, size))
    };
    let warn_unsigned =
        |endpoint: &str, error: &ToolError| output::warning(&format!("{endpoint} did not sign: {error}"));
    // First ask every node for its log size, to find out which nodes are reachable. A node can sign
    // only recent sizes, so the unreachable nodes must time out before the checkpoint is fetched.
    let mut nodes = Vec::new();
    let connections = join_all(endpoints.iter().map(connect)).await;
    for (endpoint, connection) in endpoints.iter().zip(connections) {
        match connection {
            Ok((remote, size)) => nodes.push((endpoint, remote, size)),
            Err(error) => warn_unsigned(endpoint, &error),
        }
    }
    // Take the checkpoint from the node with the shortest log, because every node can sign a
    // checkpoint of that size. That node is removed from the list, and the rest are asked to sign.
    nodes.sort_by_key(|(.., size)| std::cmp::Reverse(*size));
    let longest = nodes.first().map(|(endpoint, _, size)| (*endpoint, *size));
    let no_majority = || ToolError::NoMajority;
    let (shortest, remote, _) = nodes.pop().ok_or_else(no_majority)?;
    let mut retries_left = 1..ATTEMPTS_MAX;
    loop {
        let mut checkpoint = fetch(&remote, 0).await?;
        let size = checkpoint.size;
        let responses = join_all(nodes.iter().map(|(_, other, _)| fetch(other, size))).await;
        let mut missing = Vec::new();
        for ((endpoint, ..), response) in nodes.iter().zip(responses) {
            match response {
                Ok(same) if same.body() == checkpoint.body() => {
                    same.signatures.into_iter().for_each(|line| checkpoint.add(line))
                }
                Ok(other) => {
                    output::outln!("{}\n{}", checkpoint.to_note(), other.to_note().trim_end());
                    return Err(ToolError::NodesForked {
                        shortest: shortest.to_owned(),
                        endpoint: (*endpoint).clone(),
                        size,
                    });
                }
                Err(error) => missing.push((endpoint, error)),
            }
        }
        // Reads are linearizable, so this checkpoint must cover every entry that any node reported
        // before it was fetched. A shorter log cannot be explained by replication lag.
        if let Some((other, earlier_size)) = longest.filter(|(_, earlier_size)| *earlier_size > size) {
            return Err(ToolError::LogsDiffer {
                shortest: shortest.to_owned(),
                size,
                other: other.to_owned(),
                earlier_size,
            });
        }
        if missing.is_empty() || retries_left.next().is_none() {
            for (endpoint, error) in &missing {
                warn_unsigned(endpoint, error);
            }
            let is_majority = nodes.len() + 1 - missing.len() > endpoints.len() / 2;
            return is_majority
                .then_some((remote, checkpoint))
                .ok_or_else(no_majority);
        }
    }
}

/// Obtains a witness's co-signature.
///
/// Each request states the size of the witness's latest checkpoint (`old_size`) and includes a
/// consistency proof from that size. The first request assumes 0. If that is wrong, the witness
/// responds with 409 Conflict and the actual size, and the request is repeated with a proof. `tree`
/// is the cached frontier, which building a proof advances.
async fn submit(
    remote: &Remote,
    checkpoint: &Checkpoint,
    (url, key): (&str, &WitnessKey),
    tree: &mut Frontier,
) -> Result<NoteSignature, ToolError> {
    let (mut old_size, mut proof) = (0, Vec::new());
    for _ in 0..ATTEMPTS_MAX {
        let request = witness::request(old_size, &proof, checkpoint);
        let (status, text) = send_request(url, ADD_CHECKPOINT_PATH, Some(request)).await?;
        match (status, text.trim_end().parse::<u64>()) {
            (StatusCode::OK, _) => {
                let lines: Vec<_> = text.lines().filter_map(NoteSignature::parse).collect();
                return Ok(key.cosignature(&checkpoint.body(), &lines)?.0.clone());
            }
            (StatusCode::CONFLICT, Ok(witness_size)) if witness_size > checkpoint.size => {
                // The witness is ahead of this checkpoint. If the log has grown to that size in the
                // meantime, nothing is wrong, but the user must run the command again.
                let log_size = fetch(remote, 0).await?.size;
                if witness_size <= log_size {
                    break;
                }
                return Err(ToolError::RolledBack {
                    witness_size,
                    log_size,
                });
            }
            (StatusCode::CONFLICT, Ok(witness_size)) if witness_size != old_size => {
                (old_size, proof) = (witness_size, prove(remote, witness_size, checkpoint, tree).await?)
            }
            (StatusCode::CONFLICT, Ok(_)) | (StatusCode::UNPROCESSABLE_ENTITY, _) => {
                // The witness agrees about the old size, but rejects the checkpoint or its proof.
                return Err(ToolError::WitnessSawFork { old_size });
            }
            _ => {
                let body = output::one_line(text.trim_end());
                return Err(match status.as_u16() {
                    408 | 429 | 500.. => ToolError::WitnessUnavailable { status, body },
                    _ => ToolError::WitnessRejected { status, body },
                });
            }
        }
    }
    Err(ToolError::CheckpointSuperseded)
}

/// Builds a proof that the checkpoint extends the first `old_size` entries, and advances `tree` to
/// the checkpoint. If a cached tree does not match the checkpoint, the proof is built again from
/// the first entry.
async fn prove(
    remote: &Remote,
    old_size: u64,
    checkpoint: &Checkpoint,
    tree: &mut Frontier,
) -> Result<Vec<[u8; 32]>, ToolError> {
    let incomplete = || ToolError::IncompleteStream;
    loop {
        // `take` leaves `tree` empty, so a second iteration starts from the first entry.
        let mut prover = Prover::consistency(old_size, checkpoint.size, std::mem::take(tree));
        let cached_size = prover.tree().size();
        if cached_size < checkpoint.size {
            let request = proto::AuditStreamRequest {
                from_sequence: cached_size + 1,
                follow: false,
                to_sequence: checkpoint.size,
                sign: false,
            };
            let mut items = remote.audit_stream(request).await?;
            while prover.tree().size() < checkpoint.size {
                let item = tokio::time::timeout(remote.timeout, items.message()).await;
                let item = item.map_err(|_elapsed| incomplete())??;
                if let Some(Item::Entry(message)) = item.ok_or_else(incomplete)?.item {
                    let entry = next_entry(&message, prover.tree().size())?;
                    prover.push(&canonical_encoding::hash(&entry));
                }
            }
        }
        if let Some(proof) = prover.proof(&checkpoint.root) {
            tree.clone_from(prover.tree());
            return Ok(proof);
        }
        if cached_size == 0 {
            return Err(ToolError::CheckpointMismatch);
        }
    }
}
