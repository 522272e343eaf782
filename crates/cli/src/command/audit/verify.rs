//! `haltgate audit verify`: verifies an audit export offline.
//!
//! Verification has two parts. Integrity means that every hash, link and signature in the file is
//! consistent. An attacker can create a consistent file with new keys, so authenticity also
//! requires a trust anchor that was stored outside the cluster: public keys, a checkpoint or the
//! genesis hash.

use std::io::{BufRead, BufReader, Read as _};
use std::path::Path;

use audit::replay::{Replayed, Replayer};
use audit::{Checkpoint, KeyRing, Start, TrustAnchor, Unsealed, Verified, Verifier};
use machine::signed_command::{SignedCommandError, SignedCommandVerifier};
use serde_json::{Value, json};

use crate::args::{Output, VerifyAudit};
use crate::error::{CliError, ExitStatus, file_error};
use crate::export::{KeyLine, Line, fixed, hex};
use crate::output;
use crate::trust_anchors::{self, Witnessed};

mod restore_link;

/// The maximum length of a line in bytes. The longest line is a seal with 4,096 signatures.
const LINE_MAX: u64 = 4 << 20;

/// A public key and, if it was retired, the last entry that it may sign.
type TrustedKey = ([u8; 32], Option<u64>);

/// The trust anchors that the user supplied.
#[derive(Debug, Default)]
pub struct TrustedInputs {
    keys: Vec<TrustedKey>,
    genesis: Option<[u8; 32]>,
    chain: Option<String>,
    checkpoint: Option<Checkpoint>,
    witnesses: Vec<Witnessed>,
    /// The sources of the keys and of the checkpoint, for the report.
    sources: [String; 2],
}

pub fn run(args: &VerifyAudit, output: Output) -> Result<(), CliError> {
    let trusted = TrustedInputs::read(args)?;
    let unsealed = if args.allow_unsealed {
        Unsealed::Allow
    } else {
        Unsealed::Refuse
    };
    let (verified, commands, replayed) = verify_file(
        &args.file,
        ExportChecker::new(&trusted)?.replaying(args.replay),
        unsealed,
    )?;
    let unauthenticated = not_authenticated(&verified);
    let restores = restore_link::Restores::load(&args.file, args.restored_as.as_deref())?;
    match output {
        Output::Json => {
            let report = report_json(
                &verified,
                &commands,
                replayed,
                &trusted,
                unauthenticated.as_deref(),
            );
            output::outln!("{}", restores.add_to_json(report));
        }
        Output::Table => {
            for line in describe(&verified, &trusted)
                .into_iter()
                .chain([describe_commands(&commands)])
                .chain(replayed.map(describe_replay))
                .chain(restores.describe())
            {
                output::outln!("{line}");
            }
        }
    }
    let gaps = [
        (
            unauthenticated,
            args.self_signed_ok,
            "pass --keys or --checkpoint with a file that you stored outside the cluster",
        ),
        (
            not_witnessed(&verified, &trusted),
            args.allow_unwitnessed,
            "pass a newer witnessed checkpoint, or --allow-unwitnessed",
        ),
    ];
    for (gap, is_accepted, hint) in gaps {
        match gap {
            Some(message) if is_accepted => output::warning(&message),
            Some(message) => return Err(CliError::new(ExitStatus::NotAuthenticated, message).with_hint(hint)),
            None => {}
        }
    }
    Ok(())
}

impl TrustedInputs {
    fn read(args: &VerifyAudit) -> Result<Self, CliError> {
        let hash = |text: &String, flag: &'static str| {
            fixed(text, flag).map_err(|_| {
                CliError::usage(format!(
                    "invalid {flag}: expected 64 lowercase hexadecimal digits"
                ))
            })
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
            .map(|checkpoint| trust_anchors::witnessed(checkpoint, &args.witness_key));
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

    /// Trusts only the given public keys.
    pub fn keys(keys: Vec<[u8; 32]>) -> Self {
        Self {
            keys: keys.into_iter().map(|key| (key, None)).collect(),
            ..Self::default()
        }
    }

    fn verifier(&self) -> Result<Verifier, CliError> {
        let mut ring = KeyRing::default();
        for (key, retired) in &self.keys {
            ring.trust(*key, "").map_err(CliError::usage)?;
            // A retired key must not sign later entries, even if the file omits its retirement.
            if let Some(sequence) = retired {
                ring.retire(&audit::crypto::signer::key_id(key), *sequence)
                    .map_err(CliError::usage)?;
            }
        }
        let mut verifier = Verifier::new(Start::Genesis, ring);
        if let Some(genesis) = self.genesis {
            verifier = verifier.pinned(genesis);
        }
        if let Some(chain) = &self.chain {
            verifier = verifier.expect_chain(chain);
        }
        if let Some(checkpoint) = &self.checkpoint {
            verifier = verifier.with_checkpoint(checkpoint.clone());
        }
        Ok(verifier)
    }
}

/// Verifies an export file without replaying its verdicts.
pub fn verify(path: &Path, trusted: &TrustedInputs, unsealed: Unsealed) -> Result<Verified, CliError> {
    Ok(verify_file(path, ExportChecker::new(trusted)?, unsealed)?.0)
}

type Checked = Result<(Verified, SignedCommandVerifier, Option<Replayed>), CliError>;

fn verify_file(path: &Path, checker: ExportChecker, unsealed: Unsealed) -> Checked {
    let lines = BufReader::new(std::fs::File::open(path).map_err(file_error(path))?);
    verify_lines(lines, checker, unsealed).map_err(|error| error.context(path.display()))
}

/// Verifies the lines of an export. An error identifies the line or entry that is invalid.
fn verify_lines(mut lines: impl BufRead, mut checker: ExportChecker, unsealed: Unsealed) -> Checked {
    let mut line = String::new();
    loop {
        line.clear();
        let read = lines.by_ref().take(LINE_MAX).read_line(&mut line);
        match read {
            Ok(0) => {
                let replayed = checker.replayer.take().map(Replayer::finish);
                let commands = std::mem::replace(&mut checker.commands, Ok(SignedCommandVerifier::default()))
                    .map_err(|(sequence, error)| CliError::failure(format!("entry {sequence}: {error}")));
                let verified = checker.finish(unsealed)?;
                return Ok((
                    verified,
                    commands?,
                    replayed.transpose().map_err(CliError::failure)?,
                ));
            }
            Ok(_) => checker.line(&line)?,
            Err(error) => return Err(CliError::failure(error)),
        }
    }
}

/// The state of the verification after the lines that have been read so far.
#[derive(Clone)]
struct ExportChecker {
    verifier: Verifier,
    replayer: Option<Replayer>,
    /// The verifier of signed commands, or its first error. That error is reported last, because an
    /// altered entry also fails other checks.
    commands: Result<SignedCommandVerifier, (u64, SignedCommandError)>,
    /// The number of lines that have been read.
    line_number: u64,
    last_sequence: u64,
    /// The line number of a seal that does not immediately follow its last entry.
    misplaced_seal: Option<u64>,
    /// Key lines say nothing that the chain does not say: they are for other tools. They stand together, at the end of the
    /// file.
    keys: Vec<KeyLine>,
}

impl ExportChecker {
    fn new(trusted: &TrustedInputs) -> Result<Self, CliError> {
        Ok(Self {
            verifier: trusted.verifier()?,
            replayer: None,
            commands: Ok(SignedCommandVerifier::default()),
            line_number: 0,
            last_sequence: 0,
            misplaced_seal: None,
            keys: Vec::new(),
        })
    }

    fn replaying(self, replay: bool) -> Self {
        let replayer = replay.then(Replayer::default);
        Self { replayer, ..self }
    }

    fn line(&mut self, line: &str) -> Result<(), CliError> {
        self.line_number = self.line_number.saturating_add(1);
        let number = self.line_number;
        let at = |error: &dyn std::fmt::Display| CliError::failure(format!("line {number}: {error}"));
        let parsed: Line = serde_json::from_str(line).map_err(|error| at(&error))?;
        if !matches!(parsed, Line::Key(_)) && !self.keys.is_empty() {
            return Err(at(&"unexpected line after the keys at the end of the file"));
        }
        match parsed {
            Line::Key(key) => self.keys.push(key),
            Line::Entry(entry) => {
                self.last_sequence = entry.sequence;
                let sequence = entry.sequence;
                let entry: audit::Entry = (*entry)
                    .try_into()
                    .map_err(|error| CliError::failure(format!("entry {sequence}: {error}")))?;
                self.verifier.push_entry(&entry).map_err(CliError::failure)?;
                if let Ok(Err(error)) = self.commands.as_mut().map(|commands| commands.push(&entry)) {
                    self.commands = Err((sequence, error));
                }
                if let Some(replayer) = &mut self.replayer {
                    replayer.push(&entry).map_err(CliError::failure)?;
                }
            }
            Line::Seal(seal) => {
                if seal.to != self.last_sequence {
                    self.misplaced_seal.get_or_insert(number);
                }
                let seal = seal.try_into().map_err(|error| at(&error))?;
                self.verifier.push_seal(&seal).map_err(CliError::failure)?;
            }
        }
        Ok(())
    }

    fn finish(self, unsealed: Unsealed) -> Result<Verified, CliError> {
        let verified = self.verifier.finish(unsealed).map_err(CliError::failure)?;
        if let Some(seal) = self.misplaced_seal.filter(|_| !self.keys.is_empty()) {
            return Err(CliError::failure(format!(
                "line {seal}: the seal does not directly follow the last entry that it covers"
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
                "key {} is registered in the chain but has no matching key line",
                key.key_id
            ),
            (None, Some(key)) => format!(
                "key {} has a key line but is not registered in the chain",
                key.key_id
            ),
            (None, None) => "the key lines are duplicated or out of order".to_owned(),
        }))
    }
}

/// Describes the sealed entries that no trust anchor covers, if there are any.
fn not_authenticated(verified: &Verified) -> Option<String> {
    let sealed = verified.last.saturating_sub(verified.unsealed);
    match verified.anchored.to {
        to if to >= sealed => None,
        0 => Some(
            "the export is not authenticated by a trusted key or checkpoint, so it could be forged"
                .to_owned(),
        ),
        to => Some(format!(
            "entries {} to {sealed} are not authenticated by a trusted key or checkpoint",
            to.saturating_add(1)
        )),
    }
}

/// Describes the entries after the witnessed checkpoint, if there are any. An attacker who has the
/// nodes' keys could have written any entries there.
fn not_witnessed(verified: &Verified, trusted: &TrustedInputs) -> Option<String> {
    let (to, last) = (trusted.witnesses.first()?.to, verified.last);
    (to < last).then(|| {
        format!(
            "entries {} to {last} are not witnessed, so other auditors may have been shown different entries",
            to + 1
        )
    })
}

fn describe(verified: &Verified, trusted: &TrustedInputs) -> Vec<String> {
    let [keys, checkpoint] = &trusted.sources;
    let Verified {
        entries,
        last,
        unsealed,
        ..
    } = verified;
    let mut lines = vec![format!(
        "integrity: verified the hashes, links and signatures of {entries} entries of chain {}",
        verified.head.chain_id
    )];
    if *unsealed > 0 {
        lines.push(format!("unsigned: the last {unsealed} entries"));
    }
    for (anchor, to) in &verified.anchored.by {
        lines.push(match anchor {
            TrustAnchor::Checkpoint(size) => {
                format!("authenticity: the checkpoint from {checkpoint} covers entries 1 to {size} of {last}")
            }
            TrustAnchor::Key(id) => format!("authenticity: key {id} from {keys} covers entries 1 to {to}"),
            TrustAnchor::Genesis => {
                format!("authenticity: the given chain ID or genesis hash covers entries 1 to {to}")
            }
            TrustAnchor::Head => format!("authenticity: the export continues from trusted entry {to}"),
        });
    }
    let by = &verified.anchored.by;
    if by.values().max().is_some_and(|to| *to < verified.anchored.to) {
        lines.push(format!(
            "authenticity: keys registered in those entries cover the entries up to {}",
            verified.anchored.to
        ));
    }
    lines.extend(trusted.witnesses.iter().map(ToString::to_string));
    lines.push(format!("head hash: {}", hex(&verified.head.hash)));
    if let Some(genesis) = &verified.genesis {
        lines.push(format!("genesis hash: {}", hex(genesis)));
    }
    lines
}

fn describe_commands(SignedCommandVerifier { signed, unsigned, .. }: &SignedCommandVerifier) -> String {
    format!(
        "admin commands (other than stops): {signed} signed by their issuer, {unsigned} authenticated only by a node"
    )
}

fn describe_replay(Replayed { verdicts }: Replayed) -> String {
    format!("replay: recomputed {verdicts} verdicts from their facts, 0 differences")
}

fn report_json(
    verified: &Verified,
    commands: &SignedCommandVerifier,
    replayed: Option<Replayed>,
    trusted: &TrustedInputs,
    unauthenticated: Option<&str>,
) -> Value {
    let [keys, checkpoint] = &trusted.sources;
    let by = verified.anchored.by.iter().map(|(anchor, to)| match anchor {
        TrustAnchor::Checkpoint(_) => json!({ "kind": "checkpoint", "source": checkpoint, "to": to }),
        TrustAnchor::Key(id) => json!({ "kind": "key", "key_id": id, "source": keys, "to": to }),
        TrustAnchor::Genesis => json!({ "kind": "genesis", "to": to }),
        TrustAnchor::Head => json!({ "kind": "head", "to": to }),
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
        "authenticated_to": verified.anchored.to,
        "trust_anchors": by.collect::<Vec<_>>(),
        "not_authenticated": unauthenticated,
        "witnesses": trusted.witnesses,
        "not_witnessed": not_witnessed(verified, trusted),
        "admin_commands": { "signed": commands.signed, "unsigned": commands.unsigned },
        "replayed": replayed.map(|replayed| json!({ "verdicts": replayed.verdicts })),
    })
}

#[cfg(test)]
mod replay_tests;
#[cfg(test)]
mod tamper_tests;
