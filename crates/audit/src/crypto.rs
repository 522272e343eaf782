pub(crate) mod batch_verify;
pub mod keyring;
pub mod signer;
