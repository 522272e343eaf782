//! Constructs a node's components and starts its background tasks.

use std::sync::Arc;

use haltgate_audit::Signer;
use haltgate_store::{Member, StateReader, Store};
use openraft_rt::deterministic_rng::DeterministicRng;
use openraft_rt_tokio::TokioRuntime;

use crate::audit_log::AuditLog;
use crate::audit_signing_key::SigningKey;
use crate::error::StartError;
use crate::health::disk_space::DiskAdmission;
use crate::health::fast_failover::FastFailover;
use crate::health::leader_transfer::LeaderTransfer;
use crate::health::monitor::Monitor;
use crate::linearizable_read::LinearizableReader;
use crate::membership::bootstrap::Bootstrapper;
use crate::membership::change::Membership;
use crate::node::{Components, Node};
use crate::peer_auth::PeerAuthorizer;
use crate::pending_call_params::ParamsReplicator;
use crate::proposal::batcher::Batcher;
use crate::proposal::forward_stream;
use crate::proposal::submit::Submitter;
use crate::raft_config::Options;
use crate::recorded_arguments::ArgumentRecorder;
use crate::replica::Replica;
use crate::supervisor::Supervisor;
use crate::tasks::audit_retention::{ArchiveHealth, RetentionPolicy, RetentionTask};
use crate::tasks::heartbeat_buffer::HeartbeatBuffer;
use crate::tasks::snapshot_scheduler::SnapshotScheduler;
use crate::tasks::{audit_history, maintenance};
use crate::time::clock_and_entropy::{Clock, Entropy};
use crate::time::cluster_clock::ClusterClock;
use crate::transport::connection::{ConnectionPool, Connector};
use crate::transport::local_identity::LocalIdentity;
use crate::transport::peer_client::Peers;
use crate::watch_relay::WatchRelay;

/// The configuration and dependencies of a node.
#[expect(missing_debug_implementations, reason = "holds a private key")]
pub struct Setup {
    /// This node's name and addresses.
    pub member: Member,
    /// The members listed in the configuration file. The node accepts Raft messages from them even
    /// if they are not in the membership that it has stored.
    pub configured_members: Vec<Member>,
    /// The Raft log, the state and the other persistent data.
    pub store: Store,
    /// Raft timings and log limits.
    pub options: Options,
    /// Opens connections to other nodes.
    pub connector: Arc<dyn Connector>,
    /// This node's wall clock.
    pub clock: Arc<dyn Clock>,
    /// The source of all randomness.
    pub entropy: Arc<dyn Entropy>,
    /// Signs the audit log while this node is the leader.
    pub signer: Signer,
    /// How the audit log is archived and pruned, or `None` to keep all of it on this node.
    pub retention: Option<RetentionPolicy>,
}

impl Node {
    /// Starts Raft and the background tasks. Other nodes can reach this node once the caller serves
    /// [`Node::peer_service`].
    ///
    /// # Errors
    /// Fails if the store is unreadable or belongs to another node, or if the timings are
    /// inconsistent.
    pub async fn start(setup: Setup) -> Result<Self, StartError> {
        let (store, entropy, configured) = (setup.store, setup.entropy, setup.configured_members);
        let identity = LocalIdentity::new(store.identity, setup.member);
        check_data_dir_owner(&store.reader, &identity)?;
        let raft_id = identity.raft_id;
        let peers = Peers {
            identity,
            pool: ConnectionPool::new(setup.connector),
            progress: store.reader.progress(),
        };
        let config = Arc::new(setup.options.raft_config()?);
        // Election timeouts are seeded from the injected source so that simulations are repeatable.
        let starting = openraft::Raft::new(raft_id, config, peers.clone(), store.log, store.state);
        let raft = DeterministicRng::<TokioRuntime>::scope(entropy.number(), starting)
            .await
            .map_err(|error| StartError::Raft(error.to_string()))?;
        // After a crash, the membership is current only now that the log has been applied again.
        if let Err(error) = check_data_dir_owner(&store.reader, &peers.identity) {
            raft.shutdown().await.ok();
            return Err(error);
        }

        let tasks = Supervisor::default();
        let replica = Replica::start(raft, peers, setup.options, store.reader, &tasks);
        let clock = ClusterClock::new(&replica, setup.clock);
        let disk = DiskAdmission::new(&replica, store.disk_monitor);
        let transfer = Arc::new(LeaderTransfer {
            replica: replica.clone(),
            clock: clock.clone(),
            disk: disk.clone(),
        });
        let failover = FastFailover::new(&replica, &clock, &disk);
        let (queues, batcher) = Batcher::new(&replica, &clock, &entropy);
        let submitter = Submitter::new(&replica, &disk, queues);
        let key = SigningKey::new(&replica, setup.signer);
        let has_archive = setup
            .retention
            .as_ref()
            .is_some_and(|policy| policy.archive.is_some());
        let audit_log = AuditLog::new(replica.reader.clone(), store.history.clone(), has_archive);
        let archive_health = Arc::new(ArchiveHealth::default());
        let membership = Membership::new(&replica, &submitter, &audit_log);
        let watch_relay = WatchRelay::new(&replica);
        let session_heartbeats = Arc::new(HeartbeatBuffer::default());
        let snapshots = SnapshotScheduler::new(&replica, store.snapshots);
        let pending_params = ParamsReplicator::new(&replica, store.pending_params);
        let arguments = ArgumentRecorder::start(&replica, &clock, store.recorded_arguments, &tasks);
        let auth = PeerAuthorizer::new(&replica, &configured);
        let monitor = Arc::new(Monitor {
            replica: replica.clone(),
            clock: clock.clone(),
            disk: disk.clone(),
            transfer: transfer.clone(),
            configured,
        });
        tasks.spawn("the batcher", batcher.run());
        tasks.spawn("the leadership monitor", monitor.clone().run_leadership_loop());
        tasks.spawn("the peer monitor", monitor.run_peer_loop());
        tasks.spawn("the fast failover task", failover.clone().run());
        tasks.spawn("the forwarding task", forward_stream::run(submitter.clone()));
        tasks.spawn("the disk monitor", disk.clone().run());
        tasks.spawn(
            "the timer task",
            maintenance::run_timer_loop(submitter.clone(), clock.clone()),
        );
        tasks.spawn(
            "the sealing task",
            maintenance::run_seal_loop(submitter.clone(), key.clone(), transfer.clone()),
        );
        tasks.spawn(
            "the key registration task",
            maintenance::run_key_loop(submitter.clone(), key.clone()),
        );
        tasks.spawn(
            "the session heartbeat task",
            session_heartbeats.clone().run(submitter.clone()),
        );
        tasks.spawn("the snapshot scheduler", snapshots.clone().run());
        tasks.spawn(
            "the audit history task",
            audit_history::run(replica.clone(), store.history),
        );
        if let Some(policy) = setup.retention {
            let task = RetentionTask {
                policy,
                submitter: submitter.clone(),
                log: audit_log.clone(),
                health: archive_health.clone(),
            };
            tasks.spawn("the audit retention task", task.run());
        }
        tasks.spawn(
            "the parameter cleanup task",
            pending_params.clone().run_cleanup_loop(),
        );
        tasks.spawn(
            "the membership recovery task",
            membership.clone().run_recovery_loop(),
        );

        Ok(Self(Arc::new(Components {
            reads: LinearizableReader::start(&replica, &clock, &tasks),
            bootstrapper: Bootstrapper {
                replica: replica.clone(),
                submitter: submitter.clone(),
                key: key.clone(),
                entropy,
            },
            supervisor: tasks,
            replica,
            clock,
            failover,
            disk,
            transfer,
            submitter,
            key,
            membership,
            session_heartbeats,
            watch_relay,
            snapshots,
            audit_log,
            archive_health,
            pending_params,
            arguments,
            auth,
        })))
    }
}

/// Rejects a data directory whose Raft ID belongs to a member with a different name.
fn check_data_dir_owner(reader: &StateReader, identity: &LocalIdentity) -> Result<(), StartError> {
    let membership = reader.at(|view| view.membership().membership().clone())?;
    match membership.get_node(&identity.raft_id) {
        Some(stored) if stored.name != identity.member.name => Err(StartError::WrongNode {
            stored: stored.name.clone(),
            configured: identity.member.name.clone(),
        }),
        Some(_) | None => Ok(()),
    }
}
