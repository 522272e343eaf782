//! `haltgate run`: runs a command whose model requests pass through a proxy in this process.
//!
//! The proxy puts every request into one run, which carries the budget and the rules as limits that
//! were supplied at registration. The command receives the proxy's URLs in its environment, and
//! keeps its own provider credentials. It owns the terminal and standard output, so while it runs,
//! this module prints only warnings about charges that differ from the bill.
//!
//! A coding agent also gets Haltgate's hooks for the run. Hooks and MCP proxies find the run
//! through its record, and use its session.

mod child;
mod error;
mod hooks;
mod launch_plan;
mod single_evaluation;
mod summary;

use std::ffi::OsString;
use std::fmt;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use haltgate_client::remote::{
    APPROVER_CERT_VARIABLE, APPROVER_KEY_VARIABLE, PROXY_CERT_VARIABLE, PROXY_KEY_VARIABLE,
};
use haltgate_client::{Client, Credentials, attempt_token};
use haltgate_local_node::agent_connection::{AgentConnection, EnclosingRun, RunRecord, is_agent, variable};
use haltgate_proxy::{Proxy, SingleRun};
use haltgate_terminal::output;
use haltgate_wire::proto::shackle::v1 as sp;
use tokio::process::Command;
use tokio::sync::oneshot;
use tonic::{Code, Status};

use self::child::Signals;
pub use self::error::RunError;
use self::launch_plan::LaunchPlan;
use crate::agents;
use crate::base_urls::{self, Upstreams};

/// How long requests may continue after the command has exited. Only processes that it left behind
/// can still be waiting for them.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that the last usage reports have after a signal. Users often press Ctrl+C repeatedly.
const REPORT_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The length at which the program's name is truncated in the session's metadata.
const PROGRAM_CHARS_MAX: usize = 64;

/// The options of [`run`].
pub struct Options {
    /// The budget and the rules of the run.
    pub limits: sp::GuardConfig,
    /// The name of the run. The default is a random name.
    pub name: Option<String>,
    /// Whether to only meter model calls, without adding hooks or checking tool calls.
    pub no_tool_checks: bool,
    /// The output limit that is added to a request that has none.
    pub default_max_output_tokens: u64,
    /// The command and its arguments.
    pub command: Vec<OsString>,
}

// The command is left out, because it can contain a prompt or a key.
impl fmt::Debug for Options {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Options")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Runs the command. Returns only if it could not be started, and otherwise exits as it did.
pub async fn run(options: Options) -> Result<(), RunError> {
    let limits = options.limits;
    let budget = limits
        .budget_usd
        .map(|usd| haltgate_wire::money::dollars("budget_usd", usd));
    let budget = budget.transpose().map_err(RunError::Budget)?;
    let mut connection = AgentConnection::open_for_run().await?;
    let (client, is_local) = (connection.client.clone(), connection.is_local());
    let registration = sp::RegisterRequest {
        session_key: options
            .name
            .clone()
            .unwrap_or_else(|| format!("run-{}", attempt_token())),
        framework: "haltgate-run".to_owned(),
        // The arguments are not recorded, because they can contain a prompt or a key.
        metadata: [("program".to_owned(), program_name(&options.command))].into(),
        limits: Some(limits),
        ..sp::RegisterRequest::default()
    };

    let mut upstreams = Upstreams::default();
    let mut redirects = base_urls::redirects(&mut upstreams, &variable);
    redirects.extend(agents::all().filter_map(|agent| agent.base_url_variable(&mut upstreams)));
    let dir = std::env::current_dir().unwrap_or_default();
    let LaunchPlan { mut agent, others } = LaunchPlan::prepare(&options.command, &mut upstreams)?;
    // A run on a cluster also works without a writable home directory. It then has no record, and
    // hooks cannot find it.
    let record = connection.record_run(&registration.session_key).ok();
    if let Some(agent) = agent.as_mut().filter(|_| !options.no_tool_checks) {
        connection.ensure_guard().await?;
        match record {
            Some(_) => agent.add_hooks(&options.command, &dir)?,
            None => output::note(
                "hooks need a writable state directory, so the model proxy checks the tool calls",
            ),
        }
    }
    let config = haltgate_proxy::Config {
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        upstreams: upstreams.into_list(),
        check_tool_calls: !options.no_tool_checks,
        default_max_output_tokens: options.default_max_output_tokens,
        shutdown_timeout: SHUTDOWN_TIMEOUT,
        ..haltgate_proxy::Config::default()
    };
    let path_secret = attempt_token().replace('-', "");
    let single_run = SingleRun {
        path_secret: path_secret.clone(),
        registration: registration.clone(),
        project_dir: dir.to_str().unwrap_or_default().to_owned(),
        delegation: record
            .as_ref()
            .map(|record| single_evaluation::delegation(record, dir)),
    };
    let proxy = Proxy::bind(config, client.clone(), Some(single_run)).await;
    let proxy = proxy.map_err(RunError::Proxy)?;

    let mut words = options.command;
    let mut variables = Vec::from_iter(redirects.iter().map(|redirect| redirect.resolve(&proxy)));
    variables.extend(base_urls::no_proxy(&variable));
    variables.push(("HALTGATE_PROXY_URL", format!("{}/{path_secret}", proxy.origin())));
    variables.extend(record.as_ref().map(RunRecord::variable));
    let settings_dir = agent.map(|agent| agent.configure(&proxy, &mut words, &mut variables));
    let settings_dir = settings_dir.transpose()?;
    variables.extend(others.into_iter().map(|resolve| resolve(&proxy)));
    let mut command = command(&words, variables);

    // Register now, so that the command does not start if its limits cannot be enforced.
    let session = client.register_request(registration.clone()).await;
    let session = session.map_err(|status| registration_error(status, is_local))?;
    connection.keep_node_running();
    let (totals, (stop, stopped)) = (proxy.totals(), oneshot::channel::<()>());
    let serving = tokio::spawn(proxy.serve(async { drop(stopped.await) }));
    let mut signals = Signals::listen().map_err(RunError::Signals)?;
    let result = tokio::select! {
        result = child::run(&mut command, &mut signals) => result,
        never = summary::warn_about_wrong_charges(&totals, is_local) => match never {},
    };
    let announcements = record
        .as_ref()
        .and_then(|record| EnclosingRun::read(record.path()));
    drop((stop, settings_dir, record));
    let finish = async {
        let _ = serving.await;
        end_session(&client, registration).await;
    };
    let interrupted = async {
        signals.next().await;
        tokio::time::sleep(REPORT_GRACE_PERIOD).await;
    };
    tokio::select! {
        () = finish => {}
        () = interrupted => {}
    }
    match result {
        Ok(status) => {
            let mut totals = totals.get();
            summary::add_hook_denials(&mut totals, announcements);
            summary::print(&totals, budget, &session.session_id, is_local);
            child::exit_like(status)
        }
        Err(error) => {
            let (program, kind) = (command.as_std().get_program(), error.kind());
            output::error(&RunError::NotStarted(program.into(), error));
            child::exit_not_started(kind)
        }
    }
}

fn registration_error(status: Status, is_local: bool) -> RunError {
    let code = status.code();
    let field = haltgate_client::error_detail(&status).unwrap_or_default().field;
    let is_price =
        ["limits.model_prices", "limits.other_models", "limits.tool_prices"].contains(&field.as_str());
    match code {
        Code::InvalidArgument if is_local && is_price => RunError::PricesInLimits(status.into()),
        Code::InvalidArgument | Code::FailedPrecondition | Code::ResourceExhausted => {
            RunError::Rejected(status.into())
        }
        _ => RunError::Registration(status.into()),
    }
}

/// Builds the command. It inherits the environment, except for a certificate that is not an agent's.
fn command(words: &[OsString], variables: Vec<(&str, String)>) -> Command {
    let mut words = words.iter();
    let mut command = Command::new(words.next().cloned().unwrap_or_default());
    command.args(words).envs(variables);
    command
        .env_remove(APPROVER_CERT_VARIABLE)
        .env_remove(APPROVER_KEY_VARIABLE)
        .env_remove(PROXY_CERT_VARIABLE)
        .env_remove(PROXY_KEY_VARIABLE);
    let certificate = Credentials {
        ca: PathBuf::new(),
        cert: variable("HALTGATE_CERT").unwrap_or_default().into(),
        key: PathBuf::new(),
    };
    if !is_agent(&certificate) {
        for name in ["HALTGATE_CERT", "HALTGATE_KEY", "HALTGATE_ENDPOINTS"] {
            command.env_remove(name);
        }
    }
    command
}

fn program_name(words: &[OsString]) -> String {
    let name = words.first().and_then(|program| Path::new(program).file_name());
    let name = name.unwrap_or_default().to_string_lossy();
    name.chars()
        .filter(char::is_ascii_graphic)
        .take(PROGRAM_CHARS_MAX)
        .collect()
}

/// Ends the run's latest session. If that fails, the session expires later.
async fn end_session(client: &Client, registration: sp::RegisterRequest) {
    let lookup = sp::RegisterRequest {
        session_key: registration.session_key,
        lookup_only: true,
        ..sp::RegisterRequest::default()
    };
    if let Ok(session) = client.register_request(lookup).await {
        let _ = client.end_session(&session.session_id).await;
    }
}
