//! `haltgate console`: opens the web console, creates sign-in links, and signs users out.

use haltgate_client::remote::Remote;
use haltgate_connection::launch_browser;
use haltgate_local_node::loopback_console::{ConsoleUser, LoopbackConsole};
use haltgate_local_node::requests::open_console;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_terminal::CliError;
use haltgate_terminal::output::{self, outln};
use serde_json::json;

use crate::args::{Console, ConsoleCommand, Output, RemoteArgs};
use crate::connection::no_certificate;

pub async fn run(console: Console, output: Output) -> Result<(), CliError> {
    match (console.command, console.remote) {
        (Some(ConsoleCommand::Revoke { remote, name, reason }), _) => {
            sign_out(&remote.connect()?, name, reason, output).await
        }
        (None, Some(remote)) if console.link || output == Output::Json => {
            create_link(&remote, false, output).await
        }
        (None, Some(remote)) if remote.login.is_some() => {
            create_link(&remote, !console.no_browser, output).await
        }
        (None, Some(remote)) => serve(&remote, console.port, !console.no_browser).await,
        (None, None) => Err(no_certificate()),
    }
}

/// Serves the console on a loopback port until the user presses Ctrl+C.
async fn serve(args: &RemoteArgs, port: u16, open_browser: bool) -> Result<(), CliError> {
    let connect = |credentials| ConsoleUser::new(&args.endpoints, &credentials, args.timeout);
    let (user, approver) = (
        connect(args.credentials()?)?,
        connect(args.approver_credentials()?)?,
    );
    let console = LoopbackConsole::start(user, Some(approver), port).await?;
    console.announce(open_browser);
    outln!("Press Ctrl+C to close the console.");
    tokio::signal::ctrl_c().await.map_err(CliError::failure)
}

/// Creates a sign-in link and prints it.
async fn create_link(args: &RemoteArgs, open_browser: bool, output: Output) -> Result<(), CliError> {
    let link = open_console(&args.connect_as_approver()?).await?;
    if open_browser && output::is_interactive() && link.url.starts_with("https://") {
        launch_browser(&link.url);
    }
    let expires_at = output::utc(link.expires_at_ns);
    let value = json!({ "url": link.url, "expires_at": expires_at });
    output.summary(value, &link.url);
    if output == Output::Table {
        output::note("this link can be used once and expires in one minute");
    }
    Ok(())
}

/// Ends all console sessions of the user `name`, or of the current user if `name` is `None`.
async fn sign_out(
    remote: &Remote,
    name: Option<String>,
    reason: Option<String>,
    output: Output,
) -> Result<(), CliError> {
    let (user, ended, log_index) = match name {
        Some(identity) => {
            let request = admin::CredentialsEndConsoleRequest {
                identity: identity.clone(),
                reason: reason.unwrap_or_else(|| "signed out by an operator".to_owned()),
            };
            let response = remote.call(request).await?;
            (identity, response.ended, response.log_index)
        }
        None => {
            let response = remote.call(admin::CredentialsLeaveConsoleRequest {}).await?;
            ("you".to_owned(), response.ended, response.log_index)
        }
    };
    let message = match ended {
        true => format!("signed {user} out of the console in all browsers"),
        false => format!("found no console sessions for {user}"),
    };
    output.summary(json!({ "ended": ended, "log_index": log_index }), message);
    Ok(())
}
