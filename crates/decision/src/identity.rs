//! The parts of a caller's identity, such as `org/acme/approver/ada` or `cluster/admin/root`.

mod spiffe;

pub use self::spiffe::{
    AgentPattern, Identity, IdentityError, Name, PROBE_ORGANIZATION, Role, SIDECAR_AGENTS_MAX,
    organization_id, parse_uri, parse_user_name,
};
use crate::{AttributeValue, OrganizationId};

/// Parses a user's identity into its organization and role. The organization is `None` for a
/// cluster-wide role. Returns `None` for agents, nodes and malformed names.
pub fn parse_user(name: &str) -> Option<(Option<&str>, &str)> {
    let (organization, role) = match *name.split('/').collect::<Vec<_>>() {
        ["org", organization, role, _] => (Some(organization), role),
        ["cluster", role, _] => (None, role),
        _ => return None,
    };
    matches!(
        role,
        "approver" | "operator" | "auditor" | "admin" | "detector" | "member"
    )
    .then_some((organization, role))
}

/// Separates the creator's user name from the service's name in the identity of a service key, such
/// as `cluster/operator/ada:billing`. No user name can contain this character.
pub const SERVICE_SEPARATOR: char = ':';

/// Returns whether an identity belongs to a service key.
pub fn is_service_key(identity: &str) -> bool {
    identity.contains(SERVICE_SEPARATOR)
}

/// Returns the user name in an identity, without the role. For a service key, this is the user name
/// of its creator.
pub fn user_name(identity: &str) -> &str {
    let name = identity.rsplit('/').next().unwrap_or(identity);
    name.split_once(SERVICE_SEPARATOR).map_or(name, |(user, _)| user)
}

/// Returns the *member identity*, which stands for a user regardless of the user's roles.
pub fn member_identity(organization: &OrganizationId, name: &AttributeValue) -> String {
    role_identity(organization, "member", name)
}

/// Returns a user's identity for a role of an issuer, such as `operator` or `cluster/admin`.
pub fn role_identity(organization: &OrganizationId, role: &str, name: &AttributeValue) -> String {
    match role.starts_with("cluster/") {
        true => format!("{role}/{name}"),
        false => format!("org/{organization}/{role}/{name}"),
    }
}
