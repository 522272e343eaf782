//! `haltgate console`: opens the web console, creates sign-in links, and signs users out.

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
    let remote = match (console.command, console.remote) {
        (Some(ConsoleCommand::Revoke { remote, name, reason }), _) => {
            return sign_out(&remote, name, reason, output).await;
        }
        (None, remote) => remote.ok_or_else(no_certificate)?,
    };
    let wants_link = console.link || output == Output::Json;
    match &remote.login {
        // A login cannot create a console link, so the user must sign in to the console.
        Some(login) => {
            let url = login.profile.console_url.as_ref().unwrap_or(&login.url);
            if !wants_link && !console.no_browser && output::is_interactive() && url.starts_with("https://") {
                launch_browser(url);
            }
            output.summary(json!({ "url": url }), url);
            if output == Output::Table {
                output::note("sign in there with your company account");
            }
            Ok(())
        }
        None if wants_link => create_link(&remote, output).await,
        None => serve(&remote, console.port, !console.no_browser).await,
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
async fn create_link(args: &RemoteArgs, output: Output) -> Result<(), CliError> {
    let link = open_console(&args.connect_as_approver()?).await?;
    let expires_at = output::utc(link.expires_at_ns);
    let value = json!({ "url": link.url, "expires_at": expires_at });
    output.summary(value, &link.url);
    if output == Output::Table {
        output::note("this link can be used once and expires in one minute");
    }
    Ok(())
}

/// Ends all logins of the user `name`, or of the current user if `name` is `None`.
async fn sign_out(
    args: &RemoteArgs,
    name: Option<String>,
    reason: Option<String>,
    output: Output,
) -> Result<(), CliError> {
    let user = name.or_else(|| args.identity()).unwrap_or_default();
    let request = admin::CredentialsSignOutRequest {
        identity: user.clone(),
        reason: reason.unwrap_or_default(),
    };
    let admin::CredentialsSignOutResponse { ended, log_index } = args.connect()?.call(request).await?;
    let message = match ended {
        true => format!("signed {user} out on all devices"),
        false => format!("found no logins of {user}"),
    };
    output.summary(json!({ "ended": ended, "log_index": log_index }), message);
    Ok(())
}
