//! Conversion of the messages of the `Tokens` service.

use haltgate_decision::{AgentId, CredentialId, Digest, DurationNs, OrganizationId};
use haltgate_protocol::agent::nanoseconds;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::validate::{ValidationError, bounded, id, reject};
use haltgate_state_machine::command::{IssueToken, Principal, RevokeToken};
use haltgate_state_machine::query::TokenCursor;
use haltgate_state_machine::row::{Credential, TokenAccess};

use crate::admin::REASON_BYTES_MAX;
use crate::pagination::{self, Page};
use crate::request_fingerprint::Fingerprint;

/// Parses a request to issue a token. The node generates the token's ID and secret.
pub fn issue(
    message: &proto::TokensIssueRequest,
    caller: Principal,
    (token_id, secret): (CredentialId, Digest),
) -> Result<IssueToken, ValidationError> {
    let name = id("name", AgentId::parse(&message.name))?;
    let access = match (message.halts_only, message.allow_api_keys) {
        (true, true) => return reject("allow_api_keys", "cannot be combined with `halts_only`"),
        (true, false) => TokenAccess::HaltsOnly,
        (false, true) => TokenAccess::WithApiKeys,
        (false, false) => TokenAccess::Standard,
    };
    let role = match message.role.as_str() {
        "approver" | "auditor" | "detector" if access != TokenAccess::Standard => {
            return reject(
                "role",
                "must be operator or admin to engage halts or issue API keys",
            );
        }
        "detector" if message.organization_id.is_empty() => {
            return reject(
                "organization_id",
                "is required for a detector; in the CLI, add `--org`",
            );
        }
        role @ ("operator" | "admin" | "approver" | "auditor" | "detector") => role,
        "" => "operator",
        _ => return reject("role", "must be operator, admin, approver, auditor or detector"),
    };
    let organization = match message.organization_id.as_str() {
        "" => None,
        text => Some(id("organization_id", OrganizationId::parse(text))?),
    };
    let request = Fingerprint::new("issue_token")
        .text(&message.name)
        .text(role)
        .text(&message.organization_id)
        .text(access.as_str())
        .number(u64::from(message.ttl_seconds))
        .finish(&message.request_id)?;
    Ok(IssueToken {
        by: caller,
        id: token_id,
        secret,
        name,
        role: role.to_owned(),
        organization,
        access,
        valid_for: DurationNs::from_secs(u64::from(message.ttl_seconds)),
        request,
    })
}

/// Parses a request to revoke a token.
pub fn revoke(
    message: &proto::TokensRevokeRequest,
    caller: Principal,
) -> Result<RevokeToken, ValidationError> {
    let token_id = id("token_id", CredentialId::parse(&message.token_id))?;
    bounded("reason", &message.reason, 1, REASON_BYTES_MAX)?;
    let request = Fingerprint::new("revoke_token")
        .text(&message.token_id)
        .text(&message.reason)
        .finish(&message.request_id)?;
    Ok(RevokeToken {
        by: caller,
        id: token_id,
        reason: message.reason.clone(),
        request,
    })
}

/// Parses the page of a list request. Its page token has the form `ORGANIZATION/ID`.
pub fn page(message: &proto::TokensListRequest) -> Result<Page<TokenCursor>, ValidationError> {
    pagination::parse(message.page_size, &message.page_token, |text| {
        let (organization, id) = text.split_once('/')?;
        Some((organization.to_owned(), CredentialId::parse(id).ok()?))
    })
}

/// Converts a stored token to its wire form.
pub fn to_proto(id: &CredentialId, token: &Credential) -> proto::ServiceToken {
    proto::ServiceToken {
        token_id: id.as_str().to_owned(),
        identity: token.holder.name.clone(),
        issued_by: token.issued_by.clone(),
        issued_at_ns: nanoseconds(token.issued_at),
        expires_at_ns: nanoseconds(token.expires_at),
        halts_only: token.token_access == Some(TokenAccess::HaltsOnly),
        allow_api_keys: token.token_access == Some(TokenAccess::WithApiKeys),
    }
}
