//! Tests that a read blocks neither writes nor other reads.
//!
//! The node runs on real threads, because the simulation has only one and cannot show a deadlock.

use std::io;
use std::sync::{Arc, mpsc};
use std::task::{Context, Waker};
use std::time::Duration;

use haltgate_audit::Signer;
use haltgate_cluster::{
    BootstrapConfig, Connecting, Connector, Node, Options, Priority, Setup, SystemClock, SystemEntropy,
};
use haltgate_state_machine::command::{Principal, RecordAuthFailure};
use haltgate_state_machine::{Command, Guard};
use haltgate_store::{Member, MemoryNode, Store};
use tests::sim::member;

const TIMEOUT: Duration = Duration::from_secs(60);

/// If a read blocked writes, a slow query would delay the kill switch. A query that also asked for
/// the node's progress would deadlock the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_complete_during_a_linearizable_read() {
    let node = Box::pin(start_single_node()).await;
    let reading = node.read(TIMEOUT, |_view| {
        let (sender, receiver) = mpsc::channel();
        let writer = node.clone();
        tokio::spawn(async move {
            // Two writes are needed, in case the first is acknowledged before it blocks.
            for _ in 0..2 {
                let reply = writer.propose(any_write(), Priority::Call, TIMEOUT);
                reply.await.unwrap();
            }
            sender.send(()).unwrap();
        });
        receiver.recv_timeout(TIMEOUT / 2).is_ok()
    });
    assert!(reading.await.unwrap(), "the read blocked the writes");
}

/// The tasks of an overloaded tenant wait a long time between two polls.
#[tokio::test]
async fn stalled_read_does_not_block_other_reads() {
    let node = Box::pin(start_single_node()).await;
    let mut stalled = Box::pin(node.read(TIMEOUT, |_view| ()));
    let mut context = Context::from_waker(Waker::noop());
    assert!(stalled.as_mut().poll(&mut context).is_pending());
    node.read(TIMEOUT, |_view| ()).await.unwrap();
}

async fn start_single_node() -> Node {
    let node = Node::start(Setup {
        member: member("n1"),
        configured_members: vec![member("n1")],
        store: Store::in_memory(&MemoryNode::new(1), haltgate_store::Options::default()).unwrap(),
        options: Options::default(),
        connector: Arc::new(NoPeers),
        clock: Arc::new(SystemClock::default()),
        entropy: Arc::new(SystemEntropy),
        signer: Signer::from_seed(&[1; 32]),
        retention: None,
    });
    let node = node.await.unwrap();
    let config = BootstrapConfig {
        by: Principal::cluster_wide("cluster/admin/test"),
        members: vec![member("n1")],
        default_guard: Guard::default(),
        allow_unbudgeted_organizations: false,
    };
    node.bootstrap(config, TIMEOUT).await.unwrap();
    node
}

fn any_write() -> Command {
    Command::RecordAuthFailure(RecordAuthFailure {
        by: Principal::cluster_wide("org/acme/agent/bot-1"),
        rpc: "Halts.Engage".to_owned(),
        reason: "role".to_owned(),
        repeats: 0,
        others: 0,
    })
}

struct NoPeers;

impl Connector for NoPeers {
    fn connect(&self, _peer: &Member) -> Connecting {
        Box::pin(async { Err(io::ErrorKind::NotConnected.into()) })
    }
}
