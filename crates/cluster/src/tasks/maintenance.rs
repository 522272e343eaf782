//! Background tasks that propose the cluster's own commands.
//!
//! - The leader fires the state machine's expired timers, such as the expiry of an approval
//!   request.
//! - The leader seals the audit log, which means that it signs each range of new entries.
//! - Every node registers its public signing key (see `audit_signing_key`).

use std::sync::Arc;
use std::time::Duration;

use haltgate_audit::seal::SEAL_ENTRIES_MAX;
use haltgate_audit::{ChainHead, Seal, Signer};
use haltgate_state_machine::command::RegisterKey;
use haltgate_state_machine::{Command, Refusal, Reply};
use haltgate_store::StateReader;
use tokio::time::Instant;

use crate::audit_signing_key::SigningKey;
use crate::health::leader_transfer::LeaderTransfer;
use crate::proposal::batcher::Priority;
use crate::proposal::submit::Submitter;
use crate::replica::Replica;
use crate::time::cluster_clock::ClusterClock;

/// How often the tasks check for work. This is a tenth of the shortest timer duration.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Throttles the processing of a backlog of expired timers. After each batch, the leader pauses for
/// the time that the batch took, multiplied by this factor. The pause leaves time for other
/// commands and lets a lagging follower catch up.
const TIMER_PAUSE_FACTOR: u32 = 3;
/// The longest such pause. Under full load, a batch spends most of its time waiting behind calls.
/// Without this limit, the rows of ended sessions would be deleted more slowly than calls add rows.
const TIMER_PAUSE_MAX: Duration = Duration::from_millis(25);
/// The pause between seals if there is no backlog, so that each seal covers many entries.
const SEAL_INTERVAL: Duration = Duration::from_millis(50);
/// The usual maximum number of entries in a seal. A node reads the whole range to sign a single
/// entry on request, and a verifier may be able to locate tampering only to within a range.
const SEAL_BATCH_SIZE: u64 = 512;
/// How many times a leader with an untrusted key tries to transfer leadership before it signs with
/// that key anyway.
const MAX_ENDORSEMENT_TRANSFERS: u32 = 3;
/// How long a task waits for a proposal, a leadership transfer or a replacement key.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Fires expired timers while this node is the leader.
pub(crate) async fn run_timer_loop(submitter: Arc<Submitter>, clock: Arc<ClusterClock>) {
    let replica = &submitter.replica;
    let has_expired = |now| replica.reader.is_due(now).unwrap_or(false);
    while replica.is_running() {
        tokio::time::sleep(POLL_INTERVAL).await;
        while replica.leadership.is_leader() && clock.log_time().is_some_and(has_expired) {
            let started = Instant::now();
            // After a failure, the timers are still expired at the next poll.
            match submitter.propose_as_leader(Command::FireTimers).await {
                // `true` means that more timers have expired than one command could fire.
                Ok(Reply::TimersFired(true)) => {
                    tokio::time::sleep(TIMER_PAUSE_MAX.min(started.elapsed() * TIMER_PAUSE_FACTOR)).await
                }
                Ok(_) | Err(_) => break,
            }
        }
    }
}

/// Seals new audit entries in batches while this node is the leader, so that requests never wait
/// for a signature.
pub(crate) async fn run_seal_loop(
    submitter: Arc<Submitter>,
    key: Arc<SigningKey>,
    transfer: Arc<LeaderTransfer>,
) {
    let replica = &submitter.replica;
    let mut progress = replica.reader.progress();
    let mut key_changes = key.subscribe();
    // The number of attempts to hand leadership to a trusted node since the last regular seal.
    let mut transfers = 0;
    while replica.is_running() {
        // Auditors trust a new key only after a trusted key has sealed its registration, so a node
        // with a trusted key must be the leader first.
        if replica.leadership.is_leader()
            && transfers < MAX_ENDORSEMENT_TRANSFERS
            && let Some(endorser) = key.required_endorser()
        {
            transfers += 1;
            let _best_effort = transfer.transfer(Some(endorser), STEP_TIMEOUT).await;
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        if replica.leadership.is_leader() && key.is_retired() {
            // The server soon generates a replacement, unless the key is managed externally.
            let replaced = tokio::time::timeout(STEP_TIMEOUT, key_changes.changed()).await;
            if replaced.is_err() {
                tracing::warn!("this leader's signing key was retired; transferring leadership");
                // If no other node can take over, new entries remain unsealed for now.
                let _best_effort = transfer.transfer(None, STEP_TIMEOUT).await;
            }
            continue;
        }
        match seal_next_range(replica, &key, &submitter).await {
            // There is a backlog, so skip the pause to keep up with the log.
            Some(SEAL_BATCH_SIZE..) => continue,
            Some(_) => transfers = 0,
            // There is nothing to seal until an entry is applied or this node becomes the leader.
            None => tokio::select! {
                changed = progress.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            },
        }
        tokio::time::sleep(SEAL_INTERVAL).await;
    }
}

/// Signs and proposes the next seal, and returns the number of entries that it covers. Returns
/// `None` if this node is not the leader, has nothing that it can sign, or fails to propose the
/// seal.
async fn seal_next_range(replica: &Replica, key: &SigningKey, submitter: &Submitter) -> Option<u64> {
    if !replica.leadership.is_leader() {
        return None;
    }
    let (reader, signer) = (replica.reader.clone(), key.signer());
    let signing = replica.reader.run(move || sign_next_range(&reader, &signer));
    let seal = signing.await.ok()??;
    let entries = u64::try_from(seal.entry_count()).ok()?;
    // A refusal means that another seal was committed first. The next attempt starts after it.
    submitter.propose_as_leader(Command::Seal(seal)).await.ok()?;
    Some(entries)
}

/// Signs the oldest entries that have no seal. Returns `None` if there are none, if the key is
/// unregistered or retired, or if reading or signing fails.
fn sign_next_range(reader: &StateReader, signer: &Signer) -> Option<Seal> {
    let chain = reader.chain().ok()??;
    // `sealed_to` is the last signed entry, and `head` is the last entry of the audit log.
    if chain.sealed_to >= chain.head.sequence {
        return None;
    }
    let keys = reader.keys().ok()?;
    let key = keys.signing(signer.key_id(), chain.head.sequence).ok()?;
    // The first seal that a key signs must include the entry that registered the key. Enlarge the
    // batch if that is necessary to reach this entry.
    let until_registration = key.registered_at.saturating_sub(chain.sealed_to);
    let count = until_registration.clamp(SEAL_BATCH_SIZE, SEAL_ENTRIES_MAX);
    let to = chain.sealed_to.saturating_add(count);
    // The state machine computed the links, so only the hash of the last entry is needed.
    let last = match to < chain.head.sequence {
        true => ChainHead::at(&reader.entry(to).ok()??),
        false => chain.head,
    };
    Some(Seal::sign(signer, chain.sealed_to.saturating_add(1), &last))
}

/// Registers this node's public key, and every key that replaces it.
pub(crate) async fn run_key_loop(submitter: Arc<Submitter>, key: Arc<SigningKey>) {
    let mut key_changes = key.subscribe();
    while submitter.replica.is_running() {
        let signer = key_changes.borrow_and_update().clone();
        if register_key(&submitter.replica, &submitter, &signer).await {
            // The channel cannot close, because `key` holds its sender.
            let _never_closed = key_changes.changed().await;
        } else {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Tries to register a key. Returns `true` if the key is now registered or was permanently refused,
/// and `false` if the caller should retry.
async fn register_key(replica: &Replica, submitter: &Submitter, signer: &Signer) -> bool {
    let keys = replica.reader.keys();
    // The key is registered and not retired if it may sign any future sequence number.
    if keys.is_ok_and(|keys| keys.signing(signer.key_id(), u64::MAX).is_ok()) {
        return true;
    }
    // Wait until the cluster has been initialized, which creates the audit log.
    if !replica.reader.chain().is_ok_and(|chain| chain.is_some()) {
        return false;
    }
    let command = Command::RegisterKey(RegisterKey {
        node: replica.member().name.clone(),
        public: signer.public(),
    });
    match submitter.propose(command, Priority::Urgent, STEP_TIMEOUT).await {
        Ok(Reply::Done(_)) => true,
        Ok(Reply::Refused(refusal)) if refusal != Refusal::NotInitialized => {
            tracing::error!(%refusal, "the cluster refused this node's signing key, so this node cannot sign the audit log");
            true
        }
        Ok(_) | Err(_) => false,
    }
}
