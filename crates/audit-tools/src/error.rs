//! The failures of the audit tools, with their exit statuses and hints.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use axum::http::StatusCode;
use haltgate_archive::key_file::KeyError;
use haltgate_archive::{Location, ObjectStorageError};
use haltgate_audit::ChainError;
use haltgate_audit::verdict_replay::ReplayMismatch;
use haltgate_client::OpenError;
use haltgate_client::remote::RequestError;
use haltgate_http_client::{CaError, HttpError};
use haltgate_protocol::ValidationError;
use haltgate_protocol::audit_export::MalformedFieldError;
use haltgate_terminal::{Diagnostic, ExitStatus, FileError};
use tonic::Status;

/// The reason why an audit log or a backup could not be read, stored, verified or witnessed.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    // Errors from other crates.
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Audit(#[from] haltgate_audit::Error),
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error(transparent)]
    Replay(#[from] ReplayMismatch),
    #[error(transparent)]
    Storage(#[from] ObjectStorageError),
    #[error(transparent)]
    InvalidResponse(ValidationError),
    #[error(transparent)]
    Encode(serde_json::Error),
    #[error(transparent)]
    Decode(serde_json::Error),
    #[error(transparent)]
    MalformedField(MalformedFieldError),
    #[error(transparent)]
    ReadExport(io::Error),
    #[error(transparent)]
    WriteState(io::Error),
    #[error(transparent)]
    ReportDefinition(Box<toml::de::Error>),
    #[error(transparent)]
    InvalidKey(haltgate_audit::Error),
    #[error(transparent)]
    HttpClient(CaError),
    #[error(transparent)]
    WitnessSeed(#[from] KeyError),

    // Exports, archives and their verification.
    #[error("{path}: not a valid list of signing keys: {reason}")]
    InvalidKeyList { path: PathBuf, reason: String },
    #[error("this certificate can read only its own organization's audit entries")]
    OwnOrganizationOnly,
    #[error("audit entry {sequence} has no valid signature")]
    InvalidEntrySignature { sequence: u64 },
    #[error("cannot export from entry {first}, because the audit log ends at entry {size}")]
    ExportBeyondEnd { first: u64, size: u64 },
    #[error("the node closed the stream before all entries were signed")]
    StreamClosed,
    #[error("no node has signed the last {entries} entries; {written}")]
    NotSealed { entries: u64, written: String },
    #[error(
        "a segment is missing: {location} does not contain the entries {from} to {to} of the \
         audit log {chain_id}"
    )]
    MissingSegment {
        location: Location,
        from: u64,
        to: u64,
        chain_id: String,
    },
    #[error("{0}")]
    NotAuthenticated(String),
    #[error("{0}")]
    NotWitnessed(String),
    #[error("pass an export, --archive or both")]
    NothingToVerify,
    #[error("invalid {flag}: expected 64 lowercase hexadecimal digits")]
    InvalidHex { flag: &'static str },
    #[error("{path} is a directory, and not an export")]
    ExportIsDirectory { path: PathBuf },
    #[error("{path}: {error}")]
    InExport { path: PathBuf, error: Box<ToolError> },
    #[error("line {number}: {error}")]
    InvalidLine { number: u64, error: String },
    #[error("entry {sequence}: {error}")]
    MalformedEntry {
        sequence: u64,
        error: MalformedFieldError,
    },
    #[error(
        "line {line}: the seal (the signature of a range of entries) does not directly follow \
         the last entry that it signs"
    )]
    MisplacedSeal { line: u64 },
    #[error("entry {sequence}: the entry's detail does not match its kind")]
    WrongDetail { sequence: u64 },
    #[error("key {id} is registered in the chain but has no matching key line")]
    MissingKeyLine { id: String },
    #[error("key {id} has a key line but is not registered in the chain")]
    UnregisteredKeyLine { id: String },
    #[error("the key lines are duplicated or out of order")]
    KeyLineOrder,
    #[error("{path} does not start with an audit entry")]
    NoFirstEntry { path: PathBuf },
    #[error("{location} contains no segments of the audit log {chain_id}")]
    ChainNotArchived { location: Location, chain_id: String },
    #[error(
        "entry {sequence}: line {line} of the export differs from the archive, so one of them \
         was altered"
    )]
    ExportDiffers { sequence: u64, line: u64 },
    #[error("{location} contains no segments of an audit log")]
    EmptyArchive { location: Location },
    #[error("{location} contains several audit logs: {chains}")]
    SeveralChains { location: Location, chains: String },
    #[error("{location}: {error}")]
    InArchive {
        location: Location,
        error: Box<ToolError>,
    },
    #[error(
        "the cluster {cluster} was restored from a backup ending at entry {sequence} of the \
         audit log {chain_id}, but the verified log does not contain that entry"
    )]
    RestoreNotLinked {
        cluster: String,
        sequence: u64,
        chain_id: String,
    },
    #[error("{path} is not the audit log of a restored cluster")]
    NotRestored { path: PathBuf },

    // Single entries and their proofs.
    #[error("{path} has no entry {sequence}")]
    EntryNotInExport { path: PathBuf, sequence: u64 },
    #[error("entry {sequence} is not in the checkpoint, which covers entries 1 to {size}")]
    EntryNotInCheckpoint { sequence: u64, size: u64 },
    #[error("the export does not contain the entries that the checkpoint covers")]
    CheckpointEntriesMissing,
    #[error("{path}: not a valid tlog-proof file")]
    MalformedProof { path: PathBuf },
    #[error("{path}: the entry is not included in the proof's checkpoint")]
    ProofMismatch { path: PathBuf },

    // Compliance reports.
    #[error("the query {id} names the unknown kind {kind}")]
    UnknownKind { id: String, kind: String },
    #[error("no report was written: {error}")]
    NoReport { error: Box<ToolError> },

    // Checkpoints and witnesses.
    #[error("{url} returned no checkpoint for chain {chain} (HTTP status {status})")]
    NoWitnessedCheckpoint {
        url: String,
        chain: String,
        status: StatusCode,
    },
    #[error("invalid witness URL {url}: {error}")]
    InvalidWitnessUrl { url: String, error: axum::http::Error },
    #[error("cannot listen on {address}: {error}")]
    Listen { address: SocketAddr, error: io::Error },
    #[error("{dir} is in use by another witness")]
    WitnessInUse { dir: PathBuf },
    #[error(
        "the checkpoint file {path} is corrupt, or was written for a different audit log, \
         witness name or key"
    )]
    CorruptWitnessState { path: PathBuf },
    #[error("{url}: {error}")]
    WitnessUnreachable { url: String, error: Box<HttpError> },
    #[error("witness {name}: {error}")]
    Witness { name: String, error: Box<ToolError> },
    #[error("the node returned a checkpoint of a different size than requested")]
    WrongCheckpointSize,
    #[error("the checkpoint was not signed by a majority of the nodes in --endpoints")]
    NoMajority,
    #[error(
        "the audit log has forked: {shortest} and {endpoint} signed different checkpoints of \
         {size} entries"
    )]
    NodesForked {
        shortest: String,
        endpoint: String,
        size: u64,
    },
    #[error(
        "the audit logs differ: {shortest} has {size} entries, but {other} had already reported \
         {earlier_size}; replication lag cannot explain this"
    )]
    LogsDiffer {
        shortest: String,
        size: u64,
        other: String,
        earlier_size: u64,
    },
    #[error(
        "the audit log was rolled back: the witness has seen {witness_size} entries, but the log \
         has {log_size}"
    )]
    RolledBack { witness_size: u64, log_size: u64 },
    #[error(
        "the audit log has forked: its first {old_size} entries differ from those that the \
         witness has seen"
    )]
    WitnessSawFork { old_size: u64 },
    #[error(
        "the witness did not cosign the checkpoint, because another client submitted a newer \
         checkpoint in the meantime"
    )]
    CheckpointSuperseded,
    #[error("the node did not send all audit entries")]
    IncompleteStream,
    #[error("the node's audit entries do not match its checkpoint")]
    CheckpointMismatch,
    #[error("{status}: {body:.200}")]
    WitnessUnavailable { status: StatusCode, body: String },
    #[error("{status}: {body:.200}")]
    WitnessRejected { status: StatusCode, body: String },

    // Backups.
    #[error("the manifest of backup {name} is damaged: {error}")]
    MalformedManifestEntry {
        name: String,
        error: MalformedFieldError,
    },
    #[error("{location} contains no backups")]
    NoBackups { location: Location },
    #[error("{location} has no backup named {name:?}")]
    UnknownBackup { location: Location, name: String },
    #[error("the backup {name} is incomplete: {location}/{file} is missing")]
    IncompleteBackup {
        name: String,
        location: Location,
        file: String,
    },
    #[error("{location}/{path} is damaged: {reason}")]
    DamagedManifest {
        location: Location,
        path: String,
        reason: String,
    },
    #[error("too many audit entries are not signed")]
    TooManyUnsealed,
    #[error("cannot create a temporary file: {error}")]
    TempFile { error: io::Error },
    #[error("{error}")]
    SelectBackup { error: Box<ToolError> },
    #[error("the node stopped sending the audit log at entry {received} of {head}")]
    CopyInterrupted { received: u64, head: u64 },
    #[error("the stored audit log does not match the state, which ends at entry {head}")]
    StateMismatch { head: u64 },
    #[error("audit entry {sequence}: {error}")]
    InvalidStoredEntry {
        sequence: u64,
        error: haltgate_audit::Error,
    },
}

impl ToolError {
    /// Returns the wrapped error, if it has its own exit status and hint.
    fn inner(&self) -> Option<&dyn Diagnostic> {
        match self {
            Self::File(error) => Some(error),
            Self::Open(error) => Some(error),
            Self::Request(error) => Some(error),
            Self::InExport { error, .. }
            | Self::InArchive { error, .. }
            | Self::NoReport { error }
            | Self::Witness { error, .. }
            | Self::SelectBackup { error } => Some(&**error),
            _ => None,
        }
    }
}

impl Diagnostic for ToolError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::InvalidKey(_)
            | Self::HttpClient(_)
            | Self::WitnessSeed(_)
            | Self::InvalidKeyList { .. }
            | Self::ExportBeyondEnd { .. }
            | Self::EntryNotInCheckpoint { .. }
            | Self::NothingToVerify
            | Self::InvalidHex { .. }
            | Self::ExportIsDirectory { .. }
            | Self::SeveralChains { .. }
            | Self::InvalidWitnessUrl { .. }
            | Self::CorruptWitnessState { .. } => ExitStatus::Usage,
            Self::NotSealed { .. }
            | Self::WitnessUnreachable { .. }
            | Self::NoMajority
            | Self::CheckpointSuperseded
            | Self::IncompleteStream
            | Self::WitnessUnavailable { .. }
            | Self::CopyInterrupted { .. } => ExitStatus::Unavailable,
            Self::NotAuthenticated(_) | Self::NotWitnessed(_) => ExitStatus::NotAuthenticated,
            _ => self.inner().map_or(ExitStatus::Failure, Diagnostic::exit_status),
        }
    }

    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Storage(ObjectStorageError::Damaged { .. }) => {
                "replace the segment with a copy from another node's archive or from a backup"
            }
            Self::Storage(_) => {
                "check the location, its permissions and its free space, and for a bucket the AWS_* variables"
            }
            Self::InvalidKeyList { .. } => "create this file with `haltgate audit key list --output json`",
            Self::OwnOrganizationOnly => {
                "use a cluster auditor's certificate to read the entire log; `haltgate audit report` also works without an export"
            }
            Self::NotSealed { .. } => "check the signing keys with `haltgate audit key list`",
            Self::MissingSegment { .. } => "copy the segment from another node's archive or from a backup",
            Self::NotAuthenticated(_) => {
                "pass --keys or --checkpoint with a file that you stored outside the cluster"
            }
            Self::NotWitnessed(_) => "pass a newer witnessed checkpoint, or --allow-unwitnessed",
            Self::ExportIsDirectory { .. } => {
                "to verify an archive or a backup location, pass it with --archive"
            }
            Self::ChainNotArchived { .. } => {
                "check the location, or verify a complete export without --archive"
            }
            Self::EmptyArchive { .. } => {
                "pass the value of the `audit.archive` setting, or the location of your backups; a new \
                 cluster may not have archived any entries yet"
            }
            Self::SeveralChains { .. } => {
                "select one with --chain, and take its ID from your own records, because --chain trusts \
                 it"
            }
            Self::NoMajority => "run `haltgate status` to find the unreachable nodes",
            Self::CheckpointSuperseded => "run the command again",
            Self::NoBackups { .. } => "pass the same location that you passed to `haltgate cluster backup`",
            Self::TooManyUnsealed => {
                "pass --state-only, and check the signing keys with `haltgate audit key list`"
            }
            Self::TempFile { .. } => "set TMPDIR to a writable directory",
            Self::SelectBackup { .. } => "list the backups with --list, and select one with --backup",
            Self::CopyInterrupted { .. } => "run the backup again",
            _ => return self.inner()?.hint(),
        };
        Some(hint.to_owned())
    }
}

impl From<Status> for ToolError {
    fn from(status: Status) -> Self {
        RequestError::from(status).into()
    }
}
