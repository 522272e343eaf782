//! `haltgate audit checkpoint`: fetches a checkpoint, and collects signatures from the nodes and
//! from external witnesses.
//!
//! A witness is an independent service that remembers the last checkpoint that it signed. It signs
//! a new one only with a consistency proof, which shows that the log has only grown since then. A
//! cluster therefore cannot rewrite its log, or show different logs to different auditors (a fork),
//! without being detected.

use futures::future::join_all;
use haltgate_audit::transparency::merkle::Prover;
use haltgate_audit::transparency::signed_note::NoteSignature;
use haltgate_audit::transparency::witness;
use haltgate_audit::{Checkpoint, Frontier, WitnessKey, canonical_encoding};
use haltgate_client::remote::Remote;
use haltgate_decision::hex;
use haltgate_local_node::files::AtomicFile;
use haltgate_terminal::{ExitStatus, output};
use haltgate_wire::proto::haltgate::audit::v1 as proto;
use haltgate_wire::proto::haltgate::audit::v1::audit_stream_response::Item;
use hyper::StatusCode;
use serde_json::json;

use crate::args::{Output, RemoteArgs, TakeCheckpoint};
use crate::command::audit::next_entry;
use crate::command::audit::witness::{ADD_CHECKPOINT_PATH, send_request};
use crate::error::{CliError, file_error};

/// The maximum number of attempts to obtain signatures from the nodes or from a witness. An attempt
/// can fail because the log has grown in the meantime.
const ATTEMPTS_MAX: usize = 4;

/// Fetches a checkpoint, has the witnesses sign it, prints it and updates the cache file.
pub async fn run(args: &TakeCheckpoint, output: Output) -> Result<(), CliError> {
    let mut witnesses = Vec::new();
    // Each `--witness` option has two values: a URL and a public key.
    for [url, key] in args.witness.as_chunks().0 {
        witnesses.push((url, key.parse::<WitnessKey>().map_err(CliError::usage)?));
    }
    let (remote, mut checkpoint) = if args.cosigned || !witnesses.is_empty() {
        fetch_cosigned(&args.remote).await?
    } else {
        let remote = args.remote.connect()?;
        // A size of 0 selects the latest checkpoint.
        let checkpoint = fetch(&remote, 0).await?;
        (remote, checkpoint)
    };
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
    let cache = args.cache.as_ref().and_then(|path| std::fs::read(path).ok());
    let cached: Option<Frontier> = cache.and_then(|bytes| minicbor::decode(&bytes).ok());
    let cached = cached.unwrap_or_default();
    let (mut tree, mut failures) = (cached.clone(), Vec::new());
    for (url, key) in witnesses {
        // Each witness needs a proof from its own previous size, so each starts from the cached
        // tree. The tree of the last witness is saved.
        tree = cached.clone();
        match submit(&remote, &checkpoint, (url, &key), &mut tree).await {
            Ok(new) => {
                // The new signature replaces any earlier one from the same key.
                let signatures = &mut checkpoint.signatures;
                signatures.retain(|old| (&old.name, old.key_hash) != (&new.name, new.key_hash));
                signatures.push(new);
            }
            Err(error) => failures.push(error.context(format!("witness {}", key.name()))),
        }
    }
    // Print the checkpoint even if a witness rejected it. Together with the witness's own
    // checkpoint, it is evidence of a fork.
    let note = checkpoint.to_note();
    let value = json!({
        "chain_id": checkpoint.chain_id, "size": checkpoint.size, "note": note,
        "head_hash": hex(&checkpoint.head), "root_hash": hex(&checkpoint.root),
        "key_ids": key_ids, "verifier_keys": verifier_keys,
    });
    output.summary(value, note.trim_end());
    // Sort rejections last, so that a rejection rather than an unreachable witness determines the
    // exit status.
    failures.sort_by_key(|error| error.status() == ExitStatus::Failure);
    if let Some(worst) = failures.pop() {
        failures.iter().for_each(output::error);
        return Err(worst);
    }
    // `row::bytes` encodes the tree as CBOR, which `minicbor::decode` reads above.
    let save_cache =
        |path| AtomicFile::write(path, &haltgate_state_machine::row::bytes(&tree)).map_err(file_error(path));
    args.cache.as_deref().map_or(Ok(()), save_cache)
}

/// Fetches one node's checkpoint of the first `size` entries, or of all entries if `size` is 0.
pub async fn fetch(remote: &Remote, size: u64) -> Result<Checkpoint, CliError> {
    let response = remote.call(proto::AuditGetCheckpointRequest { size }).await?;
    let checkpoint = Checkpoint::parse(&response.checkpoint.unwrap_or_default().note)?;
    if size != 0 && size != checkpoint.size {
        let message = "the node returned a checkpoint of a different size than requested";
        return Err(CliError::failure(message));
    }
    Ok(checkpoint)
}

/// Returns a checkpoint signed by every reachable node, and a connection to one of those nodes.
/// Fails unless a majority of the endpoints signs it, or if the nodes' logs differ.
async fn fetch_cosigned(args: &RemoteArgs) -> Result<(Remote, Checkpoint), CliError> {
    let connect = async |endpoint: &String| {
        let remote = args.connect_to(endpoint)?;
        let size = fetch(&remote, 0).await?.size;
        Ok::<_, CliError>((remote, size))
    };
    let warn_unsigned =
        |endpoint: &str, error: &CliError| output::warning(&format!("{endpoint} did not sign: {error}"));
    // First ask every node for its log size, to find out which nodes are reachable. A node can sign
    // only recent sizes, so the unreachable nodes must time out before the checkpoint is fetched.
    let mut nodes = Vec::new();
    let connections = join_all(args.endpoints.iter().map(connect)).await;
    for (endpoint, connection) in args.endpoints.iter().zip(connections) {
        match connection {
            Ok((remote, size)) => nodes.push((endpoint, remote, size)),
            Err(error) => warn_unsigned(endpoint, &error),
        }
    }
    // Take the checkpoint from the node with the shortest log, because every node can sign a
    // checkpoint of that size. That node is removed from the list, and the rest are asked to sign.
    nodes.sort_by_key(|(.., size)| std::cmp::Reverse(*size));
    let longest = nodes.first().map(|(endpoint, _, size)| (*endpoint, *size));
    let too_few = || {
        CliError::unavailable("the checkpoint was not signed by a majority of the nodes in --endpoints")
            .with_hint("run `haltgate status` to find the unreachable nodes")
    };
    let (shortest, remote, _) = nodes.pop().ok_or_else(too_few)?;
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
                    return Err(CliError::failure(format!(
                        "the audit log has forked: {shortest} and {endpoint} signed different checkpoints of {size} entries"
                    )));
                }
                Err(error) => missing.push((endpoint, error)),
            }
        }
        // Reads are linearizable, so this checkpoint must cover every entry that any node reported
        // before it was fetched. A shorter log cannot be explained by replication lag.
        if let Some((other, earlier_size)) = longest.filter(|(_, earlier_size)| *earlier_size > size) {
            return Err(CliError::failure(format!(
                "the audit logs differ: {shortest} has {size} entries, but {other} had already reported {earlier_size}; replication lag cannot explain this"
            )));
        }
        if missing.is_empty() || retries_left.next().is_none() {
            for (endpoint, error) in &missing {
                warn_unsigned(endpoint, error);
            }
            let is_majority = nodes.len() + 1 - missing.len() > args.endpoints.len() / 2;
            return is_majority.then_some((remote, checkpoint)).ok_or_else(too_few);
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
) -> Result<NoteSignature, CliError> {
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
                return Err(CliError::failure(format!(
                    "the audit log was rolled back: the witness has seen {witness_size} entries, but the log has {log_size}"
                )));
            }
            (StatusCode::CONFLICT, Ok(witness_size)) if witness_size != old_size => {
                (old_size, proof) = (witness_size, prove(remote, witness_size, checkpoint, tree).await?)
            }
            (StatusCode::CONFLICT, Ok(_)) | (StatusCode::UNPROCESSABLE_ENTITY, _) => {
                // The witness agrees about the old size, but rejects the checkpoint or its proof.
                return Err(CliError::failure(format!(
                    "the audit log has forked: its first {old_size} entries differ from those that the witness has seen"
                )));
            }
            _ => {
                let message = format!("{status}: {:.200}", output::one_line(text.trim_end()));
                return Err(match status.as_u16() {
                    408 | 429 | 500.. => CliError::unavailable(message),
                    _ => CliError::failure(message),
                });
            }
        }
    }
    let error = CliError::unavailable(
        "the witness did not cosign the checkpoint, because another client submitted a newer checkpoint in the meantime",
    );
    Err(error.with_hint("run the command again"))
}

/// Builds a proof that the checkpoint extends the first `old_size` entries, and advances `tree` to
/// the checkpoint. If a cached tree does not match the checkpoint, the proof is built again from
/// the first entry.
async fn prove(
    remote: &Remote,
    old_size: u64,
    checkpoint: &Checkpoint,
    tree: &mut Frontier,
) -> Result<Vec<[u8; 32]>, CliError> {
    let incomplete = || CliError::unavailable("the node did not send all audit entries");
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
            let mut items = remote.subscribe(request).await?;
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
            let message = "the node's audit entries do not match its checkpoint";
            return Err(CliError::failure(message));
        }
    }
}
