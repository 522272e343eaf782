//! `haltgate private-node`: runs the node that an SDK starts in local mode.

use haltgate_local_node::private_node::{self, Options};
use haltgate_terminal::CliError;

use crate::args::PrivateNode;

pub async fn run(args: PrivateNode) -> Result<(), CliError> {
    let options = Options {
        data_dir: args.data_dir,
        console: args.console,
        memory_mib: args.memory_mib,
    };
    Box::pin(private_node::run(options)).await
}
