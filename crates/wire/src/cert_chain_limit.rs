//! How long a chain of certificates may be, at either end of a connection (SPEC 18).

/// The search for a way to an authority tries every order of them: nine made-up ones keep a thread for seconds.
pub const INTERMEDIATES_MAX: usize = 4;
/// Each step of that search reads them all. Four with the largest keys of RSA fit.
pub const INTERMEDIATES_BYTES_MAX: usize = 16 << 10;

/// A chain that is not looked at.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{count} certificates ({bytes} bytes in all) follow the first, and at most {INTERMEDIATES_MAX} ({INTERMEDIATES_BYTES_MAX} bytes) may: \
     keep only those that lead to its authority, and put authorities in the file of `tls.ca` or `--ca`"
)]
pub struct TooLong {
    count: usize,
    bytes: usize,
}

/// Comes before any verification, with all that follow the first certificate, in DER.
///
/// # Errors
/// They are too many or too large.
pub fn check(intermediates: &[impl AsRef<[u8]>]) -> Result<(), TooLong> {
    let count = intermediates.len();
    let bytes: usize = intermediates.iter().map(|der| der.as_ref().len()).sum();
    match count <= INTERMEDIATES_MAX && bytes <= INTERMEDIATES_BYTES_MAX {
        true => Ok(()),
        false => Err(TooLong { count, bytes }),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_chain_is_bounded_in_certificates_and_in_bytes() {
        for (so_many, bytes, fits) in [(0, 0, true), (4, 4_096, true), (5, 1, false), (4, 4_097, false)] {
            let checked = super::check(&vec![vec![0; bytes]; so_many]);
            assert_eq!(checked.is_ok(), fits, "{so_many} of {bytes} bytes");
        }
    }
}
