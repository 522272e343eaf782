//! `haltgate setup --managed`: the files that set up a coding agent for all users of a machine.
//!
//! They name only the cluster and its proxy. Each user's own login provides the credential.

use haltgate_connection::agent_connection::Cluster;
use haltgate_http_client::roots_at;
use haltgate_terminal::output;

use super::error::SetupError;
use super::model_routing::{central_proxy, run_instruction};
use crate::agent::{ApprovalPrompt, HookCommand, ManagedFile, ModelSettings};
use crate::agents::SupportedAgent;
use crate::settings::Level;

/// The path of a private CA. It is outside `/etc/haltgate`, which belongs to a node.
const CA_FILE: &str = "/etc/haltgate-ca.pem";

/// Returns the files for the login at `url`, or else for the most recent one. It prints notes about
/// what else each machine needs.
pub fn managed_files(agent: SupportedAgent, url: Option<String>) -> Result<Vec<ManagedFile>, SetupError> {
    let cluster = match url {
        Some(url) => Some(Cluster::Login { url }),
        None => Cluster::of_most_recent_login()?,
    };
    let login = cluster.as_ref().map_or(Ok(None), Cluster::login)?;
    let login = login.ok_or(SetupError::ManagedNeedsLogin)?;
    let mut hook = HookCommand::new(agent.0, ApprovalPrompt::Client)?;
    hook.options.extend(["--login".to_owned(), login.url.clone()]);
    let models = central_proxy(&login, &hook, CA_FILE)
        .and_then(|proxy| agent.0.model_settings(&proxy, Level::Managed));
    match models.as_ref().map(|models| &models.warning) {
        None => output::note(&format!("model calls are {}", run_instruction(agent.0))),
        Some(Some(warning)) => output::warning(warning),
        Some(None) => {}
    }
    let mut files = agent
        .0
        .managed_files(&hook, models.map(ModelSettings::into_object))?;
    files.extend(login.ca.iter().map(|ca| ManagedFile::new(CA_FILE, roots_at(ca))));
    let ca_option = login.ca.as_ref().map(|_| format!(" --ca {CA_FILE}"));
    output::note(&format!(
        "each machine needs {}, and each user runs `haltgate login {}{}`",
        hook.program,
        login.url,
        ca_option.unwrap_or_default()
    ));
    Ok(files)
}
