//! Negotiation of the protocol version between a client and this server. The protocol is the
//! SHACKLE Protocol (SP), which agents use to call Haltgate.

use std::fmt;

use crate::error::{Code, RpcError};
use crate::validate::ValidationError;

/// A protocol version of the form `major.minor.patch`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    major: u32,
    minor: u32,
    patch: u32,
}

/// The highest protocol version that this server supports.
pub const SERVER_VERSION: Version = Version {
    major: 1,
    minor: 0,
    patch: 1,
};
/// The version that is assumed if a client specifies none. It is the first published version.
const DEFAULT_VERSION: Version = Version {
    major: 1,
    minor: 0,
    patch: 0,
};

/// Returns the lower of the client's and the server's versions (docs/internals/specification.md,
/// section 6).
///
/// # Errors
/// Fails with INVALID_REQUEST if the version is malformed, and with PROTOCOL_VERSION_MISMATCH if
/// its major version differs from the server's.
pub fn negotiate(offered: &str) -> Result<Version, RpcError> {
    if offered.is_empty() {
        return Ok(DEFAULT_VERSION);
    }
    let offered = parse(offered).ok_or_else(|| {
        ValidationError::new("protocol_version", "must be empty or a version such as 1.0.0")
    })?;
    if offered.major != SERVER_VERSION.major {
        let message = format!(
            "protocol version {offered} is not supported; this server implements SP/{SERVER_VERSION} and requires major version 1"
        );
        return Err(RpcError::new(Code::ProtocolVersionMismatch, message));
    }
    Ok(offered.min(SERVER_VERSION))
}

fn parse(text: &str) -> Option<Version> {
    // `str::parse` would also accept a `+` sign.
    if text.contains('+') {
        return None;
    }
    let mut numbers = text.split('.').map(|digits| digits.parse().ok());
    let (major, minor, patch) = (numbers.next()??, numbers.next()??, numbers.next()??);
    numbers
        .next()
        .is_none()
        .then_some(Version { major, minor, patch })
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

#[cfg(test)]
mod tests {
    use super::negotiate;
    use crate::error::Code;

    #[test]
    fn negotiation_selects_lower_version_within_major() {
        let rows = [
            ("", Ok("1.0.0")),
            ("1.0.0", Ok("1.0.0")),
            ("1.0.1", Ok("1.0.1")),
            ("1.0.7", Ok("1.0.1")),
            ("1.2.0", Ok("1.0.1")),
            ("0.9.0", Err(Code::ProtocolVersionMismatch)),
            ("2.0.0", Err(Code::ProtocolVersionMismatch)),
            ("1", Err(Code::InvalidRequest)),
            ("1.0", Err(Code::InvalidRequest)),
            ("1.0.0.0", Err(Code::InvalidRequest)),
            ("1.0.x", Err(Code::InvalidRequest)),
            ("1.0.+1", Err(Code::InvalidRequest)),
            ("1..0", Err(Code::InvalidRequest)),
            ("1.0.99999999999", Err(Code::InvalidRequest)),
        ];
        for (offered, expected) in rows {
            let negotiated = negotiate(offered)
                .map(|version| version.to_string())
                .map_err(|failure| failure.code);
            assert_eq!(negotiated, expected.map(str::to_owned), "{offered:?}");
        }
    }
}
