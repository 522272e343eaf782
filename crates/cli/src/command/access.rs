//! Commands that manage identities and credentials.

pub mod api_key;
pub mod command_signing;
pub mod console;
pub mod identity;
pub mod pki;
pub mod token;
