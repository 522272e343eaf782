//! `haltgate audit verify`: verifies an export or an archive without contacting the cluster.

use haltgate_audit_tools::verify::{self, Options};
use haltgate_terminal::CliError;

use crate::args::{Output, VerifyAudit};

pub async fn run(args: VerifyAudit, output: Output) -> Result<(), CliError> {
    let options = Options {
        file: args.file,
        archive: args.archive,
        from: args.from,
        keys_file: args.keys,
        public_keys: args.key,
        checkpoint: args.checkpoint,
        witness_keys: args.witness_key,
        allow_unwitnessed: args.allow_unwitnessed,
        genesis: args.genesis,
        chain: args.chain,
        allow_unsealed: args.allow_unsealed,
        self_signed_ok: args.self_signed_ok,
        replay: args.replay,
        restored_as: args.restored_as,
    };
    Ok(verify::run(&options, |summary| output.summary(summary.json, summary.text)).await?)
}
