//! Arguments of `dev`, `private-node` and `local-cluster`.

use std::path::PathBuf;

use clap::Args;

/// The default directory of a development node.
pub const DEV_DIR: &str = "haltgate-dev";

#[derive(Debug, Args)]
pub struct Dev {
    /// Directory for the node's data and certificates. It is created if necessary.
    #[arg(default_value = DEV_DIR)]
    pub dir: PathBuf,
    /// gRPC port. The next three ports are used for peers, metrics and HTTPS, and 0 selects free
    /// ports. Without this option, the ports are 9000, 9001, 9002 and 8443.
    #[arg(long, value_name = "PORT")]
    pub base_port: Option<u16>,
    /// Also serve local agents on this Unix socket.
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Keep the node's data in memory and discard it on exit.
    #[arg(long)]
    pub memory: bool,
    /// Print the console's sign-in link without opening a browser.
    #[arg(long)]
    pub no_browser: bool,
}

#[derive(Debug, Args)]
pub struct PrivateNode {
    /// Keep the state and the audit log in this directory instead of in memory.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Serve the web console on a free loopback port.
    #[arg(long)]
    pub console: bool,
    /// Size of the data in memory above which all calls are denied.
    #[arg(
        long,
        value_name = "MIB",
        default_value_t = 1_024,
        conflicts_with = "data_dir"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub memory_mib: u32,
}

#[derive(Debug, Args)]
pub struct LocalCluster {
    /// Directory to write the files to. It is created if necessary.
    pub dir: PathBuf,
    /// Number of nodes, from 1 to 9.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// gRPC port of the first node. The next three ports are used for peers, metrics and HTTPS, and
    /// each further node's ports are 10 higher. 0 selects free ports.
    #[arg(long, value_name = "PORT", default_value_t = 9000)]
    pub base_port: u16,
}
