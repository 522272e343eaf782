//! Role-based access control (RBAC).
//!
//! The RPC table in `haltgate_protocol::rpc` assigns one of the role sets in this module to each
//! RPC. Access is denied by default: a role that is not in the set cannot call the RPC. Identities
//! that belong to an organization can additionally access only that organization's resources
//! (tenant isolation).

use haltgate_cluster::Priority;
use haltgate_decision::OrganizationId;
use haltgate_decision::identity::{Identity, Role};
use haltgate_protocol::rpc::Rpc;
use haltgate_state_machine::row::BudgetTarget;
use haltgate_state_machine::{GuardScope, Scope};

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
    let allowed = allowed_roles(rpc);
    let has_role = match identity {
        Identity::Agent(..) | Identity::Sidecar { .. } => allowed.agents,
        Identity::Proxy { .. } => allowed.proxies,
        Identity::User {
            organization, role, ..
        } => match organization {
            Some(_) => allowed.organization.contains(role),
            None => allowed.cluster.contains(role),
        },
        Identity::Node(_) => allowed.nodes,
    };
    // An identity that belongs to an organization may access only that organization.
    let may_access_target = identity.organization().is_none_or(|organization| match target {
        Target::Cluster => false,
        Target::Organization(target) => target == organization,
        Target::CheckedLater => true,
    });
    has_role && may_access_target
}

/// Returns the identity with which a user who has several `roles` calls `rpc`, or `None` if no role
/// permits it. If several are equally suitable, this is the first one.
pub fn acting_identity(roles: &[Identity], rpc: Rpc) -> Option<&Identity> {
    let may_call = |identity: &Identity, rpc| permits(identity, rpc, Target::CheckedLater);
    let permitted = roles.iter().filter(|identity| may_call(identity, rpc));
    permitted.min_by_key(|identity| {
        // With these RPCs, only an operator may change what others own.
        let needs_ownership = matches!(
            rpc,
            Rpc::GuardsPut | Rpc::CredentialsIssue | Rpc::CredentialsRevoke | Rpc::CredentialsSignOut
        ) && !may_call(identity, Rpc::GuardsPutBundle);
        (needs_ownership, identity.organization().is_some())
    })
}

/// Describes the roles that may call `rpc`, for use in error messages.
pub fn describe_allowed(rpc: Rpc) -> String {
    let row = allowed_roles(rpc);
    if row.organization == MEMBERS.organization {
        return "this operation requires a login; run `haltgate login URL`".to_owned();
    }
    let roles = |roles: &[Role]| Vec::from_iter(roles.iter().map(|role| role.as_str())).join(", ");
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
    proxies: bool,
    organization: &'static [Role],
    cluster: &'static [Role],
    nodes: bool,
}

use Role::{Admin, Approver, Auditor, Detector, Member, Operator};

const DENY_ALL: AllowedRoles = AllowedRoles {
    agents: false,
    proxies: false,
    organization: &[],
    cluster: &[],
    nodes: false,
};

/// Allows users with one of the roles, whether they belong to an organization or are cluster-wide.
const fn all_users(roles: &'static [Role]) -> AllowedRoles {
    AllowedRoles {
        organization: roles,
        ..cluster_users(roles)
    }
}

/// Allows only cluster-wide users with one of the roles.
const fn cluster_users(cluster: &'static [Role]) -> AllowedRoles {
    AllowedRoles { cluster, ..DENY_ALL }
}

/// Agent RPCs. Users cannot call them on an agent's behalf.
const AGENTS: AllowedRoles = AllowedRoles {
    agents: true,
    ..DENY_ALL
};
/// Reporting calls and renewing holds, which an LLM proxy can also do without its caller's key.
const SETTLE: AllowedRoles = AllowedRoles {
    proxies: true,
    ..AGENTS
};
/// Routine operations, such as engaging a halt (the kill switch).
const OPERATE: AllowedRoles = all_users(&[Operator, Admin]);
/// Releasing a halt and revoking trust require more privilege than engaging a halt.
const RELEASE: AllowedRoles = all_users(&[Admin]);
/// Only approvers may decide approval requests. Admins are excluded for separation of duties.
const APPROVE: AllowedRoles = all_users(&[Approver]);
/// Revoking a remembered answer only restricts, so it does not need an approver.
const FORGET_ANSWER: AllowedRoles = all_users(&[Operator, Approver, Admin]);
const READ: AllowedRoles = all_users(&[Operator, Approver, Auditor, Admin]);
/// A user's own account.
const MEMBERS: AllowedRoles = AllowedRoles {
    organization: &[Member],
    ..DENY_ALL
};
/// The state machine limits what each role may do with other users' credentials.
const ALL_USERS: AllowedRoles = AllowedRoles {
    organization: &[Operator, Approver, Auditor, Admin, Member],
    ..READ
};
/// The state machine limits approvers and auditors to the guards that they own.
const PUT_GUARD: AllowedRoles = all_users(&[Operator, Approver, Auditor, Admin]);
/// Recorded arguments can contain customer data, which operators do not need for their work.
const VIEW_ARGUMENTS: AllowedRoles = all_users(&[Approver, Auditor, Admin]);
/// Erasing recorded arguments destroys evidence and cannot be undone.
const ERASE_ARGUMENTS: AllowedRoles = all_users(&[Admin]);
const AUDIT: AllowedRoles = AllowedRoles {
    organization: &[Auditor, Detector],
    ..cluster_users(&[Auditor, Admin])
};
/// Sending a detector's reports and check-ins. Admins can send reports to test their effect.
const DETECT: AllowedRoles = AllowedRoles {
    organization: &[Detector, Admin],
    ..cluster_users(&[Admin])
};
/// The reads that detectors may perform as well as all users.
const MONITOR: AllowedRoles = AllowedRoles {
    organization: &[Operator, Approver, Auditor, Admin, Detector],
    ..READ
};
/// Reading the data of all organizations.
const CLUSTER_AUDIT: AllowedRoles = cluster_users(&[Auditor, Admin]);
const CLUSTER_USERS: AllowedRoles = cluster_users(&[Operator, Approver, Auditor, Admin]);
const CLUSTER_READ: AllowedRoles = cluster_users(&[Operator, Auditor, Admin]);
const CLUSTER_OPERATE: AllowedRoles = cluster_users(&[Operator, Admin]);
/// Operations that could weaken the audit log or change which credentials are trusted.
const CLUSTER_ADMIN: AllowedRoles = cluster_users(&[Admin]);
/// Creating a cluster. A node certificate is also accepted, but the handler allows it only on the
/// node to which the certificate belongs.
const CLUSTER_INIT: AllowedRoles = AllowedRoles {
    nodes: true,
    ..cluster_users(&[Admin])
};

/// Generates `allowed_roles` and `priority` from the RPC table, which `haltgate_protocol::rpcs!`
/// passes to this macro. In each row, `$roles` names one of the constants above. Most other columns
/// are unused here.
macro_rules! role_table {
    ($($path:literal = $package:ident, $file:ident, $priority:ident {
        $($rpc:ident $name:ident $function:ident($request:ident) $reply:ident $roles:ident $kind:ident)*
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

haltgate_protocol::rpcs!(role_table);

/// Returns the target of a request about a halt scope.
pub fn scope_target(scope: &Scope) -> Target<'_> {
    match scope {
        Scope::Global => Target::Cluster,
        scope => organization_target(scope.organization()),
    }
}

/// Returns the target of a request that changes a budget. The state machine checks its owner.
pub fn budget_write_target(target: &BudgetTarget) -> Target<'_> {
    match target {
        BudgetTarget::Budget(id) => id
            .organization
            .as_ref()
            .map_or(Target::Cluster, Target::Organization),
        BudgetTarget::Scope(scope) => organization_target(scope.organization()),
    }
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

/// Returns the target of a request that may name an organization.
pub fn organization_target(organization: Option<&OrganizationId>) -> Target<'_> {
    organization.map_or(Target::CheckedLater, Target::Organization)
}

#[cfg(test)]
mod tests {
    use haltgate_decision::OrganizationId;
    use haltgate_protocol::rpc::Rpc;

    use super::{Target, acting_identity, permits};
    use crate::identity::caller::{Caller, PresentedCredential};
    use haltgate_decision::identity::{Identity, Role};

    const CALLERS: [&str; 15] = [
        "org/acme/proxy/p",
        "cluster/proxy/p",
        "org/acme/agent/bot-1",
        "org/acme/sidecar/s",
        "org/acme/approver/p",
        "org/acme/operator/p",
        "org/acme/auditor/p",
        "org/acme/admin/p",
        "org/acme/detector/p",
        "org/acme/member/p",
        "cluster/approver/p",
        "cluster/operator/p",
        "cluster/auditor/p",
        "cluster/admin/p",
        "node/1",
    ];

    /// Returns the rows of the role table in section 3 of the specification: the RPCs, the
    /// organization roles and the cluster-wide roles.
    fn specified_roles() -> Vec<[String; 3]> {
        let spec = std::fs::read_to_string("../../docs/internals/specification.md").unwrap();
        let rows = spec
            .lines()
            .skip_while(|line| !line.starts_with("| RPC |"))
            .skip(2);
        rows.take_while(|line| line.starts_with('|'))
            .map(|line| {
                let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
                let cluster_roles = if cells[2] == "the same" {
                    cells[1]
                } else {
                    cells[2]
                };
                [cells[0], cells[1], cluster_roles].map(str::to_owned)
            })
            .collect()
    }

    /// Returns whether a table cell names an RPC, in the form `Halts.Engage`,
    /// `Halts.Engage/Release` or, for agent RPCs, `Redeem`.
    fn names_rpc(cell: &str, service: &str, method: &str) -> bool {
        cell.split('`').any(|named| match named.split_once('.') {
            Some((named_service, methods)) => {
                named_service == service && methods.split('/').any(|named_method| named_method == method)
            }
            None => named == method && service == "ShackleDaemon",
        })
    }

    /// Returns whether a table cell names a role. Remarks after a colon or semicolon are ignored.
    fn names_role(cell: &str, role: &str) -> bool {
        let roles = cell.split([':', ';']).next().unwrap_or_default();
        roles.split(|c: char| !c.is_alphabetic()).any(|word| word == role)
    }

    #[test]
    fn role_table_matches_specification() {
        let (own_organization, other_organization) = (
            OrganizationId::parse("acme").unwrap(),
            OrganizationId::parse("globex").unwrap(),
        );
        let rows = specified_roles();
        for rpc in Rpc::ALL {
            let (service, method) = rpc.path().rsplit_once('/').unwrap();
            let service = service.rsplit('.').next().unwrap();
            let row = rows
                .iter()
                .find(|row| names_rpc(&row[0], service, method))
                .or_else(|| {
                    rows.iter()
                        .find(|row| row[0].split('`').any(|named| named == service))
                });
            let [_, organization_roles, cluster_roles] =
                row.unwrap_or_else(|| panic!("section 3 of the specification does not list {rpc:?}"));
            for caller in CALLERS {
                let identity =
                    Identity::from_uris("haltgate", [&*format!("spiffe://haltgate/{caller}")].into_iter());
                let (prefix, role) = caller.split_once('/').unwrap();
                let role = role.split('/').nth_back(1).unwrap_or("node");
                // The two elements say whether the caller may access its own organization, and
                // whether it may access other organizations and the whole cluster.
                let expected = match prefix {
                    "org" => [names_role(organization_roles, role), false],
                    "cluster" => [names_role(cluster_roles, role); 2],
                    _ => [cluster_roles.contains("the node itself"); 2],
                };
                let identity = identity.unwrap();
                let permitted = |target| permits(&identity, *rpc, target);
                let actual = [
                    permitted(Target::Organization(&own_organization)),
                    permitted(Target::CheckedLater),
                    permitted(Target::Organization(&other_organization)),
                    permitted(Target::Cluster),
                ];
                assert_eq!(
                    actual,
                    [expected[0], expected[0], expected[1], expected[1]],
                    "{caller} {rpc:?}"
                );
            }
        }
    }

    #[test]
    fn user_with_several_roles_acts_with_the_most_suitable_one() {
        let roles = [
            "org/acme/member",
            "org/acme/operator",
            "org/acme/admin",
            "cluster/auditor",
        ];
        let paths = roles.map(|role| format!("{role}/ada"));
        let caller = Caller::signed_in(
            &paths,
            std::net::Ipv4Addr::LOCALHOST.into(),
            PresentedCredential::Absent,
        )
        .unwrap();
        for (rpc, expected) in [
            (Rpc::AccountGet, Some("org/acme/member/ada")),
            (Rpc::CredentialsRevoke, Some("org/acme/admin/ada")),
            (Rpc::SessionsList, Some("cluster/auditor/ada")),
            (Rpc::HaltsEngage, Some("org/acme/admin/ada")),
            (Rpc::BudgetsSet, Some("org/acme/admin/ada")),
            (Rpc::GuardsPut, Some("org/acme/admin/ada")),
            (Rpc::ApprovalsDecide, None),
            (Rpc::ClusterRetireKey, None),
            (Rpc::PreExec, None),
        ] {
            let actual = acting_identity(&caller.roles, rpc).map(ToString::to_string);
            assert_eq!(actual.as_deref(), expected, "{rpc:?}");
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
