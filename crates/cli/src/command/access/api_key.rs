//! `haltgate access api-key`: manages the API keys of agents that have no client certificate.

use haltgate_client::request_id;
use haltgate_terminal::output;
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use serde_json::{Value, json};

use crate::args::{ApiKey, IssueApiKey, Output};
use crate::error::CliError;

const COLUMNS: &str =
    "id label identity agents team user tags issued_by last_used_at expires_at shared_sessions";

pub async fn run(command: ApiKey, output: Output) -> Result<(), CliError> {
    match command {
        ApiKey::Issue(args) => {
            let IssueApiKey {
                remote,
                identity,
                agents,
                team,
                user,
                tag,
                label,
                ttl,
                shared_sessions,
            } = args;
            let request = admin::CredentialsIssueRequest {
                request_id: request_id(),
                identity,
                agents,
                team: team.unwrap_or_default(),
                user: user.unwrap_or_default(),
                tags: tag.into_iter().collect(),
                label: label.unwrap_or_default(),
                ttl_seconds: u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX),
                shared_sessions,
            };
            let issued = remote.connect()?.call(request).await?;
            let (id, expires_at) = (issued.key_id, output::utc(issued.expires_at_ns));
            let value = json!({ "id": id, "key": issued.key, "expires_at": expires_at });
            output.summary(value, &issued.key);
            if output == Output::Table {
                output::note(&format!(
                    "API key {id} expires at {expires_at}; store it now, because it cannot be shown again"
                ));
            }
        }
        ApiKey::Revoke { remote, id, reason } => {
            let request = admin::CredentialsRevokeRequest {
                request_id: request_id(),
                key_id: id.clone(),
                reason,
            };
            let revoked = remote.connect()?.call(request).await?;
            let value = json!({ "id": id, "revoked": true, "log_index": revoked.log_index });
            output.summary(value, format!("API key {id} revoked"));
        }
        ApiKey::List(remote) => {
            let request = admin::CredentialsListRequest::default();
            let keys = remote.connect()?.list(request).await?;
            let rows: Vec<Value> = keys.iter().map(row).collect();
            output.list(&rows, COLUMNS);
        }
    }
    Ok(())
}

fn row(key: &admin::Credential) -> Value {
    let mut tags = Vec::from_iter(key.tags.iter().map(|(name, value)| format!("{name}={value}")));
    tags.sort();
    json!({
        "id": key.key_id, "identity": key.identity, "agents": key.agents, "issued_at_ns": key.issued_at_ns,
        "issued_by": key.issued_by, "expires_at_ns": key.expires_at_ns, "shared_sessions": key.shared_sessions,
        "label": key.label, "team": key.team, "user": key.user, "tags": tags,
        "last_used_at_ns": (key.last_used_at_ns > 0).then_some(key.last_used_at_ns),
    })
}
