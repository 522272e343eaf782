//! Ed25519 keys and signatures for the audit log.
//!
//! Each node has a private key, the [`signer`]. The matching public keys are registered in the
//! audit log itself and collected in a [`keyring`], which also tracks their retirement.

pub mod keyring;
pub mod signer;
