//! The storage for audit archives and backups: a directory or an S3-compatible bucket.
//!
//! The segments of the audit log are named `audit/CHAIN_ID/FROM-TO.segment`. They are never changed
//! or deleted. Several nodes and backups may write to one location, so segments can overlap.

use std::fmt;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _, RetryConfig};

use crate::block::DECODED_BYTES_MAX;
use crate::segment::{EntryRange, SEGMENT_ENTRIES_MAX, Segment};

const SEGMENTS_PREFIX: &str = "audit";
const WRITE_TEST_PATH: &str = "write-test";
const SEGMENT_SUFFIX: &str = ".segment";
/// How long a request to S3 is retried. The library's default would hide an outage for minutes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// The address of an archive or of backups.
#[derive(Debug, Clone, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub enum Location {
    /// A directory on a local or network file system.
    Directory(PathBuf),
    /// A bucket. The `AWS_*` environment variables provide the endpoint and the credentials.
    S3 {
        /// The name of the bucket.
        bucket: String,
        /// The common prefix of all keys, which may be empty.
        prefix: String,
    },
}

/// The reason why an operation on a directory or bucket failed.
#[derive(Debug, thiserror::Error)]
pub enum ObjectStorageError {
    /// The text is not a [`Location`].
    #[error("{0:?} is not a valid location; use the path of a directory or s3://BUCKET/PREFIX")]
    InvalidLocation(String),
    /// The storage is unreachable or full, or it rejected the request.
    #[error("cannot access {location}: {reason}")]
    Access {
        /// The directory or bucket.
        location: String,
        /// The error from the operating system or the server.
        reason: String,
    },
    /// A segment has invalid contents.
    #[error("the segment {name} is damaged or was altered: {reason}")]
    Damaged {
        /// The full name of the segment.
        name: String,
        /// The check that failed.
        reason: String,
    },
}

/// An open directory or bucket.
#[derive(Clone)]
pub struct ObjectStorage {
    location: Location,
    objects: Arc<dyn ObjectStore>,
}

/// A segment in a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredSegment {
    /// The entries that the segment contains, according to its name.
    pub range: EntryRange,
    /// The size of the file.
    pub bytes: u64,
}

impl ObjectStorage {
    /// Opens a location for writing. A missing directory is created, but a bucket must exist.
    ///
    /// # Errors
    /// Fails if the directory cannot be created, or if an `AWS_*` variable is invalid.
    pub fn create(location: &Location) -> Result<Self, ObjectStorageError> {
        if let Location::Directory(path) = location {
            let created = std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(path);
            created.map_err(|error| location.access_error(error))?;
        }
        Self::open(location)
    }

    /// Opens an existing location. This sends no request.
    ///
    /// # Errors
    /// Fails if the directory does not exist, or if an `AWS_*` variable is invalid.
    pub fn open(location: &Location) -> Result<Self, ObjectStorageError> {
        let failed = |error: object_store::Error| location.access_error(error);
        let objects: Arc<dyn ObjectStore> = match location {
            Location::Directory(path) if !path.exists() => {
                return Err(location.access_error(
                    "the directory does not exist; check the path, and that its volume is mounted",
                ));
            }
            Location::Directory(path) => Arc::new(
                LocalFileSystem::new_with_prefix(path)
                    .map_err(failed)?
                    .with_fsync(true),
            ),
            Location::S3 { bucket, prefix } => {
                // The HTTP client of `object_store` uses the default provider of the process.
                let _already_installed = haltgate_http_client::crypto_provider().install_default();
                let retry = RetryConfig {
                    retry_timeout: RETRY_TIMEOUT,
                    ..RetryConfig::default()
                };
                let builder = AmazonS3Builder::from_env()
                    .with_bucket_name(bucket)
                    .with_retry(retry);
                Arc::new(PrefixStore::new(
                    builder.build().map_err(failed)?,
                    prefix.as_str(),
                ))
            }
        };
        let location = location.clone();
        Ok(Self { location, objects })
    }

    /// Returns the address of the storage.
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// Returns the underlying store. Its paths are relative to the location, and its writes are
    /// atomic and durable.
    pub fn objects(&self) -> &Arc<dyn ObjectStore> {
        &self.objects
    }

    /// Checks that the storage is writable, by writing an empty file.
    ///
    /// # Errors
    /// Fails if the storage cannot be written.
    pub async fn test_write(&self) -> Result<(), ObjectStorageError> {
        let written = self.objects.put(&WRITE_TEST_PATH.into(), Vec::new().into()).await;
        written
            .map(drop)
            .map_err(|error| self.location.access_error(error))
    }

    /// Lists the IDs of the chains that have segments.
    ///
    /// # Errors
    /// Fails if the storage cannot be read.
    pub async fn chains(&self) -> Result<Vec<String>, ObjectStorageError> {
        let listing = self
            .objects
            .list_with_delimiter(Some(&SEGMENTS_PREFIX.into()))
            .await;
        let listing = listing.map_err(|error| self.location.access_error(error))?;
        let names = listing.common_prefixes.iter().filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    }

    /// Lists the segments of a chain, ordered by their first entry. Other files are ignored.
    ///
    /// # Errors
    /// Fails if the storage cannot be read.
    pub async fn segments(&self, chain_id: &str) -> Result<Vec<StoredSegment>, ObjectStorageError> {
        let failed = |error: object_store::Error| self.location.access_error(error);
        let mut listing = self
            .objects
            .list(Some(&Path::from_iter([SEGMENTS_PREFIX, chain_id])));
        let mut segments = Vec::new();
        while let Some(object) = listing.try_next().await.map_err(failed)? {
            let range = object.location.filename().and_then(parse_segment_name);
            if let Some(range) = range.filter(|range| segment_path(chain_id, *range) == object.location) {
                segments.push(StoredSegment {
                    range,
                    bytes: object.size,
                });
            }
        }
        segments.sort_unstable();
        Ok(segments)
    }

    /// Reads a segment, and checks its hash chain and its name. This does not verify signatures.
    ///
    /// # Errors
    /// Fails if the segment is missing, unreadable or damaged.
    pub async fn get_segment(
        &self,
        chain_id: &str,
        range: EntryRange,
    ) -> Result<Segment, ObjectStorageError> {
        let failed = |error: object_store::Error| self.location.access_error(error);
        let object = self
            .objects
            .get(&segment_path(chain_id, range))
            .await
            .map_err(failed)?;
        if !usize::try_from(object.meta.size).is_ok_and(|size| size <= DECODED_BYTES_MAX) {
            return Err(self.damaged(chain_id, range, "the file exceeds the size limit"));
        }
        let bytes = object.bytes().await.map_err(failed)?;
        let decoded = self.compute(move || Segment::decode(&bytes)).await?;
        let segment = decoded.map_err(|error| self.damaged(chain_id, range, error))?;
        let is_same_chain = segment
            .entries()
            .first()
            .is_some_and(|entry| entry.chain_id == chain_id);
        if !is_same_chain || segment.range() != Some(range) {
            return Err(self.damaged(chain_id, range, "its entries do not match its name"));
        }
        Ok(segment)
    }

    /// Stores a segment durably, unless one with the same name exists.
    ///
    /// # Errors
    /// Fails if the segment is empty or inconsistent, or if the storage cannot be written.
    pub async fn put_segment(&self, segment: Segment) -> Result<StoredSegment, ObjectStorageError> {
        let (Some(range), Some(first)) = (segment.range(), segment.entries().first()) else {
            return Err(self.location.access_error("an empty segment cannot be stored"));
        };
        let chain_id = first.chain_id.clone();
        let path = segment_path(&chain_id, range);
        // Two writers can both pass this check, but they then write the same entries.
        match self.objects.head(&path).await {
            Ok(object) => {
                return Ok(StoredSegment {
                    range,
                    bytes: object.size,
                });
            }
            Err(object_store::Error::NotFound { .. }) => {}
            Err(error) => return Err(self.location.access_error(error)),
        }
        let encoded = self.compute(move || segment.encode()).await?;
        let encoded = encoded.map_err(|error| self.damaged(&chain_id, range, error))?;
        let bytes = u64::try_from(encoded.len()).unwrap_or(u64::MAX);
        let written = self.objects.put(&path, encoded.into()).await;
        written.map_err(|error| self.location.access_error(error))?;
        Ok(StoredSegment { range, bytes })
    }

    /// Returns the error for a segment that has failed a check.
    pub fn damaged(&self, chain_id: &str, range: EntryRange, reason: impl ToString) -> ObjectStorageError {
        ObjectStorageError::Damaged {
            name: format!("{}/{}", self.location, segment_path(chain_id, range)),
            reason: reason.to_string(),
        }
    }

    async fn compute<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ObjectStorageError> {
        let result = tokio::task::spawn_blocking(job).await;
        result.map_err(|error| self.location.access_error(error))
    }
}

/// The numbers are padded so that the names sort in the order of the log.
fn segment_path(chain_id: &str, EntryRange { from, to }: EntryRange) -> Path {
    let name = format!("{from:020}-{to:020}{SEGMENT_SUFFIX}");
    Path::from_iter([SEGMENTS_PREFIX, chain_id, name.as_str()])
}

fn parse_segment_name(name: &str) -> Option<EntryRange> {
    let (from, to) = name.strip_suffix(SEGMENT_SUFFIX)?.split_once('-')?;
    let (from, to) = (from.parse().ok()?, to.parse().ok()?);
    // A name with an impossible length would hide all gaps in the archive.
    (0 < from && from <= to && to - from < SEGMENT_ENTRIES_MAX).then_some(EntryRange { from, to })
}

/// Omits the client, which contains credentials.
impl fmt::Debug for ObjectStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ObjectStorage").field(&self.location).finish()
    }
}

impl Location {
    /// Returns the error for a failed request to this location.
    pub fn access_error(&self, reason: impl ToString) -> ObjectStorageError {
        ObjectStorageError::Access {
            location: self.to_string(),
            reason: reason.to_string(),
        }
    }
}

impl FromStr for Location {
    type Err = ObjectStorageError;

    fn from_str(text: &str) -> Result<Self, ObjectStorageError> {
        let invalid = || ObjectStorageError::InvalidLocation(text.to_owned());
        match text.split_once(":/") {
            None if !text.is_empty() => Ok(Self::Directory(text.into())),
            Some(("s3", rest)) => {
                let rest = rest.strip_prefix('/').ok_or_else(invalid)?;
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
                if bucket.is_empty() || !bucket.bytes().all(is_allowed) {
                    return Err(invalid());
                }
                Ok(Self::S3 {
                    bucket: bucket.to_owned(),
                    prefix: Path::parse(prefix).map_err(|_| invalid())?.to_string(),
                })
            }
            None | Some(_) => Err(invalid()),
        }
    }
}

impl TryFrom<String> for Location {
    type Error = ObjectStorageError;

    fn try_from(text: String) -> Result<Self, ObjectStorageError> {
        text.parse()
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(f, "{}", path.display()),
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}
