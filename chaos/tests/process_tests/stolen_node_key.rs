//! Tests an attacker that has stolen a follower's certificate and key, and forwards forged commands
//! to the leader.
//!
//! With `require_signed_commands`, administrative commands that loosen a restriction must be signed
//! with the user's own key, so a node's key is not enough to forge them.
//!
//! The trust store lists the CAs whose users may sign commands.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use chaos::cluster::{Cluster, WAIT_TIMEOUT, haltgate};
use chaos::grpc_requests::{put_guard, register, search_call};
use haltgate_audit::signed_command::{Proof, Signature, Statement};
use haltgate_client::{Credentials, request_id};
use haltgate_decision::{Digest, OrganizationId, RequestId};
use haltgate_state_machine::command::{
    ApprovalDecision, BudgetAction, BudgetSettings, ChangeBudget, Decide, Engage, HaltMode, Principal,
    PutGuard, RecordMembership, Release, Request, SetAuthorities,
};
use haltgate_state_machine::{Command, Guard, Reply};
use haltgate_wire::proto::haltgate::peer::v1 as peer;
use haltgate_wire::proto::haltgate::peer::v1::peer_client::PeerClient;
use haltgate_wire::proto::shackle::v1 as sp;
use serde_json::Value;
use tonic::transport::Channel;

use crate::hostile_clients_and_peers::channel;

const ROOT: &str = "cluster/admin/root";

struct Attacker {
    /// A connection to the leader's peer port.
    leader: PeerClient<Channel>,
    /// The follower that the attacker impersonates.
    sender: peer::Sender,
    stolen: Credentials,
}

impl Attacker {
    fn with_follower_key(cluster: &Cluster) -> Self {
        let leader = cluster.wait_for_leader();
        let node = (leader + 1) % 3;
        let file = |extension| cluster.dir().join(format!("node-{}.{extension}", node + 1));
        let stolen = Credentials {
            cert: file("crt"),
            key: file("key"),
            ..cluster.credentials("agent")
        };
        let status = cluster.status(node, false).unwrap();
        let raft_id = &status["raft_id"];
        let sender = peer::Sender {
            cluster_id: status["cluster_id"].as_str().unwrap().to_owned(),
            raft_id: raft_id
                .as_u64()
                .unwrap_or_else(|| raft_id.as_str().unwrap().parse().unwrap()),
            node: (node + 1).to_string(),
            to_raft_id: 0,
        };
        Self {
            leader: PeerClient::new(channel(&cluster.peer(leader), &stolen)),
            sender,
            stolen,
        }
    }

    async fn try_forward(&mut self, command: &Command) -> Result<peer::ForwardResponse, tonic::Status> {
        let request = peer::ForwardRequest {
            sender: Some(self.sender.clone()),
            command: haltgate_state_machine::row::bytes(command).into(),
            deadline_ms: 10_000,
            urgent: true,
            traceparent: String::new(),
        };
        Ok(self.leader.forward(request).await?.into_inner())
    }

    async fn submit(&mut self, command: &Command) -> Reply {
        let outcome = self.try_forward(command).await.unwrap().outcome;
        let reply = outcome.and_then(|outcome| match outcome {
            peer::forward_response::Outcome::Reply(reply) => minicbor::decode(&reply).ok(),
            _ => None,
        });
        reply.unwrap()
    }
}

fn request() -> Request {
    Request {
        id: RequestId::parse(&request_id()).unwrap(),
        payload: Digest::sha256(b"forged"),
    }
}

fn last_entry_of_kind<'c>(chain: &'c [Value], kind: &str) -> &'c Value {
    chain.iter().rfind(|entry| entry["kind"] == kind).unwrap()
}

/// Returns six forged commands of different kinds, all of which require a signature. `info_digest`
/// is the hash of the approval request as an approver sees it.
fn forgeries(
    approval_id: &str,
    info_digest: &str,
    authorities: haltgate_audit::signed_command::TrustStore,
) -> [Command; 6] {
    let (root, reason) = (|| Principal::cluster_wide(ROOT), || "forged".to_owned());
    let approver = Principal {
        organization: OrganizationId::parse("acme").ok(),
        ..Principal::cluster_wide("org/acme/approver/ada")
    };
    let info_digest = haltgate_decision::unhex(info_digest).unwrap();
    [
        Command::Release(Release {
            by: root(),
            scope: "org/globex".parse().unwrap(),
            justification: reason(),
            request: request(),
            incident_id: String::new(),
            owner: None,
        }),
        Command::ChangeBudget(ChangeBudget {
            by: root(),
            target: "org/acme/budget/total".parse().unwrap(),
            action: BudgetAction::Set(Box::new(BudgetSettings {
                amount: Some("unlimited".to_owned()),
                ..Default::default()
            })),
            request: request(),
            justification: reason(),
        }),
        Command::Decide(Decide {
            by: approver,
            approval: haltgate_decision::ApprovalId::parse(approval_id).unwrap(),
            decision: ApprovalDecision::Approve,
            info_digest: Digest::from_slice(&info_digest).unwrap(),
            note: reason(),
            request: request(),
        }),
        Command::PutGuard(PutGuard {
            by: root(),
            scope: "org/acme".parse().unwrap(),
            guard: Guard::unlimited(),
            request: request(),
            justification: reason(),
        }),
        Command::RecordMembership(RecordMembership {
            by: root(),
            change: RecordMembership::promoting(7),
        }),
        Command::SetAuthorities(SetAuthorities {
            by: root(),
            authorities,
            justification: reason(),
            request: request(),
        }),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn stolen_node_key_cannot_forge_signed_commands() {
    let cluster = Cluster::launch(3, "[cluster]\nrequire_signed_commands = true\n");
    cluster.set_budget("org/acme", "5.00");
    let guard = sp::GuardConfig {
        hitl_mode: Some(sp::HitlMode::HitlAlways.into()),
        ..Default::default()
    };
    put_guard(&cluster, "org/acme", guard).await;
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let pending = cluster
        .client("agent")
        .timeout(WAIT_TIMEOUT)
        .pre_exec(search_call(&session, 1))
        .await
        .unwrap();
    cluster.cli_json("admin", &["kill", "engage", "org/globex", "--reason", "test"]);
    let shown = cluster.cli_json("approver", &["approvals", "show", &pending.approval_id]);
    let (approval_id, info_digest) = (pending.approval_id, shown["info_digest"].as_str().unwrap());
    cluster.wait_idle();
    let before = cluster.export_audit_chain(0);

    // The attacker can read the log, so it has the admin's certificate and a recent signature.
    let observed = Proof::parse(
        last_entry_of_kind(&before, "budget_set")["signed_command"]
            .as_str()
            .unwrap(),
    )
    .unwrap();
    // The first audit entry contains the cluster's trust store. One of the forgeries tries to
    // replace it with a copy that does not require signatures.
    let first =
        haltgate_audit::signed_command::AdminCommand::parse(before[0]["signed_command"].as_str().unwrap())
            .unwrap();
    let signing_disabled = haltgate_audit::signed_command::TrustStore {
        required: false,
        ..haltgate_audit::signed_command::TrustStore::from_command(&first).unwrap()
    };
    let (statement, signature) = observed.signed[0].clone();
    let mut attacker = Attacker::with_follower_key(&cluster);
    let commands = forgeries(&approval_id, info_digest, signing_disabled);
    for mut command in commands.clone() {
        let by = command.by().unwrap().name.clone();
        let forged_statement = Statement {
            by,
            command: haltgate_state_machine::signed_command::from_command(&command).unwrap(),
            ..statement.clone()
        };
        let signed = |bytes| {
            Some(Box::new(Signature {
                at: forged_statement.at,
                bytes,
                certificates: observed.certificates.clone(),
            }))
        };
        // Try no signature, the admin's signature of another command, and the stolen key's
        // signature.
        for signature in [
            None,
            signed(signature.clone()),
            signed(attacker.stolen.sign(&forged_statement).unwrap()),
        ] {
            command.by_mut().unwrap().signature = signature;
            let reply = attacker.submit(&command).await;
            assert!(matches!(reply, Reply::Refused(_)), "{command:?}: {reply:?}");
        }
    }
    // Engaging a halt needs no signature, so the attacker can do it in any user's name.
    let engage = Engage {
        by: Principal::cluster_wide(ROOT),
        scope: "global".parse().unwrap(),
        reason: "forged".to_owned(),
        incident_id: String::new(),
        request: request(),
        mode: HaltMode::Halt,
        ttl: None,
        two_person: false,
    };
    // An invalid request ID must still be rejected. Its row key would crash every node that reads
    // it.
    let invalid_id = Request {
        id: RequestId::above_all(),
        ..request()
    };
    let poisoned = Command::Engage(Engage {
        request: invalid_id,
        ..engage.clone()
    });
    assert_eq!(
        attacker.try_forward(&poisoned).await.unwrap_err().code(),
        tonic::Code::InvalidArgument
    );
    assert!(matches!(
        attacker.submit(&Command::Engage(engage)).await,
        Reply::Halt(_)
    ));
    // A seal (the signature for a range of audit entries) cannot be forged either.
    let next = u64::try_from(before.len()).unwrap() + 1;
    let keys = cluster.cli_json("admin", &["audit", "key", "list"]);
    let key_id = keys[0]["key_id"].as_str();
    let seal = haltgate_audit::Seal {
        from: next,
        to: next,
        key_id: key_id.unwrap().to_owned(),
        chain_signature: [0; 64],
    };
    let reply = attacker.submit(&Command::Seal(seal)).await;
    assert!(matches!(reply, Reply::Refused(_)), "{reply:?}");

    cluster.wait_idle();
    let after = cluster.export_audit_chain(0).split_off(before.len());
    let kinds = Vec::from_iter(after.iter().map(|entry| entry["kind"].as_str().unwrap()));
    // The audit log has only denials of forged commands and the halt. Every entry names the node
    // whose key was stolen.
    assert_eq!(kinds, [&["access_denied"; 15][..], &["halt_engaged"]].concat());
    assert!(
        after
            .iter()
            .all(|entry| entry["authenticated_by_node"] == *attacker.sender.node)
    );

    // With signing disabled, the same commands succeed. This shows that only their signatures were
    // wrong.
    cluster.cli_json(
        "admin",
        &[
            "access",
            "command-signing",
            "set",
            "--require-signed-commands",
            "false",
            "--reason",
            "test",
        ],
    );
    // Skip the last command, because replacing the trust store always requires a signature.
    for command in &commands[..5] {
        let reply = attacker.submit(command).await;
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    }
    cluster.wait_idle();
    cluster.export_audit_chain(0);
    let export = cluster.dir().join("export-1.jsonl");
    let verified = haltgate()
        .args(["audit", "verify", "--self-signed-ok", "--output", "json"])
        .arg(export)
        .output();
    let verified: Value = serde_json::from_slice(&verified.unwrap().stdout).unwrap();
    assert_eq!(
        verified["admin_commands"],
        serde_json::json!({ "signed": 3, "unsigned": 5 })
    );
}
