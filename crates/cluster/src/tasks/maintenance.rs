//! What the leader sees to by itself: due work, seals, snapshots; and what every node sees to: its signing
//! key, and the heartbeats it collects.

use std::time::Duration;

use audit::Signer;
use audit::seal::SEAL_ENTRIES_MAX;
use machine::command::{RecordHeartbeats, RegisterKey};
use machine::{Command, Refusal, Reply};
use store::{Bug, StateReader};
use tokio::time::Instant;

use crate::health::disk_space::WriteClass;
use crate::node::Node;
use crate::proposal::batcher::Priority;

/// How often the leader looks for due work: a tenth of the shortest span that it serves.
const DUE_EVERY: Duration = Duration::from_millis(250);
/// Of the time that due work takes where much is due at once, so many times as much is left to others: a follower that
/// was away has to do the same work, and catches up at all only because it need not rest.
const DUE_REST: u32 = 3;
/// How often heartbeats that came in are written down, of the 30 s between an agent's.
const SEEN_EVERY: Duration = Duration::from_secs(15);
/// Sessions in one such command.
const SEEN_MAX: usize = 2_048;
/// The pause between two seals where nothing waits, so that one covers many entries.
const SEAL_EVERY: Duration = Duration::from_millis(50);
/// Entries that one seal covers: some 12 ms of signing.
const SEAL_MAX: usize = 512;
/// How often leadership is handed on for the sake of a new key; where no known one is left, the new one signs all the same.
const HANDED_ON_MAX: u32 = 3;
/// How long a chore waits for its command.
const PATIENCE: Duration = Duration::from_secs(5);

pub(crate) async fn due(node: Node) {
    while node.is_running() {
        tokio::time::sleep(DUE_EVERY).await;
        while node.leads() && is_due(&node) {
            let began = Instant::now();
            // What fails now is due still at the next look.
            match node.propose_here(Command::Due, Priority::Urgent).await {
                Ok(Reply::Due(true)) => tokio::time::sleep(began.elapsed() * DUE_REST).await,
                Ok(_) | Err(_) => break,
            }
        }
    }
}

fn is_due(node: &Node) -> bool {
    node.log_time()
        .is_some_and(|now| node.reader().is_due(now).unwrap_or(false))
}

/// Signs what is unsigned, in bulk, off the path of any call.
pub(crate) async fn seal(node: Node) {
    let mut progress = node.reader().progress();
    let mut signer = node.0.signer.subscribe();
    let mut handed_on = 0;
    while node.is_running() {
        // An auditor takes a new key's word once a known one has signed that it came: that is another node's to do.
        if node.leads()
            && handed_on < HANDED_ON_MAX
            && let Some(known) = node.who_vouches()
        {
            handed_on += 1;
            let _moved = node.transfer_leader(Some(known), PATIENCE).await;
            tokio::time::sleep(DUE_EVERY).await;
            continue;
        }
        if node.leads() && node.is_key_retired() {
            // It is about to have another, unless that comes from elsewhere.
            if tokio::time::timeout(PATIENCE, signer.changed()).await.is_err() {
                tracing::warn!(
                    "this leader's signing key was retired: leadership goes to a node that can sign"
                );
                // Where nobody can take over, the chain waits for its seals.
                let _moved = node.transfer_leader(None, PATIENCE).await;
            }
            continue;
        }
        match seal_next(&node).await {
            // More than one seal covers are waiting: signing keeps up with whatever is decided.
            Some(SEAL_MAX..) => continue,
            Some(_) => handed_on = 0,
            // Nothing to seal until something is applied, or until this node leads.
            None => tokio::select! {
                changed = progress.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(DUE_EVERY) => {}
            },
        }
        tokio::time::sleep(SEAL_EVERY).await;
    }
}

/// Seals the next range; says how many entries it has.
async fn seal_next(node: &Node) -> Option<usize> {
    if !node.leads() {
        return None;
    }
    let (reader, signer) = (node.reader().clone(), node.signer());
    let signing = node.reader().run(move || next_seal(&reader, &signer));
    let seal = signing.await.ok()??;
    let entries = seal.to.saturating_sub(seal.from).saturating_add(1);
    // A refusal says that another seal came first: the next look finds where it ended.
    let sealed = node.propose_here(Command::Seal(seal), Priority::Urgent).await;
    sealed
        .ok()
        .map(|_| usize::try_from(entries).unwrap_or(usize::MAX))
}

fn next_seal(reader: &StateReader, signer: &Signer) -> Option<audit::Seal> {
    let chain = reader.chain().ok()??;
    if chain.sealed_to >= chain.head.sequence {
        return None;
    }
    let keys = reader.keys().ok()?;
    let key = keys.signing(signer.key_id(), chain.head.sequence).ok()?;
    // A key vouches for nothing that ends before it was known, so its first seal reaches up to there.
    let until_known = key.registered_at.saturating_sub(chain.sealed_to);
    let most = usize::try_from(until_known.min(SEAL_ENTRIES_MAX))
        .ok()?
        .max(SEAL_MAX);
    let entries = reader.entries(chain.sealed_to.saturating_add(1), most).ok()?;
    audit::seal(signer, &entries).ok()
}

/// Makes this node's public key known, and each that takes its place.
pub(crate) async fn register_key(node: Node) {
    let mut signers = node.0.signer.subscribe();
    while node.is_running() {
        let signer = signers.borrow_and_update().clone();
        if is_key_settled(&node, &signer).await {
            // Whoever changes it lives as long as the node.
            let _ended = signers.changed().await;
        } else {
            tokio::time::sleep(DUE_EVERY).await;
        }
    }
}

/// Whether the key is known by now, or is refused for good.
async fn is_key_settled(node: &Node, signer: &Signer) -> bool {
    let keys = node.reader().keys();
    if keys.is_ok_and(|keys| keys.signing(signer.key_id(), u64::MAX).is_ok()) {
        return true;
    }
    if !node.reader().chain().is_ok_and(|chain| chain.is_some()) {
        return false;
    }
    let command = RegisterKey {
        node: node.member().name.clone(),
        public: signer.public(),
    };
    let registered = node.propose(Command::RegisterKey(command), Priority::Urgent, PATIENCE);
    match registered.await {
        Ok(Reply::Done(_)) => true,
        Ok(Reply::Refused(refusal)) if refusal != Refusal::NotInitialized => {
            tracing::error!(%refusal, "this node's signing key is refused: it seals nothing");
            true
        }
        Ok(_) | Err(_) => false,
    }
}

pub(crate) async fn write_seen(node: Node) {
    while node.is_running() {
        tokio::time::sleep(SEEN_EVERY).await;
        // What is not taken out stays noted until there is room.
        while node.has_room_for(WriteClass::Upkeep).is_ok() {
            let sessions = node.heard().take(SEEN_MAX);
            if sessions.is_empty() {
                break;
            }
            let seen = sessions.clone();
            let command = Command::RecordHeartbeats(RecordHeartbeats { sessions });
            if node.propose(command, Priority::Call, PATIENCE).await.is_err() {
                seen.into_iter().for_each(|session| node.heard().note(session));
                break;
            }
        }
    }
}

/// Finishes changes of members that were left half-way, by whoever leads.
pub(crate) async fn finish_changes(node: Node) {
    while node.is_running() {
        tokio::time::sleep(Duration::from_secs(1)).await;
        if node.leads()
            && node.status().membership_changing
            && !Bug::JointStepLost.is_planted()
            && let Err(error) = node.finish_change().await
        {
            tracing::warn!(%error, "a change of members could not be finished yet");
        }
    }
}
