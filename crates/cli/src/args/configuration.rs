//! Arguments of `apply`.

use std::path::PathBuf;

use clap::Args;

use super::{OwnerArgs, RemoteArgs, credentials_optional_with};

#[derive(Debug, Args)]
#[command(mut_args(credentials_optional_with("check")))]
pub struct Apply {
    #[command(flatten)]
    pub remote: RemoteArgs,
    #[command(flatten)]
    pub owner: OwnerArgs,
    /// Configuration file in TOML or JSON, or `-` for standard input.
    #[arg(short, long, required_unless_present = "export")]
    pub file: Option<PathBuf>,
    /// Print the current configuration in the format that `--file` accepts.
    #[arg(long, conflicts_with_all = ["file", "dry_run", "check", "prune", "reason"])]
    pub export: bool,
    /// Print the differences without changing anything.
    #[arg(long)]
    pub dry_run: bool,
    /// Only validate the file. This needs no cluster or certificate.
    #[arg(long, conflicts_with = "dry_run")]
    pub check: bool,
    /// Also remove the budgets and guards that the file omits, and suspend the organizations
    /// that it omits.
    #[arg(long)]
    pub prune: bool,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT", default_value = "haltgate apply")]
    pub reason: String,
}
