//! The `proxy` command, which runs the proxy for LLM providers in the foreground.

use std::time::Duration;

use client::Client;
use logging::LogFormat;
use proxy::{Config, Proxy, StartError};
use tokio::signal::unix::{SignalKind, signal};

use crate::args;
use crate::error::CliError;
use crate::output;

/// The timeout of a request to the cluster, including its retries. It covers a leader election.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves requests until SIGINT or SIGTERM.
pub async fn run(args: args::Proxy) -> Result<(), CliError> {
    let mut config = Config::load(args.config.as_deref()).map_err(start_error)?;
    if args.check {
        output::outln!("the configuration is valid");
        return Ok(());
    }
    config.listen = args.listen.unwrap_or(config.listen);
    let needs_ca = args.url.iter().any(|url| url.starts_with("https://"));
    if args.url.is_empty() || (needs_ca && args.ca.is_none()) {
        let hint =
            "set HALTGATE_URL and HALTGATE_CA; for a node created by `haltgate dev`, run `. DIR/agent-env`";
        return Err(CliError::usage("the proxy needs the URL and the CA file of a cluster").with_hint(hint));
    }
    let client = Client::connect(&args.url, &args.ca.unwrap_or_default()).map_err(CliError::usage)?;
    let client = client.timeout(CLUSTER_TIMEOUT);
    // Only the proxy's own messages are logged, because those of the HTTP libraries contain URLs.
    logging::init("proxy=info", LogFormat::Text).map_err(CliError::failure)?;
    logging::capture_diagnostics(LogFormat::Text);
    daemon::raise_file_limit();
    if config.tls.is_none() && !config.listen.ip().is_loopback() {
        output::warning("keys and prompts reach the proxy unencrypted; add `[tls]` to its configuration");
    }

    let listen = |kind| signal(kind).map_err(CliError::failure);
    let (mut interrupt, mut term) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let proxy = Proxy::bind(config, client, None).await.map_err(start_error)?;
    output::announce_in_background(format!("listening on {}", proxy.origin()));
    let shutdown = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = term.recv() => {}
        }
    };
    proxy.serve(shutdown).await;
    Ok(())
}

fn start_error(error: StartError) -> CliError {
    match error {
        StartError::Invalid { .. } => CliError::usage(error).with_hint("see docs/reference/proxy.md"),
        StartError::Listen(..) => {
            CliError::failure(error).with_hint("choose another address with `--listen`")
        }
    }
}
