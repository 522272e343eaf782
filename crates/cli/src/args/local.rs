//! Arguments of `dev`, `private-node` and `local-node`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::parse_duration;

/// The default directory of a development node.
pub const DEV_DIR: &str = "haltgate-dev";

#[derive(Debug, Args)]
pub struct Dev {
    /// Directory for the node's data and certificates. It is created if necessary.
    #[arg(default_value = DEV_DIR)]
    pub dir: PathBuf,
    /// Number of nodes, from 1 to 9. The default is 1, or the number that the directory already
    /// has. Each node's ports are 10 higher than the previous node's.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: Option<u16>,
    /// Only write the configurations and certificates, and print the commands that start the nodes.
    /// Such a cluster has no budget or API key, and its HTTPS port is 9003 by default.
    #[arg(long, requires = "dir", conflicts_with_all = ["socket", "memory", "no_browser"])]
    pub no_start: bool,
    /// gRPC port. The next three ports are used for peers, metrics and HTTPS, and 0 selects free
    /// ports. Without this option, the ports are 9000, 9001, 9002 and 8443.
    #[arg(long, value_name = "PORT")]
    pub base_port: Option<u16>,
    /// Also serve local agents on this Unix socket.
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Keep the data of a single node in memory and discard it on exit.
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

#[derive(Debug, Subcommand)]
pub enum LocalNode {
    /// Stop the node now, instead of after 30 idle minutes.
    #[command(after_help = examples!["haltgate local-node stop"])]
    Stop,
    /// Run the node's background process. Other commands start this themselves.
    #[command(after_help = examples!["haltgate local-node serve ~/.local/state/haltgate"])]
    Serve {
        /// The node's directory.
        dir: PathBuf,
        /// Time after the last run or command at which the node exits.
        #[arg(long, env = "HALTGATE_IDLE_TIMEOUT", value_name = "DURATION")]
        #[arg(default_value = "30m", value_parser = parse_duration)]
        idle_timeout: Duration,
    },
}
