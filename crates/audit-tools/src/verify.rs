//! Verifies an export or an archive without contacting the cluster.
//!
//! An export has one JSON object per line. Each range of entries is followed by its seal, which
//! contains the signature of those entries. The file ends with one line for each signing key.
//!
//! Verification has two parts. Integrity means that every hash, link and signature in the file is
//! consistent. An attacker can create a consistent file with new keys, so authenticity also
//! requires a trust anchor that was stored outside the cluster: public keys, a checkpoint or the
//! genesis hash.
//!
//! The genesis hash is the hash of the first entry. With `--replay`, each verdict is also
//! recomputed from the inputs that its entry records.

use std::io::{BufRead, BufReader, Read as _};
use std::path::{Path, PathBuf};

use haltgate_archive::Location;
use haltgate_audit::verdict_replay::{Replayed, Replayer};
use haltgate_audit::{Checkpoint, KeyRing, Start, TrustAnchor, Unsealed, Verified, Verifier, WitnessKey};
use haltgate_decision::hex;
use haltgate_protocol::audit_export::{KeyLine, Line, unhex_array};
use haltgate_terminal::{file_error, output, progress};
use serde_json::{Value, json};

use self::restore_link::RestoreLinks;
use crate::archive::Record;
use crate::error::ToolError;
use crate::evidence::Collector;
use crate::export::key_lines;
use crate::trust_anchors::{self, Cosignature};

mod restore_link;
mod with_archive;

const VERIFY_LABEL: &str = "Verifying the audit log";
/// The maximum length of a line in bytes. The longest line is an entry that contains a guard.
const LINE_BYTES_MAX: u64 = 4 << 20;

/// A public key and, if it was retired, the last entry that it may sign.
type TrustedKey = ([u8; 32], Option<u64>);

/// The trust anchors that the user supplied.
#[derive(Debug, Default)]
pub struct TrustedInputs {
    keys: Vec<TrustedKey>,
    /// The expected first entry, if the log does not start with entry 1.
    from: Option<u64>,
    /// The expected genesis hash, which identifies the start of the log.
    genesis: Option<[u8; 32]>,
    /// The expected chain ID of the log.
    chain: Option<String>,
    checkpoint: Option<Checkpoint>,
    /// The verified signatures of the checkpoint by witnesses, which are independent services that
    /// sign only checkpoints that extend the ones they have seen.
    witnesses: Vec<Cosignature>,
    /// Where the keys came from, for the report.
    keys_source: String,
    /// Where the checkpoint came from, for the report.
    checkpoint_source: String,
}

/// The result of a successful integrity check.
struct IntegrityReport {
    verified: Verified,
    restores: RestoreLinks,
    /// The last entry in the archive, or `None` without `--archive`.
    archived_to: Option<u64>,
    /// The result of recomputing the verdicts, or `None` without `--replay`.
    replayed: Option<Replayed>,
    evidence: Collector,
}

/// The inputs of `haltgate audit verify`, whose help describes each of them.
#[derive(Debug, Default)]
pub struct Options {
    pub file: Option<PathBuf>,
    pub archive: Option<Location>,
    pub from: Option<u64>,
    pub keys_file: Option<PathBuf>,
    pub public_keys: Vec<String>,
    pub checkpoint: Option<PathBuf>,
    pub witness_keys: Vec<WitnessKey>,
    pub allow_unwitnessed: bool,
    pub genesis: Option<String>,
    pub chain: Option<String>,
    pub allow_unsealed: bool,
    pub self_signed_ok: bool,
    pub replay: bool,
    pub restored_as: Option<PathBuf>,
}

/// A description of a log whose integrity has been verified. The log may still be forged.
#[derive(Debug)]
pub struct Summary {
    pub json: Value,
    pub text: String,
}

/// Verifies a log. If its integrity is intact, `show` receives the summary. The function can still
/// fail afterward, if the trust anchors do not cover the log.
pub async fn run(options: &Options, show: impl FnOnce(Summary)) -> Result<(), ToolError> {
    let trusted = TrustedInputs::read(options)?;
    let report = check(options, &trusted, Collector::default()).await?;
    let restores = &report.restores;
    let mut value = report_json(&report, &trusted);
    output::add_fields(&mut value, restores.to_json());
    let lines = [describe(&report, &trusted), restores.describe()].concat();
    show(Summary {
        json: value,
        text: lines.join("\n"),
    });

    if let Some(message) = not_authenticated(&report.verified) {
        warn_or_fail(options.self_signed_ok, ToolError::NotAuthenticated(message))?;
    }
    if let Some(message) = not_witnessed(&report.verified, &trusted) {
        warn_or_fail(options.allow_unwitnessed, ToolError::NotWitnessed(message))?;
    }
    Ok(())
}

/// How the entries of a compliance report were verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Method {
    HashChain,
    EntrySignatures,
}

/// What a compliance report states about the verification of its export.
#[derive(Debug, serde::Serialize)]
pub(crate) struct Verification {
    pub method: Method,
    pub chain_id: String,
    pub first: u64,
    pub last: u64,
    pub head_hash: Option<String>,
    pub authenticated: bool,
    pub replayed_verdicts: Option<u64>,
}

/// Verifies a log and passes its entries to `evidence`, which is returned only if the log is valid.
pub(crate) async fn collect_evidence(
    options: &Options,
    evidence: Collector,
) -> Result<(Verification, Collector), ToolError> {
    let report = check(options, &TrustedInputs::read(options)?, evidence).await?;
    let problem = not_authenticated(&report.verified);
    if let Some(message) = &problem {
        warn_or_fail(
            options.self_signed_ok,
            ToolError::NotAuthenticated(message.clone()),
        )?;
    }
    let verification = Verification {
        method: Method::HashChain,
        head_hash: Some(hex(&report.verified.head.hash)),
        chain_id: report.verified.head.chain_id,
        first: report.verified.first,
        last: report.verified.last,
        authenticated: problem.is_none(),
        replayed_verdicts: report.replayed.map(|replayed| replayed.verdicts),
    };
    Ok((verification, report.evidence))
}

/// Checks the integrity of the export and the archive that `options` name.
async fn check(
    options: &Options,
    trusted: &TrustedInputs,
    evidence: Collector,
) -> Result<IntegrityReport, ToolError> {
    let unsealed = if options.allow_unsealed {
        Unsealed::Allow
    } else {
        Unsealed::Refuse
    };
    let mut checker = ExportChecker::new(trusted, options.replay)?;
    checker.evidence = evidence;
    checker.restores = RestoreLinks::new(options.restored_as.as_deref())?;
    let report = match (&options.archive, options.file.as_deref()) {
        (Some(archive), file) => with_archive::verify(archive, file, trusted, checker, unsealed).await?,
        (None, Some(file)) => verify_file(file, checker, unsealed)?,
        (None, None) => return Err(ToolError::NothingToVerify),
    };
    // The verifier checks the chain ID at entry 1, which a partial log lacks.
    let found = report.verified.head.chain_id.clone();
    if trusted.chain.as_ref().is_some_and(|expected| *expected != found) {
        return Err(haltgate_audit::Error::OtherChain { found }.into());
    }
    Ok(report)
}

/// Reports entries that no trust anchor covers. This is an error unless the user has accepted it.
pub(crate) fn warn_or_fail(is_accepted: bool, error: ToolError) -> Result<(), ToolError> {
    if !is_accepted {
        return Err(error);
    }
    output::warning(&error.to_string());
    Ok(())
}

impl TrustedInputs {
    fn read(options: &Options) -> Result<Self, ToolError> {
        let parse_hex = |text: &str, flag: &'static str| {
            unhex_array(text, flag).map_err(|_| ToolError::InvalidHex { flag })
        };
        let mut trusted = Self {
            chain: options.chain.clone(),
            from: options.from.filter(|from| *from > 1),
            keys_source: "the command line".to_owned(),
            ..Self::default()
        };
        for key in &options.public_keys {
            trusted.keys.push((parse_hex(key, "--key")?, None));
        }
        if let Some(path) = &options.keys_file {
            for key in trust_anchors::keys(path)?.iter() {
                trusted.keys.push((key.public, key.retired_at));
            }
            trusted.keys_source = path.display().to_string();
        }
        if let Some(genesis) = &options.genesis {
            trusted.genesis = Some(parse_hex(genesis, "--genesis")?);
        }
        if let Some(path) = &options.checkpoint {
            let checkpoint = trust_anchors::checkpoint(path)?;
            trusted.witnesses = trust_anchors::verify_cosignatures(&checkpoint, &options.witness_keys)?;
            trusted.checkpoint = Some(checkpoint);
            trusted.checkpoint_source = path.display().to_string();
        }
        Ok(trusted)
    }

    /// Trusts only the given public keys.
    pub fn keys(keys: Vec<[u8; 32]>) -> Self {
        Self {
            keys: keys.into_iter().map(|key| (key, None)).collect(),
            ..Self::default()
        }
    }

    fn first(&self) -> u64 {
        self.from.unwrap_or(1)
    }

    /// Creates a verifier that checks the log from its first entry against these trust anchors.
    fn verifier(&self) -> Result<Verifier, ToolError> {
        let mut ring = KeyRing::default();
        for (key, retired) in &self.keys {
            // The second argument is the name of the key's node, which is not known here.
            ring.trust(*key, "").map_err(ToolError::InvalidKey)?;
            // A retired key must not sign later entries, even if the file omits its retirement.
            if let Some(sequence) = retired {
                ring.retire(&haltgate_audit::crypto::signer::key_id(key), *sequence)
                    .map_err(ToolError::InvalidKey)?;
            }
        }
        let start = self
            .from
            .map_or(Start::Genesis, |sequence| Start::At { sequence });
        let mut verifier = Verifier::new(start, ring);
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
pub fn verify(path: &Path, trusted: &TrustedInputs, unsealed: Unsealed) -> Result<Verified, ToolError> {
    Ok(verify_file(path, ExportChecker::new(trusted, false)?, unsealed)?.verified)
}

fn verify_file(
    path: &Path,
    checker: ExportChecker,
    unsealed: Unsealed,
) -> Result<IntegrityReport, ToolError> {
    if path.is_dir() {
        return Err(ToolError::ExportIsDirectory {
            path: path.to_owned(),
        });
    }
    let file = std::fs::File::open(path).map_err(file_error(path))?;
    let bar = match file.metadata() {
        Ok(metadata) if metadata.is_file() => progress::bytes(VERIFY_LABEL, metadata.len()),
        // The size of a pipe is unknown.
        Ok(_) | Err(_) => progress::transfer(VERIFY_LABEL),
    };
    let lines = BufReader::new(bar.wrap_read(file));
    let report = checker.read_all(lines, unsealed);
    report.map_err(|error| ToolError::InExport {
        path: path.to_owned(),
        error: Box::new(error),
    })
}

/// The state of the verification after the lines that have been read so far.
#[derive(Clone)]
struct ExportChecker {
    verifier: Verifier,
    replayer: Option<Replayer>,
    /// Collects the entries for a compliance report. By default, it has no queries.
    evidence: Collector,
    /// The first entry whose detail does not match its kind. It is reported last, because an
    /// altered entry also fails more specific checks.
    wrong_detail: Option<u64>,
    restores: RestoreLinks,
    /// The number of lines that have been read.
    line_number: u64,
    /// The sequence number of the last entry that has been read.
    last_sequence: u64,
    /// The line number of the first seal that does not immediately follow its last entry. It is
    /// reported only if the hashes and signatures are valid.
    misplaced_seal: Option<u64>,
    /// The key lines, which must all be at the end of the file. They repeat the keys that the log
    /// registers, for the convenience of other tools.
    keys: Vec<KeyLine>,
    /// The last entry that the key lines describe. An archive can have later entries than the file.
    keys_as_of: u64,
}

impl ExportChecker {
    /// Creates a checker. If `replay` is set, it also recomputes each verdict.
    fn new(trusted: &TrustedInputs, replay: bool) -> Result<Self, ToolError> {
        Ok(Self {
            verifier: trusted.verifier()?,
            replayer: replay.then(Replayer::default),
            evidence: Collector::default(),
            wrong_detail: None,
            restores: RestoreLinks::default(),
            keys_as_of: u64::MAX,
            line_number: 0,
            last_sequence: 0,
            misplaced_seal: None,
            keys: Vec::new(),
        })
    }

    /// Verifies all lines of an export. An error identifies the line or entry that is invalid.
    fn read_all(mut self, lines: impl BufRead, unsealed: Unsealed) -> Result<IntegrityReport, ToolError> {
        self.check_lines(lines)?;
        self.finish(unsealed)
    }

    fn check_lines(&mut self, mut lines: impl BufRead) -> Result<(), ToolError> {
        while let Some(record) = self.read_record(&mut lines)? {
            self.push(&record)?;
        }
        Ok(())
    }

    /// Returns the next entry or seal of an export, and collects the key lines at its end.
    fn read_record(&mut self, lines: &mut impl BufRead) -> Result<Option<Record>, ToolError> {
        loop {
            let mut line = String::new();
            let length = lines.by_ref().take(LINE_BYTES_MAX).read_line(&mut line);
            if length.map_err(ToolError::ReadExport)? == 0 {
                return Ok(None);
            }
            self.line_number = self.line_number.saturating_add(1);
            let number = self.line_number;
            let invalid = |error: &dyn std::fmt::Display| ToolError::InvalidLine {
                number,
                error: error.to_string(),
            };
            match serde_json::from_str(&line).map_err(|error| invalid(&error))? {
                Line::Key(key) => self.keys.push(key),
                _ if !self.keys.is_empty() => {
                    return Err(invalid(&"unexpected line after the keys at the end of the file"));
                }
                Line::Entry(entry) => {
                    let sequence = entry.sequence;
                    let entry = haltgate_audit::Entry::try_from(*entry)
                        .map_err(|error| ToolError::MalformedEntry { sequence, error })?;
                    return Ok(Some(Record::Entry(Box::new(entry))));
                }
                Line::Seal(seal) => {
                    let seal = haltgate_audit::Seal::try_from(seal).map_err(|error| invalid(&error))?;
                    return Ok(Some(Record::Seal(seal)));
                }
            }
        }
    }

    fn push(&mut self, record: &Record) -> Result<(), ToolError> {
        match record {
            Record::Entry(entry) => {
                self.last_sequence = entry.sequence;
                self.verifier.push_entry(entry)?;
                self.restores.push(entry);
                self.evidence.push(entry);
                if !entry.detail.is_valid_for(entry.kind) {
                    self.wrong_detail.get_or_insert(entry.sequence);
                }
                if let Some(replayer) = &mut self.replayer {
                    replayer.push(entry)?;
                }
            }
            Record::Seal(seal) => {
                if seal.to != self.last_sequence {
                    self.misplaced_seal.get_or_insert(self.line_number);
                }
                self.verifier.push_seal(seal)?;
            }
        }
        Ok(())
    }

    /// Runs the checks that need the whole file, and returns the report.
    fn finish(mut self, unsealed: Unsealed) -> Result<IntegrityReport, ToolError> {
        let verified = self.verifier.finish(unsealed)?;
        // If the file has no key lines, `check_key_lines` reports that instead.
        if let Some(line) = self.misplaced_seal.filter(|_| !self.keys.is_empty()) {
            return Err(ToolError::MisplacedSeal { line });
        }
        // A partial log cannot confirm the registrations that precede it.
        self.keys
            .retain(|key| !(1..verified.first).contains(&key.registered_sequence));
        check_key_lines(&key_lines(verified.ring.iter(), self.keys_as_of), &self.keys)?;
        self.restores.check_link()?;
        if let Some(sequence) = self.wrong_detail {
            return Err(ToolError::WrongDetail { sequence });
        }
        let replayed = self.replayer.map(Replayer::finish).transpose();
        Ok(IntegrityReport {
            verified,
            restores: self.restores,
            evidence: self.evidence,
            archived_to: None,
            replayed: replayed?,
        })
    }
}

/// Checks that the key lines list exactly the keys that the log registers, in the same order.
fn check_key_lines(registered: &[KeyLine], key_lines: &[KeyLine]) -> Result<(), ToolError> {
    if registered == key_lines {
        return Ok(());
    }
    let missing = registered.iter().find(|key| !key_lines.contains(key));
    let added = key_lines.iter().find(|key| !registered.contains(key));
    Err(match [missing, added].map(|key| Some(&key?.key_id)) {
        [Some(id), _] => ToolError::MissingKeyLine { id: id.to_owned() },
        [None, Some(id)] => ToolError::UnregisteredKeyLine { id: id.to_owned() },
        [None, None] => ToolError::KeyLineOrder,
    })
}

/// Describes the sealed entries that no trust anchor covers, if there are any.
fn not_authenticated(verified: &Verified) -> Option<String> {
    // `unsealed` is the number of entries at the end that have no seal, and `anchored.to` is the
    // last entry that a trust anchor covers.
    let sealed = verified.last.saturating_sub(verified.unsealed);
    let first = verified.anchored.to.saturating_add(1);
    (verified.anchored.to < sealed).then(|| match first {
        1 => "the export is not authenticated by a trusted key or checkpoint, so it could be forged".into(),
        _ => format!("entries {first} to {sealed} are not authenticated by a trusted key or checkpoint"),
    })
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

/// Returns the lines of the text report.
fn describe(report: &IntegrityReport, trusted: &TrustedInputs) -> Vec<String> {
    let (keys, checkpoint) = (&trusted.keys_source, &trusted.checkpoint_source);
    let verified = &report.verified;
    let (first, last, unsealed) = (verified.first, verified.last, verified.unsealed);
    let mut lines = vec![format!(
        "integrity: verified the hashes, links and signatures of {} entries of chain {}",
        verified.entries, verified.head.chain_id
    )];
    if let Some(to) = report.archived_to {
        lines.push(format!("archive: contains entries {first} to {to}"));
    }
    if unsealed > 0 {
        lines.push(format!("unsigned: the last {unsealed} entries"));
    }
    for (anchor, to) in &verified.anchored.anchors {
        lines.push(match anchor {
            TrustAnchor::Checkpoint(size) => {
                format!("authenticity: the checkpoint from {checkpoint} covers entries {first} to {size} of {last}")
            }
            TrustAnchor::Key(id) => format!("authenticity: key {id} from {keys} covers entries {first} to {to}"),
            TrustAnchor::Genesis => {
                format!("authenticity: the given chain ID or genesis hash covers entries {first} to {to}")
            }
            TrustAnchor::Head => format!("authenticity: the export continues from trusted entry {to}"),
        });
    }
    // An anchor covers some entries directly. The keys that those entries register are then trusted
    // too, and can extend the coverage.
    let directly_covered = verified.anchored.anchors.values().max();
    if directly_covered.is_some_and(|to| *to < verified.anchored.to) {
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
    if trusted.from.is_some() {
        lines.push(format!("not verified: the entries before {first}"));
    }
    if let Some(Replayed { verdicts }) = report.replayed {
        lines.push(format!(
            "replay: recomputed {verdicts} verdicts from their facts, 0 differences"
        ));
    }
    lines
}

fn report_json(report: &IntegrityReport, trusted: &TrustedInputs) -> Value {
    let (keys, checkpoint) = (&trusted.keys_source, &trusted.checkpoint_source);
    let verified = &report.verified;
    let anchors = verified.anchored.anchors.iter().map(|(anchor, to)| match anchor {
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
        "trust_anchors": anchors.collect::<Vec<_>>(),
        "not_authenticated": not_authenticated(verified),
        "witnesses": trusted.witnesses,
        "not_witnessed": not_witnessed(verified, trusted),
        "archived_to": report.archived_to,
        "replayed": report.replayed.map(|replayed| json!({ "verdicts": replayed.verdicts })),
    })
}

#[cfg(test)]
mod archive_tests;
#[cfg(test)]
mod replay_tests;
#[cfg(test)]
mod tamper_tests;
