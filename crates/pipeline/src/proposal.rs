//! Associates each command with the type of its reply, so that a caller cannot misinterpret a reply.

use haltgate_conversions::refusal_error;
use haltgate_protocol::RpcError;
use haltgate_state_machine::command::{AbortCall, ForgetAnswer, ReconcileCall, SignOut};
use haltgate_state_machine::command::{
    ChangeBudget, ChangeChannel, CheckIn, ClearLabels, ControlSession, Decide, Delegate, DetectorReport,
    EndSession, Engage, EraseArguments, IssueCredential, OpenConsole, PostExec, PreExec, PutBundle, PutGuard,
    Redeem, Register, Release, RenewHolds, RequireCheckIn, ResetLatch, RetireKey, RevealSecrets,
    RevokeCredential, SetIssuer, SetPriceTable, SetRevocation, ViewArguments,
};
use haltgate_state_machine::reply::{
    ApprovalReply, CommitPosition, HaltReply, Issued, Redeemed, Registered, Settled, VerdictReply,
};
use haltgate_state_machine::row::{Fault, Read as _, Rows, SessionStatus};
use haltgate_state_machine::{Applied, Batch, Command, Guard, Overlay, Position, Reply};

/// A command that is proposed on behalf of a caller.
pub trait Proposal: Sized {
    /// The result of the command if the state machine accepts it.
    type Output;

    /// Wraps the proposal in a command.
    fn command(self) -> Command;

    /// Extracts the result. Returns `None` if the reply belongs to another kind of command.
    fn output(reply: Reply) -> Option<Self::Output>;
}

/// Converts the state machine's reply to the result of proposal `P`.
pub fn parse_reply<P: Proposal>(reply: Option<Reply>) -> Result<P::Output, RpcError> {
    if let Some(Reply::Refused(refusal)) = reply {
        return Err(refusal_error(refusal));
    }
    // A mismatched reply is a bug. Fail closed.
    let mismatch =
        || RpcError::internal("internal error: the state machine's reply does not match the command");
    reply.and_then(P::output).ok_or_else(mismatch)
}

/// Implements [`Proposal`]. Each row has the form `Type => Variant { pattern => result } -> Output`.
///
/// `Variant` is the `Command` variant that wraps the type, and the patterns extract the output from
/// the expected replies.
macro_rules! proposals {
    ($($proposal:ident => $command:ident { $($reply:pat => $value:expr),+ } -> $output:ty;)*) => {
        $(impl Proposal for $proposal {
            type Output = $output;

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

// In the reply patterns, `at` is the position at which the command was committed. The output of
// `PutBundle` contains the new version of each guard, and that of `SetRevocation` says whether a
// second approver is needed.
proposals! {
    Register    => Register    { Reply::Registered(value) => *value } -> Registered;
    Delegate    => Delegate    { Reply::Registered(value) => *value } -> Registered;
    PreExec     => PreExec     { Reply::Verdict(value) => Ok(value), Reply::Reevaluate(at) => Err(at) } -> PreExecOutcome;
    PostExec    => PostExec    { Reply::Settled(value) => value } -> Settled;
    EndSession  => EndSession  { Reply::Session(value, _) => value } -> SessionStatus;
    RenewHolds  => RenewHolds  { Reply::Done(value) => value } -> CommitPosition;
    Redeem      => Redeem      { Reply::Redeemed(value) => value } -> Redeemed;
    Decide      => Decide      { Reply::Approval(value) => value } -> ApprovalReply;
    ControlSession  => Session     { Reply::Session(value, at) => (value, at) } -> (SessionStatus, CommitPosition);
    Engage      => Engage      { Reply::Halt(value) => value } -> HaltReply;
    Release     => Release     { Reply::Halt(value) => value } -> HaltReply;
    DetectorReport => DetectorReport { Reply::Halt(value) => (value.position, Some(value)), Reply::Done(at) => (at, None) } -> (CommitPosition, Option<HaltReply>);
    CheckIn     => CheckIn     { Reply::Done(value) => value } -> CommitPosition;
    ChangeChannel => ChangeChannel { Reply::Done(value) => value } -> CommitPosition;
    RequireCheckIn => RequireCheckIn { Reply::Done(value) => value } -> CommitPosition;
    ChangeBudget => ChangeBudget { Reply::Done(value) => value } -> CommitPosition;
    ResetLatch  => ResetLatch  { Reply::Done(value) => value } -> CommitPosition;
    AbortCall   => AbortCall   { Reply::Done(value) => value } -> CommitPosition;
    ForgetAnswer => ForgetAnswer { Reply::Done(value) => value } -> CommitPosition;
    ReconcileCall => ReconcileCall { Reply::Done(value) => value } -> CommitPosition;
    ClearLabels => ClearLabels { Reply::Done(value) => value } -> CommitPosition;
    PutBundle   => PutBundle   { Reply::Bundle(value, at) => (value, at) } -> (Vec<u64>, CommitPosition);
    RetireKey   => RetireKey   { Reply::Done(value) => value } -> CommitPosition;
    SetIssuer   => SetIssuer   { Reply::Done(value) => (value, false), Reply::NeedsSecondApprover(value) => (value, true) } -> (CommitPosition, bool);
    SetPriceTable => SetPriceTable { Reply::Done(value) => value } -> CommitPosition;
    SetRevocation  => SetRevocation  { Reply::Done(value) => (value, false), Reply::NeedsSecondApprover(value) => (value, true) } -> (CommitPosition, bool);
    IssueCredential  => IssueCredential  { Reply::Issued(value) => value } -> Issued;
    SignOut          => SignOut          { Reply::Done(value) => value } -> CommitPosition;
    RevokeCredential => RevokeCredential { Reply::Done(value) => value } -> CommitPosition;
    OpenConsole => OpenConsole { Reply::Issued(value) => value } -> Issued;
    RevealSecrets => RevealSecrets { Reply::Done(value) => value } -> CommitPosition;
    ViewArguments => ViewArguments { Reply::Done(value) => value } -> CommitPosition;
    EraseArguments => EraseArguments { Reply::Done(value) => value } -> CommitPosition;
    PutGuard    => PutGuard    { Reply::Guard(value, at) => (*value, at) } -> (Guard, CommitPosition);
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
    let cluster = overlay.cluster()?.unwrap_or_default();
    let batch = Batch {
        proposed: cluster.now,
        seed: crate::random_bytes(),
        version: cluster.version,
        authenticated_by_node: Vec::new(),
        commands: vec![command],
    };
    // Use the current Raft term. The state machine would treat any other term as a leader change
    // and extend its timeouts.
    let term = cluster.leader_term.map_or(0, |leader_term| leader_term.term);
    haltgate_state_machine::apply(overlay, Position { term, index }, &batch)
}
