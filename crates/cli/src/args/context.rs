//! Arguments of `context`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum Context {
    /// Save a cluster's addresses and your certificate for it under a name.
    ///
    /// The context contains the paths of the files, and not copies, so a renewed certificate takes
    /// effect immediately. This command replaces a context of the same name, and does not select
    /// it.
    #[command(after_help = examples![
        "haltgate context set prod --endpoints 10.0.0.1:9000,10.0.0.2:9000 --ca ca.crt --cert olga.crt --key olga.key",
    ])]
    Set(SetContext),
    /// Select the context that later commands use.
    #[command(after_help = examples!["haltgate context use prod", "haltgate context use --none"])]
    Use {
        /// Name of the context.
        #[arg(required_unless_present = "none", conflicts_with = "none")]
        name: Option<String>,
        /// Select no context.
        #[arg(long)]
        none: bool,
    },
    /// List the contexts, and show which one is selected.
    #[command(after_help = examples!["haltgate context list"])]
    List,
    /// Delete a context, but not its certificate and key.
    #[command(after_help = examples!["haltgate context delete staging"])]
    Delete {
        /// Name of the context.
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct SetContext {
    /// Name of the context, such as `prod`.
    pub name: String,
    /// Comma-separated gRPC addresses of the nodes.
    #[arg(long, env = "HALTGATE_ENDPOINTS", value_name = "HOST:PORT")]
    #[arg(value_delimiter = ',', default_value = "127.0.0.1:9000")]
    pub endpoints: Vec<String>,
    /// CA certificates for verifying the nodes (PEM).
    #[arg(long, env = "HALTGATE_CA", value_name = "FILE")]
    pub ca: PathBuf,
    /// Your client certificate (PEM).
    #[arg(long, env = "HALTGATE_CERT", value_name = "FILE")]
    pub cert: PathBuf,
    /// Private key of your client certificate (PEM).
    #[arg(long, env = "HALTGATE_KEY", value_name = "FILE")]
    pub key: PathBuf,
    /// Default for the option `--org` of other commands, if your role is cluster-wide.
    #[arg(long, value_parser = haltgate_decision::OrganizationId::parse)]
    pub org: Option<haltgate_decision::OrganizationId>,
}
