use std::io;
use std::path::PathBuf;

use crate::kv::DiskError;

/// Why the store could not do something; each variant says what the caller can do.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Stop the other process, or give this one a directory of its own.
    #[error("{} is in use by process {pid}: stop it first, or choose another data directory", .dir.display())]
    InUse { dir: PathBuf, pid: String },
    /// Give the node the directory of its own cluster, or an empty one.
    #[error("this node belongs to cluster {has:?}, not to {given:?}: choose another data directory")]
    OtherCluster { has: String, given: String },
    /// Upgrade the binary.
    #[error("the data directory has format {found}, this binary knows up to {known}: upgrade it")]
    NewerFormat { found: u32, known: u32 },
    /// Nothing was released with it.
    #[error(
        "the data directory has format {found}, of before the first release, this binary knows {known}: use an empty one"
    )]
    OlderFormat { found: u32, known: u32 },
    /// Start a binary that has the version; nothing is wrong with the data.
    #[error("{0}")]
    Version(machine::row::Fault),
    /// Let the other nodes fill an empty directory, or restore a backup.
    #[error(
        "the stored data is damaged: {0}. Put the data directory aside. Where the other nodes have a quorum, start this one with an \
         empty one, and they take it in; where none has its data, `haltgate restore` a backup (docs/operations/overview.md, \"A node is dead\")"
    )]
    Damaged(String),
    /// Try again when what is under way has ended.
    #[error("{0} is under way: try again later")]
    Busy(&'static str),
    /// Ask the sender for this chunk, or for the snapshot, again.
    #[error("the snapshot is refused: {0}; ask for it again")]
    Snapshot(String),
    /// Take another backup, or a newer binary.
    #[error("{} is no backup that can be restored: {why}", .file.display())]
    Backup { file: PathBuf, why: String },
    /// Do what it says, and restore again.
    #[error("nothing is restored: {0}")]
    Restore(String),
    /// Ask another node, or this one later: it fetches what it lacks.
    #[error("audit entry {0} is not on this node yet: ask another")]
    Elsewhere(u64),
    /// Ask another node for these entries.
    #[error("archived audit entries are refused: {0}")]
    Archive(String),
    /// Stop the process: what was written cannot be trusted.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Look at the file system (permissions, space), then start again.
    #[error("{what}: {source}")]
    File { what: String, source: io::Error },
}

impl StoreError {
    /// What a fault of the machine says of the data directory.
    pub(crate) fn of(fault: machine::row::Fault, place: &str) -> Self {
        match fault {
            fault @ machine::row::Fault::Version { .. } => Self::Version(fault),
            fault => Self::Damaged(format!("{place}{fault}")),
        }
    }

    /// Names the file operation that failed, for `map_err`.
    pub(crate) fn file(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::File { what, source }
    }
}

/// What openraft is told: it stops the node.
impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        io::Error::other(error)
    }
}
