//! Associates each Raft command with its authorization target and its reply type.
//!
//! Handlers can propose only types that implement [`Proposal`], so they cannot skip the access
//! check or misinterpret a reply.

use cluster::{Entropy as _, SystemEntropy};
use machine::command::{
    AdjustSpend, AllocateBudget, ClearLabels, ControlSession, Decide, DeleteBudget, EndConsole, EndSession,
    Engage, GrantBudget, IssueCredential, OpenConsole, PostExec, PreExec, PutBundle, PutGuard, Redeem,
    Register, Release, RenewHolds, ResetLatch, RetireKey, ReturnAllocation, RevealSecrets, RevokeCredential,
    SetAuthorities, SetBudget, SetMeter, SetRevocation,
};
use machine::reply::{
    ApprovalReply, CommitPosition, HaltReply, Issued, Redeemed, Registered, Settled, VerdictReply,
};
use machine::row::{Account, Fault, Read as _, Rows, SessionStatus};
use machine::{AccountId, Applied, Batch, Command, Guard, Overlay, Position, Reply};
use wire::RpcError;

use crate::auth::rbac::{Target, account_target, guard_write_target, holder_target, scope_target};

/// A command that is proposed on behalf of a caller.
pub trait Proposal: Sized {
    type Output;

    /// Returns the resource that the caller must be allowed to access.
    fn target(&self) -> Target<'_>;

    fn command(self) -> Command;

    /// Extracts the result. Returns `None` if the reply belongs to another kind of command.
    fn output(reply: Reply) -> Option<Self::Output>;
}

/// Converts the state machine's reply to the result of proposal `P`.
pub fn parse_reply<P: Proposal>(reply: Option<Reply>) -> Result<P::Output, RpcError> {
    if let Some(Reply::Refused(refusal)) = reply {
        return Err(refusal.into());
    }
    // A mismatched reply is a bug. Fail closed.
    let mismatch =
        || RpcError::internal("internal error: the state machine's reply does not match the command");
    reply.and_then(P::output).ok_or_else(mismatch)
}

/// Implements [`Proposal`]. Each row has the form `Type => Variant { pattern => result } -> Output,
/// target FUNCTION`.
///
/// `Variant` is the `Command` variant that wraps the type. The patterns extract the output from the
/// expected replies, and the function returns the resource that the caller must be allowed to
/// access.
macro_rules! proposals {
    ($($proposal:ident => $command:ident { $($reply:pat => $value:expr),+ } -> $output:ty, target $target:expr;)*) => {
        $(impl Proposal for $proposal {
            type Output = $output;

            fn target(&self) -> Target<'_> {
                let target: fn(&Self) -> Target<'_> = $target;
                target(self)
            }

            fn command(self) -> Command {
                Command::$command(self)
            }

            fn output(reply: Reply) -> Option<$output> {
                match reply {
                    $($reply => Some($value),)+
                    _ => None,
                }
            }
        })*
    };
}

// If a command names only a session or an approval, the state machine checks its organization
// (`Target::CheckedLater`).
// In the reply patterns, `at` is the position at which the command was committed. The output of
// `PutBundle` contains the new version of each guard, and that of `SetRevocation` says whether a
// second approver is needed. `AllocateBudget` returns the account from which the money came,
// followed by the account that received it.
proposals! {
    Register    => Register    { Reply::Registered(value) => *value } -> Registered, target |_| Target::CheckedLater;
    PreExec     => PreExec     { Reply::Verdict(value) => Ok(value), Reply::Reevaluate(at) => Err(at) } -> PreExecOutcome,
                                                                               target |_| Target::CheckedLater;
    PostExec    => PostExec    { Reply::Settled(value) => value } -> Settled,        target |_| Target::CheckedLater;
    EndSession  => EndSession  { Reply::Session(value, _) => value } -> SessionStatus, target |_| Target::CheckedLater;
    RenewHolds  => RenewHolds  { Reply::Done(value) => value } -> CommitPosition,    target |_| Target::CheckedLater;
    Redeem      => Redeem      { Reply::Redeemed(value) => value } -> Redeemed,      target |_| Target::CheckedLater;
    Decide      => Decide      { Reply::Approval(value) => value } -> ApprovalReply, target |_| Target::CheckedLater;
    ControlSession  => Session     { Reply::Session(value, at) => (value, at) } -> (SessionStatus, CommitPosition),
                                                                               target |_| Target::CheckedLater;
    Engage      => Engage      { Reply::Halt(value) => value } -> HaltReply,         target |command| scope_target(&command.scope);
    Release     => Release     { Reply::Halt(value) => value } -> HaltReply,         target |command| scope_target(&command.scope);
    SetBudget   => SetBudget   { Reply::Account(value, at) => (value, at) } -> (Account, CommitPosition), target |command| account_target(&command.account);
    GrantBudget => GrantBudget { Reply::Account(value, at) => (value, at) } -> (Account, CommitPosition), target |command| account_target(&command.account);
    AdjustSpend     => AdjustSpend     { Reply::Account(value, at) => (value, at) } -> (Account, CommitPosition), target |command| account_target(&command.account);
    SetMeter    => SetMeter    { Reply::Account(value, at) => (value, at) } -> (Account, CommitPosition), target |command| account_target(&command.account);
    AllocateBudget       => AllocateBudget       { Reply::Allocated(source, value, at) => (source, value, at) } -> (Account, Account, CommitPosition),
        target |command| account_target(&command.account);
    ReturnAllocation => ReturnAllocation { Reply::Returned(id, value, at) => (id, value, at) } -> (AccountId, Account, CommitPosition),
        target |command| account_target(&command.account);
    DeleteBudget => DeleteBudget { Reply::Account(value, at) => (value, at) } -> (Account, CommitPosition), target |command| account_target(&command.account);
    ResetLatch  => ResetLatch  { Reply::Done(value) => value } -> CommitPosition,             target |command| account_target(&command.scope);
    ClearLabels => ClearLabels { Reply::Done(value) => value } -> CommitPosition,             target |_| Target::CheckedLater;
    PutBundle   => PutBundle   { Reply::Bundle(value, at) => (value, at) } -> (Vec<u64>, CommitPosition), target |_| Target::CheckedLater;
    RetireKey   => RetireKey   { Reply::Done(value) => value } -> CommitPosition,             target |_| Target::Cluster;
    SetAuthorities => SetAuthorities { Reply::Done(value) => value } -> CommitPosition,       target |_| Target::Cluster;
    SetRevocation  => SetRevocation  { Reply::Done(value) => (value, false), Reply::NeedsSecondApprover(value) => (value, true) } -> (CommitPosition, bool),
                                                                               target |_| Target::CheckedLater;
    IssueCredential  => IssueCredential  { Reply::Issued(value) => value } -> Issued, target |command| holder_target(&command.holder);
    RevokeCredential => RevokeCredential { Reply::Done(value) => value } -> CommitPosition,    target |_| Target::CheckedLater;
    OpenConsole => OpenConsole { Reply::Issued(value) => value } -> Issued,          target |_| Target::CheckedLater;
    // Users may always end their own console sessions. The state machine checks access to those of
    // other users.
    EndConsole  => EndConsole  { Reply::Done(value) => value } -> CommitPosition,             target |_| Target::CheckedLater;
    RevealSecrets => RevealSecrets { Reply::Done(value) => value } -> CommitPosition,         target |_| Target::CheckedLater;
    PutGuard    => PutGuard    { Reply::Guard(value, at) => (*value, at) } -> (Guard, CommitPosition),
                                                                               target |command| guard_write_target(&command.scope);
}

/// The verdict of a call, or the commit position at which its policy rules turned out to be stale.
/// In that case nothing was decided, and the call must be evaluated again.
pub type PreExecOutcome = Result<VerdictReply, CommitPosition>;

/// Applies a command to an overlay as if it were the Raft log entry at `index`, without proposing it.
pub fn simulate<R: Rows>(
    overlay: &mut Overlay<'_, R>,
    index: u64,
    command: Command,
) -> Result<Applied, Fault> {
    let mut seed = [0; 16];
    SystemEntropy.fill(&mut seed);
    let cluster = overlay.cluster()?.unwrap_or_default();
    let batch = Batch {
        proposed: cluster.now,
        seed,
        version: cluster.version,
        authenticated_by_node: Vec::new(),
        clock: None,
        commands: vec![command],
    };
    // Use the current Raft term. The state machine would treat any other term as a leader change
    // and extend its timeouts.
    let term = cluster.leader_term.map_or(0, |leader_term| leader_term.term);
    machine::apply(overlay, Position { term, index }, &batch)
}
