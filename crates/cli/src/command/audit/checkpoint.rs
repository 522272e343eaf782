//! `haltgate audit checkpoint`: signed by one node or by each, and shown to witnesses.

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
use crate::atomic_file::NewFile;
use crate::command::audit::{key, next_entry};
use crate::command::audit::witness as witness_server;
use crate::connection::Remote;
use crate::error::{CliError, ExitStatus, file_error};
use crate::export::hex;
use crate::output;

/// How often nodes or a witness are asked where the chain has moved on meanwhile.
const ROUNDS: usize = 4;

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
        of_each(&args.remote).await?
    } else {
        let remote = Remote::open(&args.remote)?;
        let checkpoint = of_one(&remote, 0).await?;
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
                    .retain(|it| (&it.name, it.key_hash) != (&line.name, line.key_hash));
                checkpoint.signatures.push(line);
            }
            Err(failed) => failures.push(CliError::new(
                failed.status(),
                format!("witness {}: {failed}", key.name()),
            )),
        }
    }
    // Also one that was refused: beside the witness's own it is the evidence.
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
    // A witness that is away does not hide one that refuses.
    failures.sort_by_key(|failed| failed.status() == ExitStatus::Failure);
    if let Some(worst) = failures.pop() {
        failures
            .iter()
            .for_each(|failed| output::note(&failed.to_string()));
        return Err(worst);
    }
    let keep = |path| NewFile::write(path, &machine::row::bytes(&tree)).map_err(file_error(path));
    args.cache.as_deref().map_or(Ok(()), keep)
}

/// Of so many entries; 0 for all.
pub async fn of_one(remote: &Remote, size: u64) -> Result<Checkpoint, CliError> {
    let answer = remote.call(proto::AuditGetCheckpointRequest { size }).await?;
    let checkpoint = Checkpoint::parse(&answer.checkpoint.unwrap_or_default().note)?;
    if ![0, checkpoint.size].contains(&size) {
        return Err(CliError::failure("its release signs the newest entry only"));
    }
    Ok(checkpoint)
}

/// One checkpoint with the signature of every node that answers, and one of these nodes.
async fn of_each(all: &args::RemoteArgs) -> Result<(Remote, Checkpoint), CliError> {
    let reach = async |endpoint: &String| {
        let remote = Remote::open(&args::RemoteArgs {
            endpoints: vec![endpoint.clone()],
            ..all.clone()
        })?;
        of_one(&remote, 0)
            .await
            .map(|checkpoint| (remote, checkpoint.size))
    };
    let lacks = |endpoint: &str, why: &CliError| output::note(&format!("{endpoint} has not signed: {why}"));
    // Those that are away are waited for first: the size must be fresh when the others hear of it.
    let mut others = Vec::new();
    for (endpoint, reached) in all
        .endpoints
        .iter()
        .zip(join_all(all.endpoints.iter().map(reach)).await)
    {
        match reached {
            Ok((remote, size)) => others.push((endpoint, remote, size)),
            Err(why) => lacks(endpoint, &why),
        }
    }
    // The shortest chain is one that all can be compared with.
    others.sort_by_key(|(.., size)| std::cmp::Reverse(*size));
    let longest = others.first().map(|(endpoint, _, size)| (*endpoint, *size));
    let too_few = || CliError::new(ExitStatus::Unavailable, "no majority of --endpoints has signed");
    let (first, remote, _) = others.pop().ok_or_else(too_few)?;
    let mut rounds = 1..ROUNDS;
    loop {
        let mut checkpoint = of_one(&remote, 0).await?;
        let size = checkpoint.size;
        let answers = join_all(others.iter().map(|(_, other, _)| of_one(other, size))).await;
        let mut missing = Vec::new();
        for ((endpoint, ..), answer) in others.iter().zip(answers) {
            match answer {
                Ok(same) if same.body() == checkpoint.body() => {
                    same.signatures.into_iter().for_each(|line| checkpoint.add(line))
                }
                Ok(other) => {
                    output::outln!("{}\n{}", checkpoint.to_note(), other.to_note().trim_end());
                    return Err(CliError::failure(format!(
                        "{first} and {endpoint} have signed different chains of {size} entries"
                    )));
                }
                Err(why) => missing.push((endpoint, why)),
            }
        }
        // Reads are linearizable: no node is merely behind.
        if let Some((other, before)) = longest.filter(|(_, before)| *before > size) {
            return Err(CliError::failure(format!(
                "{first} has {size} entries, after {other} had {before}"
            )));
        }
        if missing.is_empty() || rounds.next().is_none() {
            missing.iter().for_each(|(endpoint, why)| lacks(endpoint, why));
            let is_majority = others.len() + 1 - missing.len() > all.endpoints.len() / 2;
            return is_majority.then_some((remote, checkpoint)).ok_or_else(too_few);
        }
    }
}

/// Has a witness cosign. Its first answer says how far it has come.
async fn submit(
    remote: &Remote,
    checkpoint: &Checkpoint,
    (url, key): (&str, &WitnessKey),
    tree: &mut Frontier,
) -> Result<NoteSignature, CliError> {
    let (mut old, mut proof) = (0, Vec::new());
    for _ in 0..ROUNDS {
        let (status, text) = witness_server::ask(
            url,
            witness_server::ADD,
            Some(witness::request(old, &proof, checkpoint)),
        )
        .await?;
        match (status, text.trim_end().parse::<u64>()) {
            (StatusCode::OK, _) => {
                let lines: Vec<_> = text.lines().filter_map(NoteSignature::parse).collect();
                return Ok(key.cosignature(&checkpoint.body(), &lines)?.0.clone());
            }
            (StatusCode::CONFLICT, Ok(seen)) if seen > checkpoint.size => {
                let now = of_one(remote, 0).await?.size;
                if seen <= now {
                    break;
                }
                return Err(CliError::failure(format!(
                    "the chain was rolled back: {seen} entries were seen, and it has {now}"
                )));
            }
            (StatusCode::CONFLICT, Ok(seen)) if seen != old => {
                (old, proof) = (seen, prove(remote, seen, checkpoint, tree).await?)
            }
            (StatusCode::CONFLICT, Ok(_)) | (StatusCode::UNPROCESSABLE_ENTITY, _) => {
                return Err(CliError::failure(format!(
                    "the chain has forked: its first {old} entries are not those that were seen"
                )));
            }
            _ => {
                let end = if matches!(status.as_u16(), 408 | 429 | 500..) {
                    ExitStatus::Unavailable
                } else {
                    ExitStatus::Failure
                };
                return Err(CliError::new(
                    end,
                    format!("{status}: {:.200}", output::one_line(text.trim_end())),
                ));
            }
        }
    }
    Err(CliError::new(
        ExitStatus::Unavailable,
        "somebody else has shown it a newer checkpoint meanwhile: try again",
    ))
}

/// Proves that a checkpoint goes on from `old` entries, and brings the tree up to it. A tree that leads elsewhere is dropped.
async fn prove(
    remote: &Remote,
    old: u64,
    to: &Checkpoint,
    tree: &mut Frontier,
) -> Result<Vec<[u8; 32]>, CliError> {
    let ended = || CliError::new(ExitStatus::Unavailable, "the node did not send all entries");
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
                    "the node's entries are not those of its checkpoint",
                ));
            }
            None => {}
        }
    }
}
