//! `haltgate access api-key`: manages the API keys of agents that have no client certificate.

use haltgate_client::request_id;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_terminal::{CliError, output};
use serde_json::{Value, json};
use tonic::Code;

use crate::args::{ApiKey, IssueApiKey, Output, RemoteArgs};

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
            let login = remote.login.as_ref().filter(|_| identity.is_none());
            let proxy_url = login.and_then(|login| login.proxy_url.clone());
            let (remote, label) = (remote.connect()?, label.unwrap_or_default());
            let ttl_seconds = u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX);
            let (id, key, expires_at) = if let Some(identity) = identity {
                let request = admin::CredentialsIssueRequest {
                    request_id: request_id(),
                    identity,
                    agents,
                    team: team.unwrap_or_default(),
                    user: user.unwrap_or_default(),
                    tags: tag.into_iter().collect(),
                    label,
                    ttl_seconds,
                    shared_sessions,
                };
                let issued = remote.call(request).await?;
                (issued.key_id, issued.key, output::utc(issued.expires_at_ns))
            } else {
                let request = admin::AccountIssueKeyRequest {
                    request_id: request_id(),
                    label,
                    ttl_seconds,
                };
                let issued = remote.call(request).await?;
                (issued.key_id, issued.key, output::utc(issued.expires_at_ns))
            };
            output.summary(json!({ "id": id, "key": key, "expires_at": expires_at }), &key);
            if output == Output::Table {
                output::note(&format!(
                    "the API key with the ID {id} expires at {expires_at}; store the key now, because it cannot be shown again"
                ));
                if let Some(url) = proxy_url.as_deref().map(|url| url.trim_end_matches('/')) {
                    output::hint(&format!(
                        "use it as the provider's key, with OPENAI_BASE_URL={url}/openai/v1 or ANTHROPIC_BASE_URL={url}/anthropic"
                    ));
                }
            }
        }
        ApiKey::Revoke { remote, id, reason } => {
            let log_index = revoke(&remote, id.clone(), reason).await?;
            let value = json!({ "id": id, "revoked": true, "log_index": log_index });
            output.summary(value, format!("API key {id} revoked"));
        }
        ApiKey::List(remote) if remote.is_only_member() => {
            let account = remote
                .connect()?
                .call(admin::AccountGetRequest { omit_activity: true })
                .await?;
            output.list(
                &Vec::from_iter(account.keys.iter().map(row)),
                "id label issued_at last_used_at expires_at",
            );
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

/// Revokes a key, and returns the log index. An operator's request comes first, because only that
/// request records the reason.
async fn revoke(args: &RemoteArgs, key_id: String, reason: Option<String>) -> Result<u64, CliError> {
    let remote = args.connect()?;
    if let Some(reason) = reason {
        let request = admin::CredentialsRevokeRequest {
            request_id: request_id(),
            key_id: key_id.clone(),
            reason,
        };
        match remote.pool.call(&request, remote.timeout).await {
            Err(status) if status.code() == Code::PermissionDenied && args.login.is_some() => {}
            result => return Ok(result?.log_index),
        }
    }
    let request = admin::AccountRevokeKeyRequest {
        request_id: request_id(),
        key_id,
    };
    match remote.pool.call(&request, remote.timeout).await {
        Err(status) if status.code() == Code::NotFound => Err(CliError::from(status)
            .with_hint("to revoke a key that is not your own, you need the operator role and --reason")),
        result => Ok(result?.log_index),
    }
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
