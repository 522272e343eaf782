//! Who may call what. The table of RPCs (`wire::rpc`) names one of the rows below for each; whatever a row does not name
//! is refused.

use cluster::Priority;
use decision::OrganizationId;
use machine::command::Principal;
use machine::{AccountId, GuardScope, Scope};
use wire::rpc::Rpc;

use crate::identity::{Identity, Role};

/// What a call is about, as far as its message says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target<'a> {
    /// The whole cluster: global halts, the default guard, membership.
    Cluster,
    /// Something inside one organization.
    Organization(&'a OrganizationId),
    /// Something whose organization only the state knows; the state machine compares it.
    InState,
}

/// Says whether an identity may make this call about this target (docs/internals/specification.md 3).
pub fn permits(identity: &Identity, rpc: Rpc, target: Target<'_>) -> bool {
    let AllowedRoles {
        agents,
        organization,
        cluster,
        nodes,
    } = row(rpc);
    let inside = |own: &OrganizationId| match target {
        Target::Cluster => false,
        Target::Organization(named) => named == own,
        Target::InState => true,
    };
    match identity {
        Identity::Agent(own, _)
        | Identity::Sidecar {
            organization: own, ..
        } => agents && inside(own),
        Identity::User {
            organization: Some(own),
            role,
            ..
        } => organization.contains(role) && inside(own),
        Identity::User {
            organization: None,
            role,
            ..
        } => cluster.contains(role),
        Identity::Node(_) => nodes,
    }
}

/// Says in words who may, to somebody who may not.
pub fn describe_allowed(rpc: Rpc) -> String {
    let row = row(rpc);
    let roles = |roles: &[Role]| {
        roles
            .iter()
            .map(|role| role.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    };
    let mut may = Vec::new();
    if row.agents {
        may.push("agents and sidecars for their own".to_owned());
    }
    if !row.organization.is_empty() {
        may.push(format!("{} of the organization", roles(row.organization)));
    }
    if !row.cluster.is_empty() {
        may.push(format!("{} of the cluster", roles(row.cluster)));
    }
    format!("it is for {}", may.join("; "))
}

/// Who may make a call: agents and sidecars for their own sessions, roles of the organization, cluster-wide roles,
/// and nodes.
struct AllowedRoles {
    agents: bool,
    organization: &'static [Role],
    cluster: &'static [Role],
    nodes: bool,
}

use Role::{Admin, Approver, Auditor, Operator};

const NOBODY: AllowedRoles = AllowedRoles {
    agents: false,
    organization: &[],
    cluster: &[],
    nodes: false,
};
/// Agents' own calls: nobody else may ask in their name.
const AGENTS: AllowedRoles = AllowedRoles {
    agents: true,
    ..NOBODY
};
/// Any operator may stop.
const OPERATE: AllowedRoles = AllowedRoles {
    organization: &[Operator, Admin],
    cluster: &[Operator, Admin],
    ..NOBODY
};
/// Letting go on, and taking trust away, needs more than stopping.
const RELEASE: AllowedRoles = AllowedRoles {
    organization: &[Admin],
    cluster: &[Admin],
    ..NOBODY
};
/// Nobody else decides for a person who was asked.
const APPROVE: AllowedRoles = AllowedRoles {
    organization: &[Approver],
    cluster: &[Approver],
    ..NOBODY
};
const READ: AllowedRoles = AllowedRoles {
    organization: &[Operator, Approver, Auditor, Admin],
    cluster: &[Operator, Approver, Auditor, Admin],
    ..NOBODY
};
const AUDIT: AllowedRoles = AllowedRoles {
    organization: &[Auditor],
    cluster: &[Auditor, Admin],
    ..NOBODY
};
/// Who reads all that every organization did.
const CLUSTER_AUDIT: AllowedRoles = AllowedRoles {
    cluster: &[Auditor, Admin],
    ..NOBODY
};
const CLUSTER_READ: AllowedRoles = AllowedRoles {
    cluster: &[Operator, Auditor, Admin],
    ..NOBODY
};
const CLUSTER_OPERATE: AllowedRoles = AllowedRoles {
    cluster: &[Operator, Admin],
    ..NOBODY
};
/// What weakens the record, or who is believed.
const CLUSTER_ADMIN: AllowedRoles = AllowedRoles {
    cluster: &[Admin],
    ..NOBODY
};
/// A node may form the cluster that its own configuration lists, as it does by itself with `bootstrap`.
const CLUSTER_INIT: AllowedRoles = AllowedRoles {
    cluster: &[Admin],
    nodes: true,
    ..NOBODY
};

macro_rules! read {
    ($($path:literal = $package:ident::$module:ident::{$service:ident, $server:ident}, $file:ident, $urgency:ident {
        $($rpc:ident $name:ident $function:ident($request:ident) $reply:ident $who:ident $kind:ident $(($stream:ident))?)*
    })*) => {
        const fn row(rpc: Rpc) -> AllowedRoles {
            match rpc { $($(Rpc::$rpc => $who,)*)* }
        }

        /// Which queue the commands of an RPC wait in.
        pub const fn urgency(rpc: Rpc) -> Priority {
            match rpc { $($(Rpc::$rpc => Priority::$urgency,)*)* }
        }
    };
}

wire::rpcs!(read);

/// Where a halt reaches.
pub fn scope_target(scope: &Scope) -> Target<'_> {
    match scope {
        Scope::Global => Target::Cluster,
        scope => within(scope.organization()),
    }
}

/// Whose an account is.
pub fn account_target(account: &AccountId) -> Target<'_> {
    within(account.organization())
}

/// Whose agents a key speaks for.
pub fn holder_target(holder: &Principal) -> Target<'_> {
    holder
        .organization
        .as_ref()
        .map_or(Target::Cluster, Target::Organization)
}

/// Whose a guard is to change.
pub fn guard_write_target(scope: &GuardScope) -> Target<'_> {
    scope.organization().map_or(Target::Cluster, Target::Organization)
}

/// Whose a guard is to look at: the default one is in force for everyone.
pub fn guard_read_target(scope: &GuardScope) -> Target<'_> {
    within(scope.organization())
}

fn within(organization: Option<&OrganizationId>) -> Target<'_> {
    organization.map_or(Target::InState, Target::Organization)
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

    /// The rows of SPEC 3: RPCs, who may in the own organization, who may in all.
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

    /// Says whether a row's first cell names an RPC: `Halts.Engage`, `Halts.Engage/Release`, or of agents' own `Redeem`.
    fn names(cell: &str, service: &str, method: &str) -> bool {
        cell.split('`').any(|named| match named.split_once('.') {
            Some((of, methods)) => of == service && methods.split('/').any(|one| one == method),
            None => named == method && service == "ShackleDaemon",
        })
    }

    /// Says whether a cell names a role, before what it says of its reach.
    fn has(cell: &str, role: &str) -> bool {
        let roles = cell.split([':', ';']).next().unwrap_or_default();
        roles.split(|c: char| !c.is_alphabetic()).any(|word| word == role)
    }

    #[test]
    fn every_rpc_is_for_those_whom_the_specification_names() {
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
            let [_, inside, everywhere] = row.unwrap_or_else(|| panic!("SPEC 3 does not name {rpc:?}"));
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
                    permitted(Target::InState),
                    permitted(Target::Organization(&other)),
                    permitted(Target::Cluster),
                ];
                assert_eq!(answers, [may[0], may[0], may[1], may[1]], "{caller} {rpc:?}");
            }
        }
    }

    /// `apply` believes no node, and asks for the role again.
    #[test]
    fn who_may_sign_an_order_is_who_may_call_its_rpc() {
        for verb in CommandKind::ALL {
            let rpc = match verb {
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
                    verb.is_for(caller),
                    permits(&identity, rpc, Target::InState),
                    "{caller} {verb}"
                );
            }
        }
    }

    #[test]
    fn every_role_is_one_of_the_callers() {
        for role in Role::ALL {
            assert!(
                CALLERS.iter().any(|caller| caller.contains(role.as_str())),
                "{role:?}"
            );
        }
    }
}
