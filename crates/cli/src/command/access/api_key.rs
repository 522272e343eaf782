//! `haltgate access api-key`: manages the API keys of agents, users and services.

use haltgate_client::remote::Remote;
use haltgate_client::request_id;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_terminal::{CliError, output};
use serde_json::{Value, json};

use crate::args::{ApiKey, IssueApiKey, Output};

pub async fn run(command: ApiKey, output: Output) -> Result<(), CliError> {
    match command {
        ApiKey::Issue(args) => issue(args, output).await?,
        ApiKey::Revoke { remote, id, reason } => {
            let request = admin::CredentialsRevokeRequest {
                request_id: request_id(),
                key_id: id.clone(),
                reason: reason.unwrap_or_default(),
            };
            let remote = remote.connect()?;
            let value =
                json!({ "id": id, "revoked": true, "log_index": remote.call(request).await?.log_index });
            output.summary(value, format!("API key {id} revoked"));
            warn_of_issued_keys(&remote, &format!("key/{id}")).await;
        }
        ApiKey::List(remote) => {
            let columns = match remote.is_only_member() {
                true => "id label issued_at last_used_at expires_at",
                false => "id label identity owner scope team tags issued_by last_used_at expires_at",
            };
            let keys = remote
                .connect()?
                .list(admin::CredentialsListRequest::default())
                .await?;
            output.list(&Vec::from_iter(keys.iter().map(row)), columns);
        }
    }
    Ok(())
}

async fn issue(args: IssueApiKey, output: Output) -> Result<(), CliError> {
    let login = args.remote.login.as_ref().filter(|_| args.identity.is_none());
    let request = admin::CredentialsIssueRequest {
        request_id: request_id(),
        identity: args.identity.unwrap_or_default(),
        agents: args.agents,
        team: args.team.unwrap_or_default(),
        user: args.user.unwrap_or_default(),
        tags: args.tag.into_iter().collect(),
        label: args.label.unwrap_or_default(),
        ttl_seconds: u32::try_from(args.ttl.as_secs()).unwrap_or(u32::MAX),
        shared_sessions: args.shared_sessions,
        halts_only: args.halts_only,
    };
    let issued = args.remote.connect()?.call(request).await?;
    let (id, key, expires_at) = (issued.key_id, issued.key, output::utc(issued.expires_at_ns));
    output.summary(json!({ "id": id, "key": key, "expires_at": expires_at }), &key);
    if output == Output::Table {
        output::note(&format!(
            "the API key with the ID {id} expires at {expires_at}; store the key now, because it cannot be shown again"
        ));
        if let Some(url) = login.and_then(|login| login.profile.proxy_url.as_deref()) {
            let url = url.trim_end_matches('/');
            output::hint(&format!(
                "use it as the provider's key, with OPENAI_BASE_URL={url}/openai/v1 or ANTHROPIC_BASE_URL={url}/anthropic"
            ));
        }
    }
    Ok(())
}

/// Lists the keys that still work after their creator has been revoked.
pub(super) async fn warn_of_issued_keys(remote: &Remote, issuer: &str) {
    let request = admin::CredentialsListRequest {
        issued_by: issuer.to_owned(),
        ..Default::default()
    };
    match remote.list(request).await {
        Ok(keys) if keys.is_empty() => {}
        Ok(keys) => {
            for key in keys {
                output::warning(&format!(
                    "revoking {issuer} does not stop the key {} of {}",
                    key.key_id, key.identity
                ));
            }
            output::hint(
                "replace the keys that may have been copied, and revoke them with `haltgate access api-key revoke`",
            );
        }
        Err(error) => output::warning(&format!("cannot list the keys that {issuer} issued: {error}")),
    }
}

fn row(key: &admin::Credential) -> Value {
    let mut tags = Vec::from_iter(key.tags.iter().map(|(name, value)| format!("{name}={value}")));
    tags.sort();
    let flags = [
        ("shared_sessions", key.shared_sessions),
        ("halts_only", key.halts_only),
    ];
    let flags = flags
        .into_iter()
        .filter(|(_, is_set)| *is_set)
        .map(|(name, _)| name);
    json!({
        "owner": key.owner, "halts_only": key.halts_only,
        "scope": Vec::from_iter(key.agents.iter().map(String::as_str).chain(flags)),
        "id": key.key_id, "identity": key.identity, "agents": key.agents, "issued_at_ns": key.issued_at_ns,
        "issued_by": key.issued_by, "expires_at_ns": key.expires_at_ns, "shared_sessions": key.shared_sessions,
        "label": key.label, "team": key.team, "user": key.user, "tags": tags,
        "last_used_at_ns": (key.last_used_at_ns > 0).then_some(key.last_used_at_ns),
    })
}
