//! `haltgate authorities`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::Remote;

#[derive(Debug, Subcommand)]
pub enum Authorities {
    /// Says whose certificates sign orders, and who has to sign.
    Show {
        #[command(flatten)]
        remote: Remote,
    },
    /// Changes the authorities, or who has to sign; an option that is not given stays as it is. Your own certificate has to count before and after.
    Set(SetAuthorities),
}

#[derive(Debug, Args)]
pub struct SetAuthorities {
    #[command(flatten)]
    pub remote: Remote,
    /// All authorities from now on (PEM): the nodes' `tls.ca`. The first time, that of `--ca` by default.
    #[arg(long, value_name = "FILE")]
    pub from: Option<PathBuf>,
    /// Whether an order that is not signed is refused. The first time, true by default.
    #[arg(long, value_name = "BOOL")]
    pub require_signed_orders: Option<bool>,
    /// Replaces the list of all who cannot sign (several with commas), such as `org/acme/approver/*` in Slack: whoever has a node's key can order in their names.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub unsigned: Vec<String>,
    /// Empties that list.
    #[arg(long, conflicts_with = "unsigned")]
    pub everybody_signs: bool,
    /// Why; it stands in the audit log.
    #[arg(long, visible_alias = "reason")]
    pub justification: String,
}
