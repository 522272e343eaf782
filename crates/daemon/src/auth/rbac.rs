//! Role-based access control (RBAC).
//!
//! The RPC table in `wire::rpc` assigns one of the role sets in this module to each RPC. Access is
//! denied by default: a role that is not in the set cannot call the RPC. Identities that belong to
//! an organization can additionally access only that organization's resources (tenant isolation).

use cluster::Priority;
use decision::OrganizationId;
use machine::command::Principal;
use machine::{AccountId, GuardScope, Scope};
use wire::rpc::Rpc;

use crate::identity::{Identity, Role};

/// The resource that a request acts on, as far as the message reveals it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target<'a> {
    /// The whole cluster, such as a global halt, the default guard or the membership.
    Cluster,
    /// A resource of one organization.
    Organization(&'a OrganizationId),
    /// A resource whose organization is known only from the replicated state. The state machine or
    /// the handler checks the organization later.
    CheckedLater,
}

/// Returns whether `identity` may call `rpc` on `target` (docs/internals/specification.md, section
/// 3).
pub fn permits(identity: &Identity, rpc: Rpc, target: Target<'_>) -> bool {
    let AllowedRoles {
        agents,
        organization,
        cluster,
        nodes,
    } = allowed_roles(rpc);
    let is_in_organization = |caller_organization: &OrganizationId| match target {
        Target::Cluster => false,
        Target::Organization(target) => target == caller_organization,
        Target::CheckedLater => true,
    };
    match identity {
        Identity::Agent(caller_organization, _)
        | Identity::Sidecar {
            organization: caller_organization,
            ..
        } => agents && is_in_organization(caller_organization),
        Identity::User {
            organization: Some(caller_organization),
            role,
            ..
        } => organization.contains(role) && is_in_organization(caller_organization),
        Identity::User {
            organization: None,
            role,
            ..
        } => cluster.contains(role),
        Identity::Node(_) => nodes,
    }
}

/// Describes the roles that may call `rpc`, for use in error messages.
pub fn describe_allowed(rpc: Rpc) -> String {
    let row = allowed_roles(rpc);
    let roles = |roles: &[Role]| {
        roles
            .iter()
            .map(|role| role.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    };
    let mut allowed = Vec::new();
    if row.agents {
        allowed.push("an agent or sidecar (own sessions only)".to_owned());
    }
    if !row.organization.is_empty() {
        allowed.push(format!("an organization role ({})", roles(row.organization)));
    }
    if !row.cluster.is_empty() {
        allowed.push(format!("a cluster-wide role ({})", roles(row.cluster)));
    }
    format!("this operation requires {}", allowed.join(" or "))
}

/// The callers that may use an RPC. Agents and sidecars are limited to their own sessions.
struct AllowedRoles {
    agents: bool,
    organization: &'static [Role],
    cluster: &'static [Role],
    nodes: bool,
}

use Role::{Admin, Approver, Auditor, Operator};

const DENY_ALL: AllowedRoles = AllowedRoles {
    agents: false,
    organization: &[],
    cluster: &[],
    nodes: false,
};
/// Agent RPCs. Users cannot call them on an agent's behalf.
const AGENTS: AllowedRoles = AllowedRoles {
    agents: true,
    ..DENY_ALL
};
/// Routine operations, such as engaging a halt (the kill switch).
const OPERATE: AllowedRoles = AllowedRoles {
    organization: &[Operator, Admin],
    cluster: &[Operator, Admin],
    ..DENY_ALL
};
/// Releasing a halt and revoking trust require more privilege than engaging a halt.
const RELEASE: AllowedRoles = AllowedRoles {
    organization: &[Admin],
    cluster: &[Admin],
    ..DENY_ALL
};
/// Only approvers may decide approval requests. Admins are excluded for separation of duties.
const APPROVE: AllowedRoles = AllowedRoles {
    organization: &[Approver],
    cluster: &[Approver],
    ..DENY_ALL
};
const READ: AllowedRoles = AllowedRoles {
    organization: &[Operator, Approver, Auditor, Admin],
    cluster: &[Operator, Approver, Auditor, Admin],
    ..DENY_ALL
};
const AUDIT: AllowedRoles = AllowedRoles {
    organization: &[Auditor],
    cluster: &[Auditor, Admin],
    ..DENY_ALL
};
/// Reading the data of all organizations.
const CLUSTER_AUDIT: AllowedRoles = AllowedRoles {
    cluster: &[Auditor, Admin],
    ..DENY_ALL
};
const CLUSTER_READ: AllowedRoles = AllowedRoles {
    cluster: &[Operator, Auditor, Admin],
    ..DENY_ALL
};
const CLUSTER_OPERATE: AllowedRoles = AllowedRoles {
    cluster: &[Operator, Admin],
    ..DENY_ALL
};
/// Operations that could weaken the audit log or change which credentials are trusted.
const CLUSTER_ADMIN: AllowedRoles = AllowedRoles {
    cluster: &[Admin],
    ..DENY_ALL
};
/// Creating a cluster. A node certificate is also accepted, but the handler allows it only on the
/// node to which the certificate belongs.
const CLUSTER_INIT: AllowedRoles = AllowedRoles {
    cluster: &[Admin],
    nodes: true,
    ..DENY_ALL
};

macro_rules! role_table {
    ($($path:literal = $package:ident::$module:ident::{$service:ident, $server:ident}, $file:ident, $priority:ident {
        $($rpc:ident $name:ident $function:ident($request:ident) $reply:ident $roles:ident $kind:ident $(($stream:ident))?)*
    })*) => {
        const fn allowed_roles(rpc: Rpc) -> AllowedRoles {
            match rpc { $($(Rpc::$rpc => $roles,)*)* }
        }

        /// Returns the priority with which the commands of an RPC are proposed.
        pub const fn priority(rpc: Rpc) -> Priority {
            match rpc { $($(Rpc::$rpc => Priority::$priority,)*)* }
        }
    };
}

wire::rpcs!(role_table);

/// Returns the target of a request about a halt scope.
pub fn scope_target(scope: &Scope) -> Target<'_> {
    match scope {
        Scope::Global => Target::Cluster,
        scope => organization_target(scope.organization()),
    }
}

/// Returns the target of a request about a budget account.
pub fn account_target(account: &AccountId) -> Target<'_> {
    organization_target(account.organization())
}

/// Returns the target of a request that issues an API key to `holder`.
pub fn holder_target(holder: &Principal) -> Target<'_> {
    holder
        .organization
        .as_ref()
        .map_or(Target::Cluster, Target::Organization)
}

/// Returns the target of a request that changes a guard. Only cluster-wide roles may change guards
/// that belong to no organization.
pub fn guard_write_target(scope: &GuardScope) -> Target<'_> {
    scope.organization().map_or(Target::Cluster, Target::Organization)
}

/// Returns the target of a request that reads a guard. Every organization may read the default
/// guard, because it applies to all of them.
pub fn guard_read_target(scope: &GuardScope) -> Target<'_> {
    organization_target(scope.organization())
}

fn organization_target(organization: Option<&OrganizationId>) -> Target<'_> {
    organization.map_or(Target::CheckedLater, Target::Organization)
}

#[cfg(test)]
mod tests {
    use super::{Target, permits};
    use crate::identity::{Identity, Role};
    use audit::signed_command::CommandKind;
    use decision::OrganizationId;
    use wire::rpc::Rpc;

    const CALLERS: [&str; 11] = [
        "org/acme/agent/bot-1",
        "org/acme/sidecar/s",
        "org/acme/approver/p",
        "org/acme/operator/p",
        "org/acme/auditor/p",
        "org/acme/admin/p",
        "cluster/approver/p",
        "cluster/operator/p",
        "cluster/auditor/p",
        "cluster/admin/p",
        "node/1",
    ];

    /// Returns the rows of the role table in section 3 of the specification: the RPCs, the
    /// organization roles and the cluster-wide roles.
    fn specified() -> Vec<[String; 3]> {
        let spec = std::fs::read_to_string(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../docs/internals/specification.md"
        ))
        .unwrap();
        let rows = spec
            .lines()
            .skip_while(|line| !line.starts_with("| RPC |"))
            .skip(2);
        rows.take_while(|line| line.starts_with('|'))
            .map(|line| {
                let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
                let same = if cells[2] == "the same" {
                    cells[1]
                } else {
                    cells[2]
                };
                [cells[0], cells[1], same].map(str::to_owned)
            })
            .collect()
    }

    /// Returns whether a table cell names an RPC, in the form `Halts.Engage`,
    /// `Halts.Engage/Release` or, for agent RPCs, `Redeem`.
    fn names(cell: &str, service: &str, method: &str) -> bool {
        cell.split('`').any(|named| match named.split_once('.') {
            Some((of, methods)) => of == service && methods.split('/').any(|one| one == method),
            None => named == method && service == "ShackleDaemon",
        })
    }

    /// Returns whether a table cell names a role. Remarks after a colon or semicolon are ignored.
    fn has(cell: &str, role: &str) -> bool {
        let roles = cell.split([':', ';']).next().unwrap_or_default();
        roles.split(|c: char| !c.is_alphabetic()).any(|word| word == role)
    }

    #[test]
    fn role_table_matches_specification() {
        let (own, other) = (
            OrganizationId::parse("acme").unwrap(),
            OrganizationId::parse("globex").unwrap(),
        );
        let rows = specified();
        for rpc in Rpc::ALL {
            let (service, method) = rpc.path().rsplit_once('/').unwrap();
            let service = service.rsplit('.').next().unwrap();
            let row = rows
                .iter()
                .find(|row| names(&row[0], service, method))
                .or_else(|| {
                    rows.iter()
                        .find(|row| row[0].split('`').any(|named| named == service))
                });
            let [_, inside, everywhere] =
                row.unwrap_or_else(|| panic!("section 3 of the specification does not list {rpc:?}"));
            for caller in CALLERS {
                let identity =
                    Identity::from_uris("haltgate", [&*format!("spiffe://haltgate/{caller}")].into_iter());
                let (reach, role) = caller.split_once('/').unwrap();
                let role = role.split('/').nth_back(1).unwrap_or("node");
                let may = match reach {
                    "org" => [has(inside, role), false],
                    "cluster" => [has(everywhere, role); 2],
                    _ => [everywhere.contains("the node itself"); 2],
                };
                let identity = identity.unwrap();
                let permitted = |target| permits(&identity, *rpc, target);
                let answers = [
                    permitted(Target::Organization(&own)),
                    permitted(Target::CheckedLater),
                    permitted(Target::Organization(&other)),
                    permitted(Target::Cluster),
                ];
                assert_eq!(answers, [may[0], may[0], may[1], may[1]], "{caller} {rpc:?}");
            }
        }
    }

    /// The state machine does not trust the proposing node and checks the role again, so the two
    /// tables must agree.
    #[test]
    fn signing_roles_match_rpc_roles() {
        for kind in CommandKind::ALL {
            let rpc = match kind {
                CommandKind::Release => Rpc::HaltsRelease,
                CommandKind::SetBudget | CommandKind::SetMeter | CommandKind::RemoveMeter => Rpc::BudgetsSet,
                CommandKind::Grant => Rpc::BudgetsGrant,
                CommandKind::Adjust => Rpc::BudgetsAdjust,
                CommandKind::Allocate => Rpc::BudgetsAllocate,
                CommandKind::Return => Rpc::BudgetsReturn,
                CommandKind::PutGuards => Rpc::GuardsPut,
                CommandKind::Decide => Rpc::ApprovalsDecide,
                CommandKind::ResetCircuit | CommandKind::ResetLatch => Rpc::SessionsResetCircuit,
                CommandKind::Resume => Rpc::SessionsResume,
                CommandKind::ClearLabels => Rpc::SessionsClearLabels,
                CommandKind::IssueKey => Rpc::CredentialsIssue,
                CommandKind::ReinstateIdentity => Rpc::IdentitiesReinstate,
                CommandKind::RetireKey => Rpc::ClusterRetireKey,
                CommandKind::ActivateVersion => Rpc::ClusterActivateVersion,
                CommandKind::ChangeMembers => Rpc::ClusterRemove,
                CommandKind::SetAuthorities => Rpc::IdentitiesSetAuthorities,
                CommandKind::OpenConsole => Rpc::CredentialsOpenConsole,
            };
            for caller in CALLERS {
                let identity =
                    Identity::from_uris("x", [&*format!("spiffe://x/{caller}")].into_iter()).unwrap();
                assert_eq!(
                    kind.is_permitted_for(caller),
                    permits(&identity, rpc, Target::CheckedLater),
                    "{caller} {kind}"
                );
            }
        }
    }

    #[test]
    fn test_callers_cover_every_role() {
        for role in Role::ALL {
            assert!(
                CALLERS.iter().any(|caller| caller.contains(role.as_str())),
                "{role:?}"
            );
        }
    }
}
