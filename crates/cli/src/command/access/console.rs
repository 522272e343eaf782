//! `haltgate console`: a link that opens the console in a browser, and the end of browsers' sessions.

use serde_json::json;
use wire::proto::haltgate::admin::v1 as admin;

use crate::args::{Console, ConsoleCommand, Output};
use crate::connection::Remote;
use crate::error::CliError;
use crate::output::{self, Style};

pub async fn run(console: Console, output: Output) -> Result<(), CliError> {
    match (console.command, console.remote) {
        (Some(ConsoleCommand::Revoke { remote, name, reason }), _) => {
            end(&Remote::open(&remote)?, name, reason, output).await
        }
        (None, Some(remote)) => open(&Remote::open(&remote)?, output).await,
        (None, None) => Err(CliError::usage(
            "--ca, --cert and --key say who you are".to_owned(),
        )),
    }
}

async fn open(remote: &Remote, output: Output) -> Result<(), CliError> {
    let secret = daemon::ConsoleToken::generate().secret().to_owned();
    let opened = remote
        .call(admin::CredentialsOpenConsoleRequest { secret })
        .await?;
    if opened.signing_unavailable {
        output::note(
            "this browser will look and stop, and no more: the cluster does not take your signature. See to your clock, and `haltgate command-signing show`",
        );
    }
    let expires_at = output::utc(opened.expires_at_ns.into());
    match output {
        Output::Json => output::outln!("{}", json!({ "url": opened.url, "expires_at": expires_at })),
        Output::Table => {
            output::outln!("{}", opened.url);
            output::note("this link opens one browser, once, within a minute");
        }
    }
    Ok(())
}

async fn end(
    remote: &Remote,
    name: Option<String>,
    reason: Option<String>,
    output: Output,
) -> Result<(), CliError> {
    let (whose, ended, log_index) = match name {
        Some(identity) => {
            let request = admin::CredentialsEndConsoleRequest {
                identity: identity.clone(),
                reason: reason.unwrap_or_else(|| "signed out by an operator".to_owned()),
            };
            let answer = remote.call(request).await?;
            (identity, answer.ended, answer.log_index)
        }
        None => {
            let answer = remote.call(admin::CredentialsLeaveConsoleRequest {}).await?;
            ("your own".to_owned(), answer.ended, answer.log_index)
        }
    };
    match output {
        Output::Json => output::outln!("{}", json!({ "ended": ended, "log_index": log_index })),
        Output::Table if ended => {
            output::headline(Style::Good, &format!("{whose}: no browser is signed in any more"))
        }
        Output::Table => output::outln!("{whose}: no browser was signed in"),
    }
    Ok(())
}
