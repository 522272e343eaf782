//! `haltgate private-node`: runs the node that an SDK starts in local mode.

use haltgate_local_node::private_node::{self, Options};

use crate::args::PrivateNode;
use crate::error::CliError;

pub async fn run(args: PrivateNode) -> Result<(), CliError> {
    let options = Options {
        data_dir: args.data_dir,
        console: args.console,
        memory_mib: args.memory_mib,
    };
    Ok(Box::pin(private_node::run(options)).await?)
}
