//! `haltgate access token`: manages the service tokens with which other systems call the admin API.

use haltgate_client::request_id;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_terminal::{CliError, output};
use serde_json::{Value, json};

use crate::args::{IssueToken, Output, Token};

const COLUMNS: &str = "id identity issued_by expires_at halts_only allow_api_keys";

pub async fn run(command: Token, output: Output) -> Result<(), CliError> {
    match command {
        Token::Issue(args) => issue(args, output).await?,
        Token::Revoke { remote, id, reason } => {
            let request = admin::TokensRevokeRequest {
                request_id: request_id(),
                token_id: id.clone(),
                reason,
            };
            let revoked = remote.connect()?.call(request).await?;
            let value = json!({ "id": id, "revoked": true, "log_index": revoked.log_index });
            output.summary(value, format!("service token {id} revoked"));
        }
        Token::List(remote) => {
            let tokens = remote
                .connect()?
                .list(admin::TokensListRequest::default())
                .await?;
            let rows: Vec<Value> = tokens.iter().map(row).collect();
            output.list(&rows, COLUMNS);
        }
    }
    Ok(())
}

async fn issue(args: IssueToken, output: Output) -> Result<(), CliError> {
    let request = admin::TokensIssueRequest {
        request_id: request_id(),
        name: args.name,
        role: args.role,
        organization_id: args.org.unwrap_or_default(),
        ttl_seconds: u32::try_from(args.ttl.as_secs()).unwrap_or(u32::MAX),
        halts_only: args.halts_only,
        allow_api_keys: args.allow_api_keys,
    };
    let issued = args.remote.connect()?.call(request).await?;
    let (id, identity, expires_at) = (
        issued.token_id,
        issued.identity,
        output::utc(issued.expires_at_ns),
    );
    let value = json!({ "id": id, "token": issued.token, "identity": identity, "expires_at": expires_at });
    output.summary(value, &issued.token);
    if output == Output::Table {
        output::note(&format!(
            "the service token with the ID {id} acts as {identity} until {expires_at}; store the token now, because it cannot be shown again"
        ));
    }
    Ok(())
}

fn row(token: &admin::ServiceToken) -> Value {
    json!({
        "id": token.token_id, "identity": token.identity, "issued_by": token.issued_by,
        "issued_at_ns": token.issued_at_ns, "expires_at_ns": token.expires_at_ns,
        "halts_only": token.halts_only, "allow_api_keys": token.allow_api_keys,
    })
}
