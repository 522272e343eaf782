//! `haltgate audit witness`: a C2SP tlog-witness server and client.

use haltgate_audit_tools::witness::{self, Options};
use haltgate_terminal::CliError;
use serde_json::json;

use crate::args::{self, LatestWitnessed, Output, ServeWitness};

pub async fn run(command: args::Witness, output: Output) -> Result<(), CliError> {
    match command {
        args::Witness::Serve(args) => serve(args, output).await,
        args::Witness::Latest(args) => print_latest(args, output).await,
    }
}

async fn print_latest(args: LatestWitnessed, output: Output) -> Result<(), CliError> {
    let latest = witness::latest(&args.url, &args.chain, args.witness_key).await?;
    let value = json!({ "size": latest.size, "note": latest.note, "witnesses": latest.witnesses });
    output.summary(value, latest.note.trim_end());
    Ok(())
}

async fn serve(args: ServeWitness, output: Output) -> Result<(), CliError> {
    haltgate_logging::capture_diagnostics(haltgate_logging::LogFormat::Text);
    let options = Options {
        dir: args.dir,
        name: args.name,
        chain: args.chain,
        keys: args.keys,
        signers: args.signers,
        listen: args.listen,
    };
    let announce = |url: &str, key: &str| {
        let value = json!({ "url": url, "witness_key": key });
        output.summary(value, format!("ready: --witness {url} {key}"));
    };
    Ok(witness::serve(options, announce).await?)
}
