//! Arguments of `login`, and the option through which other commands receive a login.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use haltgate_connection::saved_login::{LoginError, SavedLogin};

#[derive(Debug, Args)]
pub struct Login {
    /// HTTPS address of the cluster. The default is that of your current login.
    pub url: Option<String>,
    /// CA certificates for verifying the nodes (PEM). The default is those of your previous login
    /// to this cluster, or else those of the system.
    #[arg(long, env = "HALTGATE_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
}

/// Parses the hidden option `--login`, which a login's context adds to the command line.
pub fn parse_login(url: &str) -> Result<Arc<SavedLogin>, LoginError> {
    SavedLogin::load(url).map(Arc::new)
}
