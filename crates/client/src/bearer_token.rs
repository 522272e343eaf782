//! The API keys and tokens that a client sends in the `authorization` header.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use haltgate_protocol::codec::Bytes;
use haltgate_protocol::rpc::Rpc;
use parking_lot::Mutex;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use crate::tls::{OpenError, malformed, read};

/// How long the contents of a token file are used before it is read again.
const READ_INTERVAL: Duration = Duration::from_secs(1);
const SCHEME: &str = "Bearer ";

/// Supplies a bearer token that changes over time.
pub trait TokenSource: fmt::Debug + Send + Sync {
    /// Returns the token for a request. If a node rejects the token, the client calls this again
    /// with that token in `rejected`, and repeats the request once.
    fn token<'a>(&'a self, rejected: Option<&'a str>) -> BoxFuture<'a, Result<String, Status>>;

    /// Asks the user to confirm an encoded request, which the client then repeats. Only a login can.
    fn confirm(&self, _rpc: Rpc, _request: Bytes) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// A file with an API key or a JWT that another program replaces, such as a Kubernetes token.
pub struct TokenFile {
    path: PathBuf,
    /// The last token that was read, and the time of the last attempt to read one.
    cached: Mutex<(String, Instant)>,
}

impl TokenFile {
    /// Reads the file for the first time.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not contain exactly one token.
    pub fn open(path: &Path) -> Result<Self, OpenError> {
        Ok(Self {
            cached: Mutex::new((read_token(path)?, Instant::now())),
            path: std::path::absolute(path).map_err(|error| malformed(path, error))?,
        })
    }

    /// Returns the token that the file had at most one second ago. While the file is missing or
    /// empty, as it can be during its replacement, this returns the previous token.
    pub fn current(&self) -> String {
        self.read_if_older_than(READ_INTERVAL)
    }

    fn read_if_older_than(&self, age: Duration) -> String {
        let (token, read_at) = &mut *self.cached.lock();
        if read_at.elapsed() >= age {
            *read_at = Instant::now();
            // Reading a pipe again could block forever.
            if self.path.is_file()
                && let Ok(new) = read_token(&self.path)
            {
                *token = new;
            }
        }
        token.clone()
    }
}

impl TokenSource for TokenFile {
    fn token<'a>(&'a self, rejected: Option<&'a str>) -> BoxFuture<'a, Result<String, Status>> {
        let age = rejected.map_or(READ_INTERVAL, |_| Duration::ZERO);
        Box::pin(std::future::ready(Ok(self.read_if_older_than(age))))
    }
}

/// Omits the token.
impl fmt::Debug for TokenFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenFile")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

fn read_token(path: &Path) -> Result<String, OpenError> {
    let token = String::from_utf8_lossy(&read(path)?).trim().to_owned();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(malformed(
            path,
            "the file must contain one API key or token, and nothing else",
        ));
    }
    Ok(token)
}

/// The origin of a request's `authorization` header.
#[derive(Debug, Clone)]
pub(crate) enum Bearer {
    Fixed(AsciiMetadataValue),
    Changing(Arc<dyn TokenSource>),
}

impl Bearer {
    pub fn fixed(token: &str) -> Self {
        Self::Fixed(to_header(token))
    }

    /// Returns the header for a request. `rejected` is a header that a node has just rejected.
    pub async fn header(
        &self,
        rejected: Option<&AsciiMetadataValue>,
        deadline: tokio::time::Instant,
    ) -> Result<AsciiMetadataValue, Status> {
        match self {
            Self::Fixed(header) => Ok(header.clone()),
            Self::Changing(source) => {
                let rejected = rejected.and_then(|header| header.to_str().ok()?.strip_prefix(SCHEME));
                let token = tokio::time::timeout_at(deadline, source.token(rejected)).await;
                let token = token.map_err(|_| Status::unavailable("timed out refreshing the token"))??;
                Ok(to_header(&token))
            }
        }
    }
}

/// Builds a header that is marked as sensitive, so that `Debug` omits it.
fn to_header(token: &str) -> AsciiMetadataValue {
    // A token that is not a valid header value is replaced by one that the node rejects.
    let value = format!("{SCHEME}{token}").parse();
    let mut value = value.unwrap_or_else(|_| AsciiMetadataValue::from_static("Bearer malformed"));
    value.set_sensitive(true);
    value
}

#[cfg(test)]
mod tests {
    use super::{TokenFile, TokenSource as _};

    #[tokio::test]
    async fn token_file_keeps_the_last_token_until_it_has_a_new_one() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(TokenFile::open(file.path()).is_err());
        std::fs::write(&file, "first\n").unwrap();
        let source = TokenFile::open(file.path()).unwrap();
        for (text, expected) in [("", "first"), ("two words", "first"), ("second", "second")] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(source.token(Some("first")).await.unwrap(), expected);
        }
        assert!(!format!("{source:?}").contains("second"));
    }
}
