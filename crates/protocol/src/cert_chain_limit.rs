//! A limit on the length of TLS certificate chains, which both clients and servers enforce.
//!
//! Path building tries every order of the intermediate certificates, so a chain of nine crafted
//! intermediates can occupy a thread for seconds. Rejecting long chains before verification
//! prevents this denial of service.

/// The maximum number of intermediate certificates in a chain.
pub const INTERMEDIATES_MAX: usize = 4;
/// The maximum total size of the intermediate certificates in bytes, because each step of path
/// building parses all of them. Four certificates with the largest RSA keys fit.
pub const INTERMEDIATES_BYTES_MAX: usize = 16 << 10;

/// The error for a certificate chain that exceeds the limits.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "certificate chain is too long: it has {count} intermediate certificates ({bytes} bytes), and the limit is \
     {INTERMEDIATES_MAX} ({INTERMEDIATES_BYTES_MAX} bytes); remove unneeded intermediates, and put CA certificates in the file \
     given by `tls.ca` or `--ca`"
)]
pub struct ChainTooLongError {
    count: usize,
    bytes: usize,
}

/// Checks the DER-encoded certificates that follow the end-entity certificate. Call this before
/// verifying the chain.
///
/// # Errors
/// Fails if they exceed [`INTERMEDIATES_MAX`] or [`INTERMEDIATES_BYTES_MAX`].
pub fn check(intermediates: &[impl AsRef<[u8]>]) -> Result<(), ChainTooLongError> {
    let count = intermediates.len();
    let bytes: usize = intermediates.iter().map(|der| der.as_ref().len()).sum();
    match count <= INTERMEDIATES_MAX && bytes <= INTERMEDIATES_BYTES_MAX {
        true => Ok(()),
        false => Err(ChainTooLongError { count, bytes }),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn chain_is_limited_by_count_and_size() {
        for (count, bytes, fits) in [(0, 0, true), (4, 4_096, true), (5, 1, false), (4, 4_097, false)] {
            let checked = super::check(&vec![vec![0; bytes]; count]);
            assert_eq!(
                checked.is_ok(),
                fits,
                "{count} certificates of {bytes} bytes each"
            );
        }
    }
}
