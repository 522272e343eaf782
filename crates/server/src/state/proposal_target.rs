//! Associates each Raft command with the resource that its caller must be allowed to access.
//!
//! Handlers can propose only types that implement [`TargetedProposal`], so they cannot skip the
//! access check.

use haltgate_pipeline::proposal::Proposal;
use haltgate_state_machine::command::{AbortCall, ChangeChannel, ForgetAnswer, ReconcileCall};
use haltgate_state_machine::command::{
    ChangeBudget, CheckIn, ClearLabels, ControlSession, Decide, Delegate, DetectorReport, EndSession, Engage,
    EraseArguments, IssueCredential, OpenConsole, PostExec, PreExec, PutBundle, PutGuard, Redeem, Register,
    Release, RenewHolds, RequireCheckIn, ResetLatch, RetireKey, RevealSecrets, RevokeCredential, SetIssuer,
    SetPriceTable, SetRevocation, SignOut, ViewArguments,
};

use crate::auth::rbac::{Target, budget_write_target, guard_write_target, organization_target, scope_target};

/// A proposal that is subject to role-based access control.
pub trait TargetedProposal: Proposal {
    /// Returns the resource that the caller must be allowed to access.
    fn target(&self) -> Target<'_>;
}

/// Implements [`TargetedProposal`]. Each row has a type, and a function that returns its target.
macro_rules! targets {
    ($($proposal:ident => $target:expr;)*) => {
        $(impl TargetedProposal for $proposal {
            fn target(&self) -> Target<'_> {
                let target: fn(&Self) -> Target<'_> = $target;
                target(self)
            }
        })*
    };
}

// If a command names only a session or an approval, the state machine checks its organization
// (`Target::CheckedLater`).
targets! {
    Register         => |_| Target::CheckedLater;
    Delegate         => |_| Target::CheckedLater;
    PreExec          => |_| Target::CheckedLater;
    PostExec         => |_| Target::CheckedLater;
    EndSession       => |_| Target::CheckedLater;
    RenewHolds       => |_| Target::CheckedLater;
    Redeem           => |_| Target::CheckedLater;
    Decide           => |_| Target::CheckedLater;
    ControlSession   => |_| Target::CheckedLater;
    Engage           => |command| scope_target(&command.scope);
    Release          => |command| scope_target(&command.scope);
    DetectorReport   => |command| scope_target(&command.scope);
    CheckIn          => |_| Target::CheckedLater;
    ChangeChannel    => |command| command.id.organization.as_ref().map_or(Target::Cluster, Target::Organization);
    RequireCheckIn   => |command| scope_target(&command.scope);
    ChangeBudget     => |command| budget_write_target(&command.target);
    ResetLatch       => |command| organization_target(command.scope.organization());
    AbortCall        => |_| Target::CheckedLater;
    ForgetAnswer     => |_| Target::CheckedLater;
    ReconcileCall    => |_| Target::CheckedLater;
    ClearLabels      => |_| Target::CheckedLater;
    PutBundle        => |_| Target::CheckedLater;
    RetireKey        => |_| Target::Cluster;
    SetIssuer        => |_| Target::Cluster;
    SetPriceTable    => |_| Target::Cluster;
    SetRevocation    => |_| Target::CheckedLater;
    IssueCredential  => |_| Target::CheckedLater;
    SignOut          => |_| Target::CheckedLater;
    RevokeCredential => |_| Target::CheckedLater;
    OpenConsole      => |_| Target::CheckedLater;
    RevealSecrets    => |_| Target::CheckedLater;
    ViewArguments    => |_| Target::CheckedLater;
    EraseArguments   => |command| scope_target(&command.scope);
    PutGuard         => |command| guard_write_target(&command.scope);
}
