//! The backups in a directory or bucket.
//!
//! A backup consists of `backups/NAME.state`, `backups/NAME.json` and the segments of the audit log,
//! which all backups share. The JSON file is the manifest. It is written last and deleted first, so
//! a backup that has a manifest is complete.
//!
//! Each backup has the whole state, so any of them can be deleted. The digest of a backup is the
//! SHA-256 hash of its manifest. The manifest contains the digest of the state, which contains the
//! head of the audit log, so one digest authenticates all three.

use std::collections::BTreeSet;
use std::path::PathBuf;

use futures::TryStreamExt as _;
use haltgate_archive::{Location, ObjectStorage};
use haltgate_audit::Entry;
use haltgate_decision::Digest;
use haltgate_protocol::audit_export::EntryLine;
use haltgate_terminal::{file_error, output, progress};
use object_store::ObjectStoreExt as _;
use object_store::buffered::BufWriter;
use object_store::path::Path;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;
use tokio::io::AsyncWriteExt as _;

use crate::error::ToolError;

const PREFIX: &str = "backups";
const MANIFEST_SUFFIX: &str = ".json";
const STATE_SUFFIX: &str = ".state";
/// The size limit of a manifest, which allows for about 200,000 unsealed entries.
const MANIFEST_BYTES_MAX: u64 = 256 << 20;
/// The number of 10 MiB parts of a state that are uploaded at once, which bounds the memory.
const CONCURRENT_PARTS: usize = 2;

/// The description of one backup.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The UTC time at which the backup started. Names sort in chronological order.
    pub name: String,
    pub chain_id: String,
    /// The last audit entry that the state includes.
    pub head_sequence: u64,
    pub state_digest: String,
    /// The first audit entry in the backup, or `None` if the audit log was omitted. The attribute
    /// makes the field required, so that its removal is detected.
    #[serde(deserialize_with = "Option::deserialize")]
    pub first_sequence: Option<u64>,
    /// The entries up to `head_sequence` that had no seal, and therefore are not in a segment.
    pub unsealed: Vec<EntryLine>,
    /// The hash of the manifest's file, which is set when that file is written or read.
    #[serde(skip)]
    pub file_hash: [u8; 32],
}

impl Manifest {
    /// Returns the digest that identifies and authenticates the backup.
    pub fn digest(&self) -> Digest {
        Digest::new(self.file_hash)
    }

    /// Returns the last entry that the backup needs from the segments.
    pub fn sealed_to(&self) -> u64 {
        let first_unsealed = self.unsealed.first();
        first_unsealed.map_or(self.head_sequence, |entry| entry.sequence.saturating_sub(1))
    }

    pub fn unsealed_entries(&self) -> Result<Vec<Entry>, ToolError> {
        let entries: Result<_, _> = self.unsealed.iter().cloned().map(Entry::try_from).collect();
        entries.map_err(|error| ToolError::MalformedManifestEntry {
            name: self.name.clone(),
            error,
        })
    }
}

/// The backups that a location contained when it was opened.
#[derive(Debug)]
pub struct BackupCatalog {
    pub storage: ObjectStorage,
    files: BTreeSet<String>,
}

impl BackupCatalog {
    pub async fn open(storage: ObjectStorage) -> Result<Self, ToolError> {
        let listing = storage.objects().list_with_delimiter(Some(&PREFIX.into())).await;
        let listing = listing.map_err(|error| storage.location().access_error(error))?;
        let names = listing
            .objects
            .iter()
            .filter_map(|object| object.location.filename());
        let files = names.map(str::to_owned).collect();
        Ok(Self { storage, files })
    }

    /// Returns all manifests, oldest first. It warns about those that cannot be read.
    pub async fn manifests(&self) -> Vec<Manifest> {
        let mut manifests = Vec::new();
        for name in self.names(MANIFEST_SUFFIX) {
            match self.manifest(name).await {
                Ok(manifest) => manifests.push(manifest),
                Err(error) => output::warning(&error.to_string()),
            }
        }
        manifests
    }

    /// Returns the named backup, or else the newest one. This never falls back to an older backup,
    /// which could lack a halt or a revocation.
    pub async fn select(&self, name: Option<&str>) -> Result<Manifest, ToolError> {
        let location = self.storage.location();
        let newest = self
            .names(MANIFEST_SUFFIX)
            .pop()
            .max(self.names(STATE_SUFFIX).pop());
        let Some(name) = name.or(newest) else {
            return Err(ToolError::NoBackups {
                location: location.to_owned(),
            });
        };
        let found = match [MANIFEST_SUFFIX, STATE_SUFFIX].map(|suffix| self.names(suffix).contains(&name)) {
            [true, true] => self.manifest(name).await,
            [false, false] => Err(ToolError::UnknownBackup {
                location: location.to_owned(),
                name: name.to_owned(),
            }),
            [has_manifest, _] => Err(ToolError::IncompleteBackup {
                name: name.to_owned(),
                location: location.to_owned(),
                file: path(
                    name,
                    if has_manifest {
                        STATE_SUFFIX
                    } else {
                        MANIFEST_SUFFIX
                    },
                )
                .to_string(),
            }),
        };
        found.map_err(|error| ToolError::SelectBackup {
            error: Box::new(error),
        })
    }

    fn names(&self, suffix: &str) -> Vec<&str> {
        self.files
            .iter()
            .filter_map(|file| file.strip_suffix(suffix))
            .collect()
    }

    async fn manifest(&self, name: &str) -> Result<Manifest, ToolError> {
        let (location, path) = (self.storage.location(), path(name, MANIFEST_SUFFIX));
        let damaged = |reason: &str| ToolError::DamagedManifest {
            location: location.to_owned(),
            path: path.to_string(),
            reason: reason.to_owned(),
        };
        let object = self
            .storage
            .objects()
            .get(&path)
            .await
            .map_err(self.access_error())?;
        if object.meta.size > MANIFEST_BYTES_MAX {
            return Err(damaged("the file exceeds the size limit"));
        }
        let bytes = object.bytes().await.map_err(self.access_error())?;
        let mut manifest: Manifest =
            serde_json::from_slice(&bytes).map_err(|error| damaged(&error.to_string()))?;
        if manifest.name != name {
            return Err(damaged("it describes a backup with another name"));
        }
        manifest.file_hash = *Digest::sha256(&bytes).as_bytes();
        Ok(manifest)
    }

    /// Stores a backup whose segments have already been stored.
    pub async fn add(&self, manifest: &mut Manifest, state: &std::path::Path) -> Result<(), ToolError> {
        let json = serde_json::to_vec_pretty(manifest).map_err(ToolError::Encode)?;
        if !u64::try_from(json.len()).is_ok_and(|bytes| bytes <= MANIFEST_BYTES_MAX) {
            return Err(ToolError::TooManyUnsealed);
        }
        manifest.file_hash = *Digest::sha256(&json).as_bytes();
        let objects = self.storage.objects();
        let mut file = tokio::fs::File::open(state).await.map_err(file_error(state))?;
        let mut writer = BufWriter::new(objects.clone(), path(&manifest.name, STATE_SUFFIX))
            .with_max_concurrency(CONCURRENT_PARTS);
        if let Err(error) = tokio::io::copy(&mut file, &mut writer).await {
            let _best_effort = writer.abort().await;
            return Err(self.access_error()(error));
        }
        writer.shutdown().await.map_err(self.access_error())?;
        let written = objects
            .put(&path(&manifest.name, MANIFEST_SUFFIX), json.into())
            .await;
        written.map(drop).map_err(self.access_error())
    }

    /// Deletes the manifest and the state of a backup. Segments are never deleted.
    pub async fn delete(&self, name: &str) -> Result<(), ToolError> {
        for suffix in [MANIFEST_SUFFIX, STATE_SUFFIX] {
            self.storage
                .objects()
                .delete(&path(name, suffix))
                .await
                .map_err(self.access_error())?;
        }
        Ok(())
    }

    /// Returns the local path of a backup's state. If the state had to be downloaded, this also
    /// returns the temporary file, which is deleted when it is dropped.
    pub async fn state_file(&self, name: &str) -> Result<(PathBuf, Option<NamedTempFile>), ToolError> {
        if let Location::Directory(dir) = self.storage.location() {
            return Ok((dir.join(PREFIX).join(format!("{name}{STATE_SUFFIX}")), None));
        }
        let mut file = self.temp_file()?;
        let object = self
            .storage
            .objects()
            .get(&path(name, STATE_SUFFIX))
            .await
            .map_err(self.access_error())?;
        let bar = progress::bytes("Downloading the state", object.meta.size);
        let mut chunks = object.into_stream();
        while let Some(chunk) = chunks.try_next().await.map_err(self.access_error())? {
            std::io::Write::write_all(&mut bar.wrap_write(&mut file), &chunk)
                .map_err(ToolError::WriteState)?;
        }
        Ok((file.path().to_owned(), Some(file)))
    }

    /// Creates a private file for a state. `/tmp` is often small, so it is used only for a bucket.
    pub fn temp_file(&self) -> Result<NamedTempFile, ToolError> {
        match self.storage.location() {
            Location::Directory(dir) => NamedTempFile::new_in(dir).map_err(self.access_error()),
            Location::S3 { .. } => NamedTempFile::new().map_err(|error| ToolError::TempFile { error }),
        }
    }

    fn access_error<E: ToString>(&self) -> impl Fn(E) -> ToolError {
        move |error| self.storage.location().access_error(error).into()
    }
}

fn path(name: &str, suffix: &str) -> Path {
    Path::from_iter([PREFIX, format!("{name}{suffix}").as_str()])
}
