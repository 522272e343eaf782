//! The layout of a data directory, and its metadata files.
//!
//! ```text
//!   LOCK        locked while a process uses the directory; contains the process ID
//!   IDENTITY    storage format, cluster ID, Raft ID and creation time; created last
//!   CURRENT     the name of the active state database
//!   APPLIED     a lower bound for the number of log entries that are synced and applied
//!   RESTORING   exists while a restore is incomplete
//!   LAST_BACKUP the time of the last backup; the server writes it for its metrics
//!   log/        the Raft log database
//!   state-N/    the state database; installing a snapshot creates state-(N+1)
//!   history/    the database of old audit entries
//!   archive/    the default location of the audit archive
//!   search/     the search index of the audit log, which the server manages
//!   snapshot/   the current snapshot
//!   held/       the parameters of calls that wait for approval, one file each
//!   arguments/  the database of recorded arguments
//!   reserve     reserved disk space, which is released when the disk is almost full
//! ```

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::error::StoreError;

/// The storage format version. Increase it when older binaries can no longer read the directory.
const FORMAT: u32 = 3;

/// Identifies the node and the cluster that a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The cluster ID, which is empty until the node has created or joined a cluster.
    pub cluster_id: String,
    /// The node's Raft ID. It is generated with the directory, so a new directory is a new Raft
    /// node.
    pub raft_id: u64,
    /// The creation time in nanoseconds since the Unix epoch. It is informational only.
    pub created_at: u64,
}

/// Raft IDs are limited to 53 bits, so that JSON parsers that use doubles read them exactly.
const RAFT_ID_BITS: u32 = 53;

impl Identity {
    /// Creates an identity with a random Raft ID and no cluster ID.
    pub(crate) fn generate() -> Result<Self, StoreError> {
        let mut bytes = [0; 8];
        getrandom::fill(&mut bytes)
            .map_err(|error| StoreError::io("generating a Raft ID")(io::Error::other(error)))?;
        let created = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(Self {
            cluster_id: String::new(),
            raft_id: (u64::from_be_bytes(bytes) >> (u64::BITS - RAFT_ID_BITS)).max(1),
            created_at: u64::try_from(created.as_nanos()).unwrap_or(u64::MAX),
        })
    }

    /// Returns this identity with the given cluster ID.
    ///
    /// # Errors
    /// Fails if the identity already belongs to another cluster.
    pub(crate) fn with_cluster_id(&self, cluster_id: &str) -> Result<Self, StoreError> {
        if self.cluster_id.is_empty() || self.cluster_id == cluster_id {
            Ok(Self {
                cluster_id: cluster_id.to_owned(),
                ..self.clone()
            })
        } else {
            Err(StoreError::OtherCluster {
                stored: self.cluster_id.clone(),
                requested: cluster_id.to_owned(),
            })
        }
    }

    /// Reads the `IDENTITY` file and checks the storage format. Returns `None` if there is no such
    /// file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or damaged, or if the format is not supported.
    pub fn read(dir: &Path) -> Result<Option<Self>, StoreError> {
        let Some(text) = read_file(dir, "IDENTITY")? else {
            return Ok(None);
        };
        let value = |name: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
                .ok_or_else(|| StoreError::Corrupt(format!("IDENTITY has no field {name}")))
        };
        let number = |name: &str| {
            value(name)?
                .parse::<u64>()
                .map_err(|error| StoreError::Corrupt(format!("IDENTITY has an invalid {name}: {error}")))
        };
        let found = u32::try_from(number("format")?).unwrap_or(u32::MAX);
        let supported = FORMAT;
        if found > supported {
            return Err(StoreError::NewerFormat { found, supported });
        }
        if found < supported {
            return Err(StoreError::OlderFormat { found, supported });
        }
        Ok(Some(Self {
            cluster_id: value("cluster_id")?.to_owned(),
            raft_id: number("raft_id")?,
            created_at: number("created_at")?,
        }))
    }

    /// Replaces the `IDENTITY` file atomically and durably.
    pub(crate) fn write(&self, dir: &Path) -> Result<(), StoreError> {
        let Self {
            cluster_id,
            raft_id,
            created_at,
        } = self;
        let text =
            format!("format={FORMAT}\ncluster_id={cluster_id}\nraft_id={raft_id}\ncreated_at={created_at}\n");
        write_file(dir, "IDENTITY", &text)
    }
}

/// Returns the number of the active state database, or `None` if there is no `CURRENT` file.
pub(crate) fn read_current(dir: &Path) -> Result<Option<u64>, StoreError> {
    let Some(text) = read_file(dir, "CURRENT")? else {
        return Ok(None);
    };
    let number = text
        .trim_end()
        .strip_prefix("state-")
        .and_then(|number| number.parse().ok());
    number.map(Some).ok_or_else(|| {
        StoreError::Corrupt(format!(
            "CURRENT contains {text:?}, which is not the name of a state database"
        ))
    })
}

/// Atomically and durably makes state database `number` the active one.
pub(crate) fn write_current(dir: &Path, number: u64) -> Result<(), StoreError> {
    write_file(dir, "CURRENT", &format!("state-{number}\n"))
}

/// An exclusive lock on a data directory. It is released on drop or when the process exits.
#[derive(Debug)]
pub(crate) struct Lock {
    _file: File,
}

impl Lock {
    pub fn acquire(dir: &Path) -> Result<Self, StoreError> {
        let failed = || StoreError::io(format!("locking {}", dir.display()));
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(dir.join("LOCK"))
            .map_err(failed())?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut pid = String::new();
                file.read_to_string(&mut pid).map_err(failed())?;
                return Err(StoreError::InUse {
                    dir: dir.to_owned(),
                    pid: pid.trim_end().to_owned(),
                });
            }
            Err(TryLockError::Error(error)) => return Err(failed()(error)),
        }
        file.set_len(0).map_err(failed())?;
        file.rewind().map_err(failed())?;
        writeln!(file, "{}", std::process::id()).map_err(failed())?;
        Ok(Self { _file: file })
    }
}

/// Makes a directory's entries durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<(), StoreError> {
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(StoreError::io(format!("syncing {}", dir.display())))
}

fn read_file(dir: &Path, name: &str) -> Result<Option<String>, StoreError> {
    match fs::read_to_string(dir.join(name)) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StoreError::io(format!("reading {name}"))(error)),
    }
}

/// Replaces a file atomically, so that a crash leaves either the old or the new contents.
fn write_file(dir: &Path, name: &str, text: &str) -> Result<(), StoreError> {
    let temporary = dir.join(format!("{name}.part"));
    let write = || {
        let mut file = File::create(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, dir.join(name))
    };
    write().map_err(StoreError::io(format!("writing {name}")))?;
    sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use super::Identity;
    use crate::error::StoreError;

    #[test]
    fn identity_can_join_only_one_cluster() {
        let fresh = Identity {
            cluster_id: String::new(),
            raft_id: 7,
            created_at: 1,
        };
        let joined = fresh.with_cluster_id("a").unwrap();
        assert_eq!((joined.cluster_id.as_str(), joined.raft_id), ("a", 7));
        assert_eq!(joined.with_cluster_id("a").unwrap(), joined);
        assert!(matches!(
            joined.with_cluster_id("b"),
            Err(StoreError::OtherCluster { .. })
        ));
    }

    #[test]
    fn generated_raft_ids_differ_and_fit_in_53_bits() {
        let (a, b) = (Identity::generate().unwrap(), Identity::generate().unwrap());
        assert_ne!(a.raft_id, b.raft_id);
        assert!(a.raft_id > 0 && a.raft_id < 1 << 53);
    }
}
