//! Membership: one change at a time, and none left half-way.

use std::collections::BTreeSet;
use std::time::Duration;

use machine::command::{ActivateVersion, Members, Principal};
use machine::{Command, Refusal, Reply};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use store::{Bug, Member, StoreError};
use tokio::time::Instant;

use crate::error::{MemberError, Unavailable};
use crate::health::monitor::BEHIND_MAX;
use crate::node::Node;
use crate::proposal::batcher::Priority;
use crate::status::MemberReport;
use crate::transport::hello::{AGAIN, HELLO};

/// How long a new leader may take to be elected, the state's first entry to be applied, and a change of membership
/// that is under way to be committed.
pub(crate) const FOUNDING: Duration = Duration::from_secs(30);
/// How long a new node may take to catch up, a snapshot included; it is asked to come again after that.
const CATCH_UP: Duration = Duration::from_secs(300);
/// How long a leader waits to hear how far the others are: one that was just elected does not know.
const FIRST_ANSWERS: Duration = Duration::from_millis(500);

/// Whether a member is removed even where the others cannot go on without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Force {
    Yes,
    No,
}

impl Node {
    /// Adds a node that replicates but does not vote, and waits until it has caught up.
    ///
    /// # Errors
    /// This node does not lead, or the change did not commit.
    pub async fn add_learner(&self, by: &Principal, raft_id: u64, member: Member) -> Result<(), MemberError> {
        let _turn = self.membership_turn().lock_owned().await;
        self.learn(by, raft_id, member).await
    }

    /// As `add_learner`, with the turn taken.
    pub(crate) async fn learn(
        &self,
        by: &Principal,
        raft_id: u64,
        member: Member,
    ) -> Result<(), MemberError> {
        let name = member.name.clone();
        // The node takes the cluster's id before it takes the log, and is the one that was meant.
        let hello = self.hello_until(&member, true, Instant::now() + FOUNDING).await?;
        if hello.raft_id != raft_id {
            return Err(MemberError::Refused(format!(
                "{member} has the Raft id {}, not {raft_id}",
                hello.raft_id
            )));
        }
        self.may_join(raft_id, &member, hello.applied_index, hello.machine_version)?;
        self.record(by, Members::adding(name, raft_id)).await?;
        self.once_committed(|| self.raft().add_learner(raft_id, member.clone(), false))
            .await?;
        self.caught_up(raft_id).await
    }

    /// Refuses a node that could not follow this cluster, or whose log is that of a removed member.
    pub(crate) fn may_join(
        &self,
        raft_id: u64,
        member: &Member,
        last_log_index: u64,
        machine_version: u32,
    ) -> Result<(), MemberError> {
        let active = self.progress().version;
        if machine_version < active {
            return Err(MemberError::Refused(format!(
                "the cluster runs version {active} of the rules, {member} has none above {machine_version}: start a \
                 release there that has version {active}"
            )));
        }
        // A Raft id with a log that is no member's was removed: it is never used again, since what its log promised
        // was promised to a membership that no longer counts it.
        if last_log_index > 0 && self.status().member(raft_id).is_none() {
            return Err(MemberError::Refused(format!(
                "{member} comes with the log of a removed member: start it with an empty data directory"
            )));
        }
        Ok(())
    }

    /// Waits until a node has what this leader's log holds now: a voter that lacks it counts for nothing.
    async fn caught_up(&self, raft_id: u64) -> Result<(), MemberError> {
        let mut metrics = self.raft().metrics();
        let wanted = metrics.borrow_watched().last_log_index;
        let waiting = async {
            loop {
                {
                    let metrics = metrics.borrow_watched();
                    let matched = metrics.replication.as_ref().and_then(|all| all.get(&raft_id));
                    if matched.is_some_and(|matched| matched.as_ref().map(|log_id| log_id.index) >= wanted) {
                        return Ok(());
                    }
                    if metrics.state != openraft::ServerState::Leader {
                        return Err(Unavailable::NoLeader);
                    }
                }
                let ended = |_closed| Unavailable::Stopped("Raft ended".to_owned());
                metrics.changed().await.map_err(ended)?;
            }
        };
        let waited = tokio::time::timeout(CATCH_UP, waiting).await;
        waited
            .unwrap_or(Err(Unavailable::Deadline))
            .map_err(MemberError::Unavailable)
    }

    /// Makes a learner vote; does nothing where it votes already.
    ///
    /// # Errors
    /// As `add_learner`.
    pub async fn promote(&self, by: &Principal, raft_id: u64) -> Result<(), MemberError> {
        let _turn = self.membership_turn().lock_owned().await;
        if self.voters().contains(&raft_id) && !self.status().membership_changing {
            return Ok(());
        }
        if self.status().member(raft_id).is_none() {
            return Err(MemberError::Unknown(format!("Raft id {raft_id}")));
        }
        self.caught_up(raft_id).await?;
        let mut voters = self.voters();
        voters.insert(raft_id);
        self.would_decide(&voters).await?;
        let change = ChangeMembers::AddVoterIds(BTreeSet::from([raft_id]));
        self.change(by, change, &Members::promoting(raft_id)).await
    }

    /// Removes a member, voter or not. Refused where those that would be left could not decide anything now or are one
    /// alone, unless it is forced.
    ///
    /// # Errors
    /// As `add_learner`; the remaining voters do not reach a quorum.
    pub async fn remove(
        &self,
        by: &Principal,
        raft_id: u64,
        force: Force,
        why: &str,
    ) -> Result<(), MemberError> {
        let _turn = self.membership_turn().lock_owned().await;
        let one = BTreeSet::from([raft_id]);
        let mut voters = self.voters();
        let change = if voters.remove(&raft_id) {
            if force == Force::No {
                if voters.len() == 1 {
                    let why =
                        "one voter would be left, and what it loses is lost: add another first, or force it";
                    return Err(MemberError::Refused(why.to_owned()));
                }
                self.would_decide(&voters).await?;
                self.would_remember(&voters, raft_id).await?;
            }
            ChangeMembers::RemoveVoters(one)
        } else {
            ChangeMembers::RemoveNodes(one)
        };
        self.change(by, change, &Members::removing(raft_id, force == Force::Yes, why))
            .await
    }

    /// Makes sure that these voters could decide the next entry: a majority of them answers and has nearly all of this
    /// leader's log. One that is still catching up commits nothing, however lively it answers.
    async fn would_decide(&self, voters: &BTreeSet<u64>) -> Result<(), MemberError> {
        let status = self.status();
        let members = status
            .members
            .iter()
            .filter(|member| voters.contains(&member.raft_id));
        let asking = members.map(async |known| {
            let near = known.matched.saturating_add(BEHIND_MAX) >= status.last_log;
            if known.raft_id == self.raft_id() {
                return None;
            }
            let answers = self.hello_of(known, HELLO).await.is_some();
            match (answers, near) {
                (true, true) => None,
                (true, false) => Some(format!("{} is still catching up", known.member.name)),
                (false, _) => Some(format!("{} does not answer", known.member.name)),
            }
        });
        let missing: Vec<String> = futures::future::join_all(asking)
            .await
            .into_iter()
            .flatten()
            .collect();
        let able = voters.len().saturating_sub(missing.len());
        if able > voters.len() / 2 {
            return Ok(());
        }
        Err(MemberError::Refused(format!(
            "{able} of the {} voters that there would be could decide anything now, which is no quorum ({}): if \
             that is the one to remove, name it; else see to it first. Forced, nothing is decided until it is back",
            voters.len(),
            missing.join(", ")
        )))
    }

    /// Makes sure that most of those that are left have the whole audit chain, where the one that goes has it: a node that joined
    /// fetches what happened long ago, which takes a while.
    async fn would_remember(&self, voters: &BTreeSet<u64>, leaving: u64) -> Result<(), MemberError> {
        let heard = self.hear(HELLO).await;
        let has_all = |raft_id: &u64| {
            let mut answer = heard.iter().filter(|node| node.halt_epoch.is_some());
            answer.any(|node| node.raft_id == *raft_id && node.missing_entries == 0)
        };
        let able = voters.iter().filter(|raft_id| has_all(raft_id)).count();
        if able > voters.len() / 2 || !has_all(&leaving) {
            return Ok(());
        }
        Err(MemberError::Refused(format!(
            "{able} of the {} voters that there would be have the whole audit chain: wait until `haltgate status` no longer says \
             that others fetch it, or force it",
            voters.len()
        )))
    }

    /// Finishes a change of the voters that whoever began it did not: both sets of a change under way are needed for
    /// every decision, so a cluster must not stay there.
    pub(crate) async fn finish_change(&self) -> Result<(), MemberError> {
        let Ok(_turn) = self.membership_turn().try_lock_owned() else {
            return Ok(());
        };
        let wanted = {
            let metrics = self.raft().metrics();
            let metrics = metrics.borrow_watched();
            let sets = metrics.membership_config.membership().get_joint_config();
            match sets.as_slice() {
                [_, .., wanted] => wanted.clone(),
                [] | [_] => return Ok(()),
            }
        };
        let by = Principal::of_cluster(format!("node/{}", self.member().name));
        let words = format!("finish change to {wanted:?}");
        tracing::warn!(?wanted, "finishing a change of members that was left half-way");
        self.change(&by, ChangeMembers::ReplaceAllVoters(wanted), &words)
            .await
    }

    /// Hands leadership to another voter, the one named or any, and waits until it leads.
    ///
    /// # Errors
    /// This node does not lead, or nobody took over in time.
    pub async fn transfer_leader(&self, to: Option<u64>, within: Duration) -> Result<u64, MemberError> {
        let status = self.status();
        if !status.leads() {
            return Err(Unavailable::NoLeader.into());
        }
        let to = match to {
            // Also where the order comes again, to whom it has made the leader.
            Some(to) if to == self.raft_id() => return Ok(to),
            Some(to) => to,
            None => self.await_successor().await?,
        };
        match status.members.iter().find(|member| member.raft_id == to) {
            None => return Err(MemberError::Unknown(format!("Raft id {to}"))),
            // This leader would stop leading, for one that cannot.
            Some(learner) if !learner.voter => {
                let why = format!("{} has no vote yet: promote it first", learner.member.name);
                return Err(MemberError::Refused(why));
            }
            Some(_) => {}
        }
        self.raft()
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(|fatal| Unavailable::Stopped(fatal.to_string()))?;
        let mut changed = self.changed();
        let moved = changed.wait_for(|now| now.term > status.term && now.leader.is_some());
        match tokio::time::timeout(within, moved).await {
            // The other lost, or handed back at once, as one does whose key nobody has vouched for yet: ask again.
            Ok(Ok(now)) if now.leads() => Err(Unavailable::NoLeader.into()),
            Ok(Ok(now)) => Ok(now.leader.as_ref().map_or(0, |(leader, _)| *leader)),
            Ok(Err(_closed)) => Err(Unavailable::Stopped("the status watcher ended".to_owned()).into()),
            Err(_elapsed) => Err(Unavailable::Deadline.into()),
        }
    }

    async fn await_successor(&self) -> Result<u64, MemberError> {
        let (mut status, until) = (self.changed(), tokio::time::Instant::now() + FIRST_ANSWERS);
        while self.status().leads() {
            if let Some(successor) = self.successor() {
                return Ok(successor);
            }
            let news = tokio::time::timeout_at(until, status.changed());
            if self.status().members.len() == 1 || !matches!(news.await, Ok(Ok(()))) {
                let why = "there is no other voter that answers and is near";
                return Err(MemberError::Refused(why.to_owned()));
            }
        }
        Err(Unavailable::NoLeader.into())
    }

    /// Goes on with a newer version of the machine's rules, once every member has said that it has it; the newest of
    /// this binary where none is named. Gives the version and where it is active from.
    ///
    /// # Errors
    /// A member does not answer or lacks the version, or the membership changed meanwhile.
    pub async fn activate_version(
        &self,
        by: &Principal,
        version: Option<u32>,
    ) -> Result<(u32, u64), MemberError> {
        let _turn = self.membership_turn().lock_owned().await;
        let version = version.unwrap_or(self.options().machine_version);
        let known = self.status().members;
        let asking = known.iter().map(async |known| {
            if known.raft_id == self.raft_id() {
                return Some(self.options().machine_version);
            }
            Some(self.hello_of(known, HELLO).await?.machine_version)
        });
        let answers = futures::future::join_all(asking).await;
        for (known, newest) in known.iter().zip(answers) {
            match newest {
                Some(newest) if newest >= version || Bug::VersionGateOff.is_planted() => {}
                Some(newest) => {
                    return Err(MemberError::Refused(format!(
                        "{} has no version above {newest}: start a release there that has version {version}",
                        known.member
                    )));
                }
                None => {
                    return Err(MemberError::Unreachable {
                        member: known.member.clone(),
                        why: format!("whether it has version {version} is not known"),
                    });
                }
            }
        }
        let mut members: Vec<u64> = known.iter().map(|known| known.raft_id).collect();
        members.sort_unstable();
        let activate = Command::ActivateVersion(ActivateVersion {
            by: by.clone(),
            version,
            members,
        });
        match self.propose(activate, Priority::Urgent, FOUNDING).await? {
            Reply::Done(place) => Ok((version, place.log_index)),
            Reply::Refused(refusal) => Err(MemberError::Refused(refusal.to_string())),
            other => Err(MemberError::Refused(format!("{other:?}"))),
        }
    }

    /// Asks every member how it stands; one that does not answer is listed, too.
    pub async fn hear(&self, within: Duration) -> Vec<MemberReport> {
        let asking = self.status().members.into_iter().map(|known| async move {
            let said = if known.raft_id == self.raft_id() {
                Some((self.progress().halt_epoch, self.missing_entries()))
            } else {
                let hello = self.hello_of(&known, within).await;
                hello.map(|hello| (hello.halt_epoch, hello.missing_entries))
            };
            MemberReport {
                raft_id: known.raft_id,
                member: known.member,
                halt_epoch: said.map(|(halt_epoch, _)| halt_epoch),
                missing_entries: said.map_or(0, |(_, missing)| missing),
            }
        });
        futures::future::join_all(asking).await
    }

    /// Takes a cluster's id; refuses where the node belongs to another.
    pub(crate) fn adopt(&self, cluster_id: &str) -> Result<(), StoreError> {
        self.owner().set_cluster_id(cluster_id)
    }

    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        self.status()
            .members
            .iter()
            .filter(|member| member.voter)
            .map(|member| member.raft_id)
            .collect()
    }

    pub(crate) async fn change(
        &self,
        by: &Principal,
        change: ChangeMembers<u64, Member>,
        words: &str,
    ) -> Result<(), MemberError> {
        self.record(by, words.to_owned()).await?;
        self.once_committed(|| self.raft().change_membership(change.clone(), false))
            .await?;
        Ok(())
    }

    /// Makes a change once the one before it is committed: Raft takes one at a time.
    async fn once_committed<T, F>(&self, change: impl Fn() -> F) -> Result<T, MemberError>
    where
        F: Future<Output = Result<T, RaftError<store::Raft, ClientWriteError<store::Raft>>>>,
    {
        let deadline = Instant::now() + FOUNDING;
        loop {
            match change().await {
                Ok(changed) => return Ok(changed),
                Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_),
                ))) if Instant::now() < deadline => tokio::time::sleep(AGAIN).await,
                Err(error) => return Err(MemberError::Refused(error.to_string())),
            }
        }
    }

    /// Puts a change that Raft is about to make into the audit log: whatever cuts it short, the chain says who wanted it.
    async fn record(&self, by: &Principal, change: String) -> Result<(), MemberError> {
        let command = Command::Members(Members {
            by: by.clone(),
            change,
        });
        match self.propose_until(&command, Instant::now() + FOUNDING).await? {
            // What is not recorded is not done. A cluster that is being founded has no chain yet.
            Reply::Refused(refusal) if refusal != Refusal::NotInitialized => {
                Err(MemberError::Refused(refusal.to_string()))
            }
            _ => Ok(()),
        }
    }

    /// Proposes again where there was no leader or no quorum: right after a change of membership, a leader has not
    /// heard from a quorum of the new one yet.
    pub(crate) async fn propose_until(
        &self,
        command: &Command,
        deadline: Instant,
    ) -> Result<Reply, Unavailable> {
        loop {
            match self.propose(command.clone(), Priority::Urgent, FOUNDING).await {
                Ok(reply) => return Ok(reply),
                Err(unavailable) if Instant::now() > deadline => return Err(unavailable),
                Err(_) => tokio::time::sleep(AGAIN).await,
            }
        }
    }
}
