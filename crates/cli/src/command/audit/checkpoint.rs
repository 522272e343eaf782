//! `haltgate audit checkpoint`: fetches a checkpoint, and collects signatures from the nodes and
//! from external witnesses.

use audit::transparency::merkle::Prover;
use audit::transparency::signed_note::NoteSignature;
use audit::transparency::witness;
use audit::{Checkpoint, Frontier, WitnessKey, canonical};
use futures::future::join_all;
use hyper::StatusCode;
use serde_json::json;
use wire::proto::haltgate::audit::v1 as proto;
use wire::proto::haltgate::audit::v1::audit_stream_response::Item;

use crate::args::{self, Output, TakeCheckpoint};
use crate::atomic_file::AtomicFile;
use crate::command::audit::witness as witness_server;
use crate::command::audit::{key, next_entry};
use crate::connection::Remote;
use crate::error::{CliError, ExitStatus, file_error};
use crate::export::hex;
use crate::output;

/// The number of attempts to make with the nodes or a witness, because the log can grow meanwhile.
const ATTEMPTS_MAX: usize = 4;

pub async fn run(args: &TakeCheckpoint, output: Output) -> Result<(), CliError> {
    let witnesses = args
        .witness
        .as_chunks()
        .0
        .iter()
        .map(|[url, key]| Ok((url, key.parse()?)));
    let witnesses: Result<Vec<(_, WitnessKey)>, audit::Error> = witnesses.collect();
    let witnesses = witnesses.map_err(CliError::usage)?;
    let (remote, mut checkpoint) = if args.cosigned || !witnesses.is_empty() {
        fetch_cosigned(&args.remote).await?
    } else {
        let remote = Remote::open(&args.remote)?;
        let checkpoint = fetch(&remote, 0).await?;
        (remote, checkpoint)
    };
    let mut keys = audit::KeyRing::default();
    for key in key::keys(&remote).await? {
        keys.trust(key.public, key.node)?;
    }
    let signed = checkpoint.signed(&keys)?;
    let (key_ids, verifier_keys): (Vec<_>, Vec<_>) = signed
        .iter()
        .map(|(key, _)| (key.key_id.clone(), checkpoint.verifier_key(key)))
        .unzip();

    let cached = args
        .cache
        .as_ref()
        .and_then(|path| minicbor::decode(&std::fs::read(path).ok()?).ok());
    let cached: Frontier = cached.unwrap_or_default();
    let (mut tree, mut failures) = (cached.clone(), Vec::new());
    for (url, key) in witnesses {
        tree = cached.clone();
        match submit(&remote, &checkpoint, (url, &key), &mut tree).await {
            Ok(line) => {
                checkpoint
                    .signatures
                    .retain(|signature| (&signature.name, signature.key_hash) != (&line.name, line.key_hash));
                checkpoint.signatures.push(line);
            }
            Err(error) => failures.push(error.context(format!("witness {}", key.name()))),
        }
    }
    // Print the checkpoint even if a witness rejected it. Together with the witness's own
    // checkpoint, it is evidence of a fork.
    let note = checkpoint.to_note();
    match output {
        Output::Table => output::outln!("{}", note.trim_end()),
        Output::Json => output::outln!(
            "{}",
            json!({
                "chain_id": checkpoint.chain_id, "size": checkpoint.size, "note": note,
                "head_hash": hex(&checkpoint.head), "root_hash": hex(&checkpoint.root),
                "key_ids": key_ids, "verifier_keys": verifier_keys,
            })
        ),
    }
    // A rejection determines the exit status in preference to an unreachable witness.
    failures.sort_by_key(|error| error.status() == ExitStatus::Failure);
    if let Some(worst) = failures.pop() {
        failures.iter().for_each(output::error);
        return Err(worst);
    }
    let save_cache = |path| AtomicFile::write(path, &machine::row::bytes(&tree)).map_err(file_error(path));
    args.cache.as_deref().map_or(Ok(()), save_cache)
}

/// Fetches one node's checkpoint of the first `size` entries, or of all entries if `size` is 0.
pub async fn fetch(remote: &Remote, size: u64) -> Result<Checkpoint, CliError> {
    let response = remote.call(proto::AuditGetCheckpointRequest { size }).await?;
    let checkpoint = Checkpoint::parse(&response.checkpoint.unwrap_or_default().note)?;
    if ![0, checkpoint.size].contains(&size) {
        return Err(CliError::failure(
            "the node returned a checkpoint of a different size than requested",
        ));
    }
    Ok(checkpoint)
}

/// Returns a checkpoint signed by every reachable node, and a connection to one of those nodes.
async fn fetch_cosigned(all: &args::RemoteArgs) -> Result<(Remote, Checkpoint), CliError> {
    let connect = async |endpoint: &String| {
        let remote = Remote::open(&args::RemoteArgs {
            endpoints: vec![endpoint.clone()],
            ..all.clone()
        })?;
        fetch(&remote, 0)
            .await
            .map(|checkpoint| (remote, checkpoint.size))
    };
    let warn_unsigned =
        |endpoint: &str, error: &CliError| output::warning(&format!("{endpoint} did not sign: {error}"));
    // Wait for unreachable nodes first, so that the size chosen below is still recent when the
    // others receive it.
    let mut others = Vec::new();
    for (endpoint, reached) in all
        .endpoints
        .iter()
        .zip(join_all(all.endpoints.iter().map(connect)).await)
    {
        match reached {
            Ok((remote, size)) => others.push((endpoint, remote, size)),
            Err(error) => warn_unsigned(endpoint, &error),
        }
    }
    // Use the shortest log, because every node can sign a checkpoint of that size.
    others.sort_by_key(|(.., size)| std::cmp::Reverse(*size));
    let longest = others.first().map(|(endpoint, _, size)| (*endpoint, *size));
    let too_few = || {
        CliError::unavailable("no majority of the nodes in --endpoints signed the checkpoint")
            .with_hint("run `haltgate status` to find the unreachable nodes")
    };
    let (first, remote, _) = others.pop().ok_or_else(too_few)?;
    let mut retries = 1..ATTEMPTS_MAX;
    loop {
        let mut checkpoint = fetch(&remote, 0).await?;
        let size = checkpoint.size;
        let responses = join_all(others.iter().map(|(_, other, _)| fetch(other, size))).await;
        let mut missing = Vec::new();
        for ((endpoint, ..), response) in others.iter().zip(responses) {
            match response {
                Ok(same) if same.body() == checkpoint.body() => {
                    same.signatures.into_iter().for_each(|line| checkpoint.add(line))
                }
                Ok(other) => {
                    output::outln!("{}\n{}", checkpoint.to_note(), other.to_note().trim_end());
                    return Err(CliError::failure(format!(
                        "the audit log has forked: {first} and {endpoint} signed different checkpoints of {size} entries"
                    )));
                }
                Err(error) => missing.push((endpoint, error)),
            }
        }
        // Reads are linearizable, so a shorter log cannot be explained by replication lag.
        if let Some((other, before)) = longest.filter(|(_, before)| *before > size) {
            return Err(CliError::failure(format!(
                "the audit logs differ: {first} has {size} entries, but {other} already had {before}"
            )));
        }
        if missing.is_empty() || retries.next().is_none() {
            missing
                .iter()
                .for_each(|(endpoint, error)| warn_unsigned(endpoint, error));
            let is_majority = others.len() + 1 - missing.len() > all.endpoints.len() / 2;
            return is_majority.then_some((remote, checkpoint)).ok_or_else(too_few);
        }
    }
}

/// Obtains a witness's co-signature. The witness's first response reports the size of its latest
/// checkpoint, from which a consistency proof is then built.
async fn submit(
    remote: &Remote,
    checkpoint: &Checkpoint,
    (url, key): (&str, &WitnessKey),
    tree: &mut Frontier,
) -> Result<NoteSignature, CliError> {
    let (mut old, mut proof) = (0, Vec::new());
    for _ in 0..ATTEMPTS_MAX {
        let (status, text) = witness_server::send_request(
            url,
            witness_server::ADD_CHECKPOINT_PATH,
            Some(witness::request(old, &proof, checkpoint)),
        )
        .await?;
        match (status, text.trim_end().parse::<u64>()) {
            (StatusCode::OK, _) => {
                let lines: Vec<_> = text.lines().filter_map(NoteSignature::parse).collect();
                return Ok(key.cosignature(&checkpoint.body(), &lines)?.0.clone());
            }
            (StatusCode::CONFLICT, Ok(seen)) if seen > checkpoint.size => {
                let now = fetch(remote, 0).await?.size;
                if seen <= now {
                    break;
                }
                return Err(CliError::failure(format!(
                    "the audit log was rolled back: the witness has seen {seen} entries, but the log has {now}"
                )));
            }
            (StatusCode::CONFLICT, Ok(seen)) if seen != old => {
                (old, proof) = (seen, prove(remote, seen, checkpoint, tree).await?)
            }
            (StatusCode::CONFLICT, Ok(_)) | (StatusCode::UNPROCESSABLE_ENTITY, _) => {
                return Err(CliError::failure(format!(
                    "the audit log has forked: its first {old} entries differ from those that the witness has seen"
                )));
            }
            _ => {
                let exit_status = if matches!(status.as_u16(), 408 | 429 | 500..) {
                    ExitStatus::Unavailable
                } else {
                    ExitStatus::Failure
                };
                return Err(CliError::new(
                    exit_status,
                    format!("{status}: {:.200}", output::one_line(text.trim_end())),
                ));
            }
        }
    }
    Err(
        CliError::unavailable("another client submitted a newer checkpoint meanwhile")
            .with_hint("run the command again"),
    )
}

/// Builds a consistency proof from `old` entries to the checkpoint `to`, and advances `tree` to it.
/// A cached tree that does not match the checkpoint is discarded.
async fn prove(
    remote: &Remote,
    old: u64,
    to: &Checkpoint,
    tree: &mut Frontier,
) -> Result<Vec<[u8; 32]>, CliError> {
    let ended = || CliError::unavailable("the node did not send all audit entries");
    loop {
        let mut prover = Prover::consistency(old, to.size, std::mem::take(tree));
        let known = prover.tree().size();
        if known < to.size {
            let request = proto::AuditStreamRequest {
                from_sequence: known + 1,
                follow: false,
                to_sequence: to.size,
            };
            let mut items = remote.follow(request).await?;
            while prover.tree().size() < to.size {
                let item = tokio::time::timeout(remote.timeout, items.message())
                    .await
                    .map_err(|_| ended())??;
                if let Some(Item::Entry(message)) = item.ok_or_else(ended)?.item {
                    let entry = next_entry(&message, prover.tree().size())?;
                    prover.push(&canonical::hash(&entry));
                }
            }
        }
        match prover.proof(&to.root) {
            Some(proof) => {
                tree.clone_from(prover.tree());
                return Ok(proof);
            }
            None if known == 0 => {
                return Err(CliError::failure(
                    "the node's audit entries do not match its checkpoint",
                ));
            }
            None => {}
        }
    }
}
