//! `haltgate audit verify`: an export, checked line by line, and what vouches for it besides itself.

use std::io::{BufRead, BufReader, Read as _};
use std::path::Path;

use audit::replay::{Replayed, Replayer};
use audit::{Checkpoint, KeyRing, Start, TrustAnchor, Unsealed, Verified, Verifier};
use machine::signed_command::SignedCommandVerifier;
use serde_json::{Value, json};

use crate::args::{Output, VerifyAudit};
use crate::error::{CliError, ExitStatus, file_error};
use crate::export::{KeyLine, Line, fixed, hex};
use crate::output;
use crate::trust_anchors::{self, Witnessed};

mod restore_link;

/// A line of an export is one seal of 4,096 signatures at the most.
const LINE_MAX: u64 = 4 << 20;

/// A key, and the last entry that it counts for where it was retired.
type KnownKey = ([u8; 32], Option<u64>);

/// What is known of a chain from elsewhere.
#[derive(Debug, Default)]
pub struct Known {
    keys: Vec<KnownKey>,
    genesis: Option<[u8; 32]>,
    chain: Option<String>,
    checkpoint: Option<Checkpoint>,
    witnesses: Vec<Witnessed>,
    /// Where the keys and the checkpoint came from.
    sources: [String; 2],
}

pub fn run(args: &VerifyAudit, output: Output) -> Result<(), CliError> {
    let known = Known::read(args)?;
    let unsealed = if args.allow_unsealed {
        Unsealed::Allow
    } else {
        Unsealed::Refuse
    };
    let (verified, orders, replayed) =
        verify_file(&args.file, Reading::new(&known)?.replaying(args.replay), unsealed)?;
    let alone = not_vouched(&verified);
    let restores = restore_link::Restores::of(&args.file, args.restored_as.as_deref())?;
    match output {
        Output::Json => {
            let statement = statement(&verified, &orders, replayed, &known, alone.as_deref());
            output::outln!("{}", restores.added_to(statement));
        }
        Output::Table => {
            for line in in_words(&verified, &known)
                .into_iter()
                .chain([orders_in_words(&orders)])
                .chain(replayed.map(replay_in_words))
                .chain(restores.in_words())
            {
                output::outln!("{line}");
            }
        }
    }
    let doubts = [
        (alone, args.self_signed_ok),
        (not_witnessed(&verified, &known), args.allow_unwitnessed),
    ];
    for doubt in doubts {
        match doubt {
            (Some(words), true) => output::note(&words),
            (Some(words), false) => return Err(CliError::new(ExitStatus::NotAuthenticated, words)),
            (None, _) => {}
        }
    }
    Ok(())
}

impl Known {
    fn read(args: &VerifyAudit) -> Result<Self, CliError> {
        let hash = |text: &String, flag: &'static str| {
            fixed(text, flag)
                .map_err(|_| CliError::usage(format!("{flag} is not 64 hexadecimal digits in lower case")))
        };
        let mut keys = args
            .key
            .iter()
            .map(|key| Ok((hash(key, "--key")?, None)))
            .collect::<Result<Vec<_>, CliError>>()?;
        if let Some(path) = &args.keys {
            keys.extend(
                trust_anchors::keys(path)?
                    .iter()
                    .map(|key| (key.public, key.retired_at)),
            );
        }
        let checkpoint = args
            .checkpoint
            .as_deref()
            .map(trust_anchors::checkpoint)
            .transpose()?;
        let witnesses = checkpoint
            .as_ref()
            .map(|it| trust_anchors::witnessed(it, &args.witness_key));
        Ok(Self {
            keys,
            genesis: args
                .genesis
                .as_ref()
                .map(|text| hash(text, "--genesis"))
                .transpose()?,
            chain: args.chain.clone(),
            checkpoint,
            witnesses: witnesses.transpose()?.unwrap_or_default(),
            sources: [&args.keys, &args.checkpoint].map(|path| {
                let named = path.as_ref().map(|path| path.display().to_string());
                named.unwrap_or_else(|| "the command line".to_owned())
            }),
        })
    }

    /// Only keys, as a cluster listed them before.
    pub fn keys(keys: Vec<[u8; 32]>) -> Self {
        Self {
            keys: keys.into_iter().map(|key| (key, None)).collect(),
            ..Self::default()
        }
    }

    fn verifier(&self) -> Result<Verifier, CliError> {
        let mut ring = KeyRing::default();
        let wrong = |error: audit::Error| CliError::usage(error);
        for (key, retired) in &self.keys {
            ring.trust(*key, "").map_err(wrong)?;
            // Whoever has a retired key signs no later entry with it, whatever the file leaves out.
            if let Some(sequence) = retired {
                ring.retire(&audit::crypto::signer::key_id(key), *sequence)
                    .map_err(wrong)?;
            }
        }
        let mut verifier = Verifier::new(Start::Genesis, ring);
        if let Some(genesis) = self.genesis {
            verifier = verifier.pinned(genesis);
        }
        if let Some(chain) = &self.chain {
            verifier = verifier.of_chain(chain);
        }
        if let Some(checkpoint) = &self.checkpoint {
            verifier = verifier.against(checkpoint.clone());
        }
        Ok(verifier)
    }
}

/// Checks an export.
pub fn verify(path: &Path, known: &Known, unsealed: Unsealed) -> Result<Verified, CliError> {
    Ok(verify_file(path, Reading::new(known)?, unsealed)?.0)
}

type Checked = Result<(Verified, SignedCommandVerifier, Option<Replayed>), CliError>;

fn verify_file(path: &Path, reading: Reading, unsealed: Unsealed) -> Checked {
    let lines = BufReader::new(std::fs::File::open(path).map_err(file_error(path))?);
    verify_lines(lines, reading, unsealed)
        .map_err(|broken| CliError::failure(format!("{}: {broken}", path.display())))
}

/// Checks the lines of an export.
///
/// # Errors
/// What is wrong, and where.
fn verify_lines(mut lines: impl BufRead, mut reading: Reading, unsealed: Unsealed) -> Checked {
    let mut line = String::new();
    loop {
        line.clear();
        let read = lines.by_ref().take(LINE_MAX).read_line(&mut line);
        match read {
            Ok(0) => {
                let replayed = reading.replayer.take().map(Replayer::finish);
                let orders = std::mem::replace(&mut reading.orders, Ok(SignedCommandVerifier::default()))
                    .map_err(CliError::failure);
                let verified = reading.finish(unsealed)?;
                return Ok((verified, orders?, replayed.transpose().map_err(broken)?));
            }
            Ok(_) => reading.line(&line)?,
            Err(error) => return Err(CliError::failure(error)),
        }
    }
}

/// A file, read so far.
#[derive(Clone)]
struct Reading {
    verifier: Verifier,
    replayer: Option<Replayer>,
    /// Or the first that is wrong. It is told last: an entry that was altered has more wrong with it.
    orders: Result<SignedCommandVerifier, String>,
    /// Lines so far, and the entry that came last.
    number: u64,
    last: u64,
    /// The line of a seal that does not stand right behind its last entry.
    apart: Option<u64>,
    /// Key lines say nothing that the chain does not say: they are for other tools. They stand together, at the end of the
    /// file; earlier releases wrote them first.
    keys: Vec<KeyLine>,
    keys_from: Option<u64>,
}

impl Reading {
    fn new(known: &Known) -> Result<Self, CliError> {
        Ok(Self {
            verifier: known.verifier()?,
            replayer: None,
            orders: Ok(SignedCommandVerifier::default()),
            number: 0,
            last: 0,
            apart: None,
            keys: Vec::new(),
            keys_from: None,
        })
    }

    fn replaying(self, replay: bool) -> Self {
        let replayer = replay.then(Replayer::default);
        Self { replayer, ..self }
    }

    fn line(&mut self, line: &str) -> Result<(), CliError> {
        self.number = self.number.saturating_add(1);
        let number = self.number;
        let at = |error: &dyn std::fmt::Display| CliError::failure(format!("line {number}: {error}"));
        let parsed: Line = serde_json::from_str(line).map_err(|error| at(&error))?;
        if !matches!(parsed, Line::Key(_)) && self.keys_from.is_some_and(|from| from > 1) {
            return Err(at(&"it stands behind the keys, which end a file"));
        }
        match parsed {
            Line::Key(key) => {
                let from = *self.keys_from.get_or_insert(number);
                let before = u64::try_from(self.keys.len()).unwrap_or(u64::MAX);
                if from.saturating_add(before) != number {
                    return Err(at(&"a key stands apart from the others"));
                }
                self.keys.push(key);
            }
            Line::Entry(entry) => {
                self.last = entry.sequence;
                let of = format!("entry {}", entry.sequence);
                let entry: audit::Entry = (*entry)
                    .try_into()
                    .map_err(|error| CliError::failure(format!("{of}: {error}")))?;
                self.verifier.push_entry(&entry).map_err(broken)?;
                if let Ok(Err(why)) = self.orders.as_mut().map(|orders| orders.push(&entry)) {
                    self.orders = Err(format!("{of}: {why}"));
                }
                if let Some(replayer) = &mut self.replayer {
                    replayer.push(&entry).map_err(broken)?;
                }
            }
            Line::Seal(seal) => {
                if seal.to != self.last {
                    self.apart.get_or_insert(number);
                }
                let seal = seal.try_into().map_err(|error| at(&error))?;
                self.verifier.push_seal(&seal).map_err(broken)?;
            }
        }
        Ok(())
    }

    fn finish(self, unsealed: Unsealed) -> Result<Verified, CliError> {
        let verified = self.verifier.finish(unsealed).map_err(broken)?;
        if let (Some(2..), Some(seal)) = (self.keys_from, self.apart) {
            return Err(CliError::failure(format!(
                "line {seal}: a seal does not follow the last entry that it covers"
            )));
        }
        let registered = verified.ring.iter().filter(|key| key.registered_at > 0);
        let registered: Vec<KeyLine> = registered.map(KeyLine::from).collect();
        if registered == self.keys {
            return Ok(verified);
        }
        let missing = registered.iter().find(|key| !self.keys.contains(key));
        let added = self.keys.iter().find(|key| !registered.contains(key));
        Err(CliError::failure(match (missing, added) {
            (Some(key), _) => format!(
                "the chain registers key {}, and no line says the same of it",
                key.key_id
            ),
            (None, Some(key)) => format!(
                "a line lists key {}, which the chain does not register",
                key.key_id
            ),
            (None, None) => "its keys are listed twice, or in another order".to_owned(),
        }))
    }
}

fn broken(broken: impl std::fmt::Display) -> CliError {
    CliError::failure(broken)
}

/// What stands on the file's own word alone.
fn not_vouched(verified: &Verified) -> Option<String> {
    let sealed = verified.last.saturating_sub(verified.unsealed);
    match verified.vouched.to {
        to if to >= sealed => None,
        0 => Some(
            "nothing outside the file vouches for it: whoever made it may have made it up. \
             Give --keys or a --checkpoint that was kept elsewhere"
                .to_owned(),
        ),
        to => Some(format!(
            "nothing outside the file vouches for entries {} to {sealed}",
            to.saturating_add(1)
        )),
    }
}

/// Whoever has the nodes' keys can put any end behind a checkpoint that was witnessed.
fn not_witnessed(verified: &Verified, known: &Known) -> Option<String> {
    let (to, last) = (known.witnesses.first()?.to, verified.last);
    (to < last).then(|| {
        format!(
            "no witness vouches for entries {} to {last}: others may have been shown different ones",
            to + 1
        )
    })
}

fn in_words(verified: &Verified, known: &Known) -> Vec<String> {
    let [keys, checkpoint] = &known.sources;
    let Verified {
        entries,
        last,
        unsealed,
        ..
    } = verified;
    let mut lines = vec![format!(
        "whole: {entries} entries of chain {}, every hash, link and signature of them",
        verified.head.chain_id
    )];
    if *unsealed > 0 {
        lines.push(format!("not signed yet: the last {unsealed}"));
    }
    for (voucher, to) in &verified.vouched.by {
        lines.push(match voucher {
            TrustAnchor::Checkpoint(size) => {
                format!("vouched for by the checkpoint of {checkpoint}: entries 1 to {size} of {last}")
            }
            TrustAnchor::Key(id) => format!("vouched for by key {id} of {keys}: entries 1 to {to}"),
            TrustAnchor::Genesis => {
                format!("vouched for by the given name or first entry of the chain: entries 1 to {to}")
            }
            TrustAnchor::Head => format!("goes on from entry {to}"),
        });
    }
    let by = &verified.vouched.by;
    if by.values().max().is_some_and(|to| *to < verified.vouched.to) {
        lines.push(format!(
            "and up to entry {} by keys that those entries register",
            verified.vouched.to
        ));
    }
    lines.extend(known.witnesses.iter().map(ToString::to_string));
    lines.push(format!("head {}", hex(&verified.head.hash)));
    if let Some(genesis) = &verified.genesis {
        lines.push(format!("genesis {}", hex(genesis)));
    }
    lines
}

fn orders_in_words(SignedCommandVerifier { signed, vouched, .. }: &SignedCommandVerifier) -> String {
    format!("orders that do more than stop: {signed} signed by who gave them, {vouched} on a node's word")
}

fn replay_in_words(
    Replayed {
        verdicts,
        without_facts,
    }: Replayed,
) -> String {
    let words = format!("replayed: {verdicts} verdicts were decided again from their facts, 0 differences");
    match without_facts {
        0 => words,
        older => format!("{words}; not replayed: {older} from before facts were recorded"),
    }
}

fn statement(
    verified: &Verified,
    orders: &SignedCommandVerifier,
    replayed: Option<Replayed>,
    known: &Known,
    alone: Option<&str>,
) -> Value {
    let [keys, checkpoint] = &known.sources;
    let by = verified.vouched.by.iter().map(|(voucher, to)| match voucher {
        TrustAnchor::Checkpoint(_) => json!({ "what": "checkpoint", "from": checkpoint, "to": to }),
        TrustAnchor::Key(id) => json!({ "what": "key", "key_id": id, "from": keys, "to": to }),
        TrustAnchor::Genesis => json!({ "what": "genesis", "to": to }),
        TrustAnchor::Head => json!({ "what": "head", "to": to }),
    });
    json!({
        "verified": true,
        "entries": verified.entries,
        "first": verified.first,
        "last": verified.last,
        "unsealed": verified.unsealed,
        "head_hash": hex(&verified.head.hash),
        "genesis_hash": verified.genesis.map(|hash| hex(&hash)),
        "chain_id": verified.head.chain_id,
        "vouched_to": verified.vouched.to,
        "authenticated_by_node": by.collect::<Vec<_>>(),
        "not_vouched": alone,
        "witnesses": known.witnesses,
        "not_witnessed": not_witnessed(verified, known),
        "orders": { "signed": orders.signed, "on_a_nodes_word": orders.vouched },
        "replayed": replayed.map(|it| json!({ "verdicts": it.verdicts, "without_facts": it.without_facts })),
    })
}

#[cfg(test)]
mod replay_tests;
#[cfg(test)]
mod tamper_tests;
