//! What each command is about, and the one reply that belongs to it: nobody proposes a command for somebody without
//! both.

use machine::command::{
    AdjustSpend, AllocateBudget, ClearLabels, Decide, EndConsole, EndSession, Engage, GrantBudget,
    IssueCredential, OpenConsole, PostExec, PreExec, PutBundle, PutGuard, Redeem, Register, Release,
    ResetLatch, RetireKey, ReturnAllocation, RevokeCredential, SessionAct, SetAuthorities, SetBudget, SetMeter,
    SetRevocation,
};
use machine::reply::{
    ApprovalReply, CommitPosition, HaltReply, Issued, Redeemed, Registered, Settled, VerdictReply,
};
use machine::row::{Account, SessionStatus};
use machine::{AccountId, Command, Guard, Reply};
use wire::{Code, RpcError};

use crate::auth::rbac::{Target, account_target, guard_write_target, holder_target, scope_target};

/// A command that somebody gives.
pub trait Proposal: Sized {
    type Answer;

    /// What the caller's role has to reach.
    fn target(&self) -> Target<'_>;

    fn command(self) -> Command;

    /// The answer; none where the reply belongs to another command.
    fn answer(reply: Reply) -> Option<Self::Answer>;
}

/// Reads the reply to an order.
pub fn parse_reply<O: Proposal>(reply: Option<Reply>) -> Result<O::Answer, RpcError> {
    match reply {
        Some(Reply::Refused(refusal)) => Err(refusal.into()),
        // A bug, and nothing was allowed.
        reply => reply.and_then(O::answer).ok_or_else(|| {
            RpcError::new(
                Code::Internal,
                "the cluster answered something else than was asked",
            )
        }),
    }
}

/// A row reads: the order and its command, the replies to it and what the caller is told of them, what it is about.
macro_rules! orders {
    ($($order:ident => $command:ident { $($reply:pat => $value:expr),+ } -> $answer:ty, about $target:expr;)*) => {
        $(impl Proposal for $order {
            type Answer = $answer;

            fn target(&self) -> Target<'_> {
                let of: fn(&Self) -> Target<'_> = $target;
                of(self)
            }

            fn command(self) -> Command {
                Command::$command(self)
            }

            fn answer(reply: Reply) -> Option<$answer> {
                match reply {
                    $($reply => Some($value),)+
                    _ => None,
                }
            }
        })*
    };
}

// What is only named by its session or approval is the machine's to compare: `Target::InState`.
orders! {
    Register    => Register    { Reply::Registered(it) => *it } -> Registered, about |_| Target::InState;
    PreExec     => PreExec     { Reply::Verdict(it) => Ok(it), Reply::Reevaluate(place) => Err(place) } -> PreExecOutcome,
                                                                               about |_| Target::InState;
    PostExec    => PostExec    { Reply::Settled(it) => it } -> Settled,        about |_| Target::InState;
    EndSession  => EndSession  { Reply::Session(it, _) => it } -> SessionStatus, about |_| Target::InState;
    Redeem      => Redeem      { Reply::Redeemed(it) => it } -> Redeemed,      about |_| Target::InState;
    Decide      => Decide      { Reply::Approval(it) => it } -> ApprovalReply, about |_| Target::InState;
    SessionAct  => Session     { Reply::Session(it, at) => (it, at) } -> (SessionStatus, CommitPosition),
                                                                               about |_| Target::InState;
    Engage      => Engage      { Reply::Halt(it) => it } -> HaltReply,         about |it| scope_target(&it.scope);
    Release     => Release     { Reply::Halt(it) => it } -> HaltReply,         about |it| scope_target(&it.scope);
    SetBudget   => SetBudget   { Reply::Account(it, at) => (it, at) } -> (Account, CommitPosition), about |it| account_target(&it.account);
    GrantBudget => GrantBudget { Reply::Account(it, at) => (it, at) } -> (Account, CommitPosition), about |it| account_target(&it.account);
    AdjustSpend     => AdjustSpend     { Reply::Account(it, at) => (it, at) } -> (Account, CommitPosition), about |it| account_target(&it.account);
    SetMeter    => SetMeter    { Reply::Account(it, at) => (it, at) } -> (Account, CommitPosition), about |it| account_target(&it.account);
    AllocateBudget       => AllocateBudget       { Reply::Allocated(of, it, at) => (of, it, at) } -> (Account, Account, CommitPosition),
        about |it| account_target(&it.account);
    ReturnAllocation => ReturnAllocation { Reply::Returned(id, it, at) => (id, it, at) } -> (AccountId, Account, CommitPosition),
        about |it| account_target(&it.account);
    ResetLatch  => ResetLatch  { Reply::Done(it) => it } -> CommitPosition,             about |it| account_target(&it.scope);
    ClearLabels => ClearLabels { Reply::Done(it) => it } -> CommitPosition,             about |_| Target::InState;
    PutBundle   => PutBundle   { Reply::Bundle(it, at) => (it, at) } -> (Vec<u64>, CommitPosition), about |_| Target::InState;
    RetireKey   => RetireKey   { Reply::Done(it) => it } -> CommitPosition,             about |_| Target::Cluster;
    SetAuthorities => SetAuthorities { Reply::Done(it) => it } -> CommitPosition,       about |_| Target::Cluster;
    SetRevocation  => SetRevocation  { Reply::Done(it) => (it, false), Reply::NeedsSecondApprover(it) => (it, true) } -> (CommitPosition, bool),
                                                                               about |_| Target::InState;
    IssueCredential  => IssueCredential  { Reply::Issued(it) => it } -> Issued, about |it| holder_target(&it.holder);
    RevokeCredential => RevokeCredential { Reply::Done(it) => it } -> CommitPosition,    about |_| Target::InState;
    OpenConsole => OpenConsole { Reply::Issued(it) => it } -> Issued,          about |_| Target::InState;
    // A person's own is theirs whatever their reach; another's is the machine's to compare.
    EndConsole  => EndConsole  { Reply::Done(it) => it } -> CommitPosition,             about |_| Target::InState;
    PutGuard    => PutGuard    { Reply::Guard(it, at) => (*it, at) } -> (Guard, CommitPosition),
                                                                               about |it| guard_write_target(&it.scope);
}

/// What came of a call; an error, where nothing was decided: the guards that are current as of this place are others
/// than it was judged by.
pub type PreExecOutcome = Result<VerdictReply, CommitPosition>;
