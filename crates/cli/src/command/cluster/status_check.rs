//! `haltgate status check`: finds latent problems and suggests a command to fix each one.
//!
//! It reports everything that `haltgate status` does, and also checks API keys, guards and the
//! hooks of the coding agents on this machine.

use std::time::Duration;

use haltgate_client::remote::Remote;
use haltgate_coding_agents::SupportedAgent;
use haltgate_connection::agent_connection::variable;
use haltgate_connection::local_node::LocalNode;
use haltgate_health::{Problem, check_cluster};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_terminal::{CliError, output};
use serde_json::json;

use crate::args::{Output, RemoteArgs, StatusCheck};
use crate::command::cluster::status::print_problem;
use crate::command::context;

const DEFAULT_ENDPOINT: &str = "127.0.0.1:9000";

pub async fn run(args: StatusCheck, output: Output) -> Result<(), CliError> {
    let dir = std::env::current_dir().unwrap_or_default();
    let replacement = args
        .claude_settings
        .as_deref()
        .map(|file| (SupportedAgent::CLAUDE_CODE, file));
    let (hook_problems, agents) = haltgate_coding_agents::hook_check::check(&dir, replacement);
    let mut problems = Vec::new();
    if args.cert.is_some() || args.login.is_some() {
        let remote = RemoteArgs {
            endpoints: if args.endpoints.is_empty() {
                vec![DEFAULT_ENDPOINT.to_owned()]
            } else {
                args.endpoints
            },
            ca: args.ca,
            cert: args.cert,
            key: args.key,
            login: args.login,
            timeout: args.timeout,
        };
        if remote.login.is_some() && remote.own_organization().is_some() {
            let account = remote
                .connect()?
                .call(admin::AccountGetRequest { omit_activity: true })
                .await;
            problems.extend(account.err().map(|error| {
                Problem::new(
                    format!("your login does not work: {error}"),
                    "run `haltgate login`",
                )
            }));
            describe_hooks(&agents);
        } else {
            problems.extend(check_cluster(&remote.options()?, args.api_key.as_deref()).await);
        }
    } else {
        if !args.endpoints.is_empty() {
            return Err(CliError::usage("checking a cluster needs an admin's certificate")
                .with_hint("give --ca, --cert and --key, or set their HALTGATE_* variables"));
        }
        if variable("HALTGATE_URL").is_some() {
            output::note("the cluster was not checked, because that needs an admin's certificate in --cert");
        } else if LocalNode::exists() {
            problems.extend(check_local_node(args.timeout).await.unwrap_or_else(|error| {
                let fix = error.hint().unwrap_or("run `haltgate --context local status`");
                vec![Problem::new(format!("every tool call is blocked: {error}"), fix)]
            }));
        }
        describe_hooks(&agents);
    }
    problems.extend(
        hook_problems
            .into_iter()
            .map(|found| Problem::new(found.problem, found.fix)),
    );
    match output {
        Output::Json => output::outln!("{}", json!(problems)),
        Output::Table => problems.iter().for_each(print_problem),
    }
    match problems.len() {
        0 => {
            output::note("found no problems");
            Ok(())
        }
        1 => Err(CliError::failure("found 1 problem")),
        count => Err(CliError::failure(format!("found {count} problems"))),
    }
}

/// Starts the local node if necessary, and checks it as a cluster.
async fn check_local_node(timeout: Duration) -> Result<Vec<Problem>, CliError> {
    let remote = context::Context::local().await?.remote(timeout);
    // A node that has just started serves calls before its periodic readiness check has passed. If
    // the node does not become ready, the checks below report the reason.
    let _ = tokio::time::timeout(timeout, wait_until_ready(&remote.connect()?)).await;
    let problems = check_cluster(&remote.options()?, None).await;
    Ok(problems.into_iter().map(Problem::for_local_node).collect())
}

async fn wait_until_ready(remote: &Remote) -> Result<(), CliError> {
    while !remote.call(admin::ClusterStatusRequest::default()).await?.ready {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Says which hooks were checked, because finding no problem does not show that there are any.
fn describe_hooks(agents: &[SupportedAgent]) {
    let titles = Vec::from_iter(agents.iter().map(|agent| agent.title()));
    output::note(&match titles.is_empty() {
        true => "no coding agent has Haltgate's hooks; `haltgate setup` adds them".to_owned(),
        false => format!("checked the hooks of {}", titles.join(", ")),
    });
}
