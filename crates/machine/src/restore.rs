//! Makes a new cluster of a backup's rows (docs/internals/specification.md 24). Nobody knows what happened after the backup was taken: so all
//! is halted, and whatever was under way is over.
//!
//! INVARIANT: this is no command. No log can carry it, so no node can do it to a cluster that lives.

use audit::signed_command::TrustStore;
use audit::{ChainHead, Detail, Entry, KeyRing, Kind};
use decision::{CredentialId, Digest, HaltMode, RequestId, SessionId, Timestamp};

use crate::command::{Batch, Engage, Principal, RegisterKey, Request, SetRevocation};
use crate::context::{ApplyContext, ApplyError, ApplyResult, Position};
use crate::op;
use crate::overlay::Overlay;
use crate::row::reply::Refusal;
use crate::row::{
    Chain, Credential, Fault, Hold, Key, Read as _, Record, Rows, Session, SessionStatus, SharedGuard,
    Unsettled,
};
use crate::scope::{GuardScope, Scope};
use crate::step::session::{DUE_MAX, forget_run, terminate};
use crate::step::{credential, guard_audit, hold_expiry};
use crate::version;

/// Why holds and sessions end, and why all is halted.
const WHY: &str = "restored from a backup";

/// What a restore is told, besides the rows.
#[derive(Debug, Clone)]
pub struct Restore {
    /// Names the new chain and the new cluster.
    pub chain_id: String,
    pub by: Principal,
    pub justification: String,
    /// The one node that the new cluster has, and its signing key.
    pub founder: RegisterKey,
    pub now: Timestamp,
    /// What names the backup.
    pub backup: Digest,
    /// Who is cut off before anybody can ask.
    pub revocations: Vec<SetRevocation>,
    /// In the place of the backup's, which may be lost by now, or stolen.
    pub authorities: Option<TrustStore>,
}

/// What one step did, besides the rows it changed.
#[derive(Debug)]
pub struct Step {
    pub entries: Vec<Entry>,
    /// Where the next one goes on; none where all is done.
    pub next: Option<Key>,
}

impl Restore {
    /// Where the first step begins.
    pub const FIRST: Key = Key::Cluster;

    /// Does a part, of a size that does not depend on how many rows there are.
    ///
    /// # Errors
    /// The rows are broken, or of a version that this binary lacks; inside, what is wrong with the order.
    pub fn step<R: Rows>(
        &self,
        rows: &mut Overlay<'_, R>,
        at: Position,
        from: &Key,
    ) -> Result<Result<Step, Refusal>, Fault> {
        let mut turn = ApplyContext::open(rows, at.into())?;
        version::check(turn.version())?;
        let stamp = Batch {
            proposed: self.now,
            seed: [0; 16],
            version: turn.version(),
            commands: Vec::new(),
            authenticated_by_node: vec![Some(self.founder.node.clone())],
            clock: None,
        };
        turn.begin(&stamp, 0);
        let done = match from {
            Key::Cluster => self.begin(&mut turn),
            from => self.sweep(&mut turn, from),
        };
        turn.end();
        match done {
            Ok(next) => Ok(Ok(Step {
                entries: turn.close().0,
                next,
            })),
            Err(ApplyError::Refused(refusal)) => Ok(Err(refusal)),
            Err(ApplyError::Fault(fault)) => Err(fault),
        }
    }

    /// Begins the new chain: where it comes from, who signs it, and the halt.
    fn begin(&self, turn: &mut ApplyContext<'_>) -> ApplyResult<Option<Key>> {
        let known = turn.rows.keys()?.unwrap_or_default();
        let is_retired =
            |key: &audit::PublicKey| key.public == self.founder.public && key.retired_at.is_some();
        if known.iter().any(is_retired) {
            let why = "this node's signing key was retired: give it another";
            return Err(Refusal::Precondition(why.to_owned()).into());
        }
        turn.remove::<KeyRing>(&());
        let old = std::mem::replace(&mut turn.chain, Chain::empty(&self.chain_id)).head;
        let cluster = &mut turn.cluster;
        cluster.chain_id.clone_from(&self.chain_id);
        cluster.entries_before = Some(cluster.lasting(old.sequence));
        cluster.unrecorded_from = Some(GuardScope::Default);
        self.genesis(turn, old)?;
        op::register_key::apply(turn, &self.founder)?;
        op::engage_halt::apply(turn, &self.halt()?)?;
        for revocation in &self.revocations {
            op::set_revocation::apply(turn, revocation)?;
        }
        // Verdicts cite guards, and this chain has none of their bodies.
        guard_audit::keep_older(turn)?;
        Ok(tables().into_iter().map(|(first, _)| first).next())
    }

    fn genesis(&self, turn: &mut ApplyContext<'_>, head: ChainHead) -> Result<(), Fault> {
        let guard = turn.require::<SharedGuard>(&GuardScope::Default)?;
        let backup = self.backup;
        turn.record(Entry {
            operator_id: self.by.name.clone(),
            reason: self.justification.clone(),
            detail: Detail::Restored { head, backup }.to_string(),
            policy_digest: guard.digest().as_bytes().to_vec(),
            facts: Some(guard.body().into()),
            signed_command: self.authorities.as_ref().map(|first| first.order().to_string()),
            ..turn.entry(Kind::Genesis)
        });
        match &self.authorities {
            Some(first) => turn.save(Record::new((), first.clone())),
            None => turn.remove::<TrustStore>(&()),
        }
        Ok(())
    }

    fn halt(&self) -> Result<Engage, Refusal> {
        let id = RequestId::parse(&self.chain_id).map_err(|error| Refusal::Invalid(error.to_string()))?;
        Ok(Engage {
            by: self.by.clone(),
            scope: Scope::Global,
            reason: WHY.to_owned(),
            incident_id: String::new(),
            request: Request {
                id,
                payload: self.backup,
            },
            mode: HaltMode::Halt,
            ttl: None,
            two_person: false,
        })
    }

    /// Ends some of what does not outlive the old cluster, from this key on.
    fn sweep(&self, turn: &mut ApplyContext<'_>, from: &Key) -> ApplyResult<Option<Key>> {
        let mut ahead = tables()
            .into_iter()
            .skip_while(|(first, until)| from < first || until <= from);
        let Some((_, until)) = ahead.next() else {
            return Ok(None);
        };
        for (count, (key, _)) in turn.scan(from, &until, DUE_MAX + 1)?.into_iter().enumerate() {
            match key {
                next if count == DUE_MAX => return Ok(Some(next)),
                Key::Hold(session, number) => charge(turn, session, number)?,
                Key::Session(id) => self.end(turn, &id)?,
                Key::ConsoleOf(_, id) => {
                    let browser = turn.require::<Credential>(&id)?;
                    credential::remove(turn, browser);
                }
                of_the_old_chain => turn.unmark(of_the_old_chain),
            }
        }
        Ok(ahead.next().map(|(first, _)| first))
    }

    /// With a session end its approvals and its tickets.
    fn end(&self, turn: &mut ApplyContext<'_>, id: &SessionId) -> Result<(), Fault> {
        let mut session = turn.require::<Session>(id)?;
        if session.status == SessionStatus::Terminated {
            return Ok(());
        }
        // Whoever names its run again gets a new session, unless that would be a way out.
        let halt = turn.rows.halt(&Scope::Session(id.clone()))?;
        if session.trip.is_none() && !session.paused_by_operator && !halt.is_some_and(|halt| halt.engaged) {
            forget_run(turn, &mut session);
        }
        terminate(turn, session, &self.by.name, WHY, DUE_MAX).map(drop)
    }
}

/// The call may have run, and its report be among what was lost: also a guard that gives back what nobody reports does not.
fn charge(turn: &mut ApplyContext<'_>, session: SessionId, number: u64) -> Result<(), Fault> {
    let mut hold = turn.require::<Hold>(&(session.clone(), number))?;
    if hold.unsettled == Unsettled::Release {
        hold.unsettled = Unsettled::Charge;
        turn.save(hold);
    }
    hold_expiry::expire_hold(turn, &session, number, WHY).map(drop)
}

/// The tables that are gone through, in this order, each with its bounds. Holds come first: a session's end would settle them
/// as its guard says.
fn tables() -> [(Key, Key); 5] {
    let (first, last) = (SessionId::below_all, SessionId::above_all);
    let of_person = |name| Key::ConsoleOf(name, CredentialId::below_all());
    [
        (Key::Hold(first(), 0), Key::Hold(last(), 0)),
        (Key::Session(first()), Key::Session(last())),
        (of_person(String::new()), of_person(char::MAX.to_string())),
        (Key::Seal(0), Key::Seal(u64::MAX)),
        (Key::Channel(String::new()), Key::Channel(char::MAX.to_string())),
    ]
}
