//! Commands that manage identities and credentials.

mod api_key;
pub mod console;
mod identity;
pub mod issuer;
mod pki;

use haltgate_terminal::CliError;

use crate::args::{Access, Output};

pub async fn run(command: Access, output: Output) -> Result<(), CliError> {
    match command {
        Access::ApiKey(command) => api_key::run(command, output).await,
        Access::Issuer(command) => issuer::run(command, output).await,
        Access::Identity(command) => identity::run(command, output).await,
        Access::Pki(command) => pki::run(command, output),
    }
}
