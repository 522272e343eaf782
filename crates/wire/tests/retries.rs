//! What a retry must agree with: each field of each order, alone. A field that is added to a message, or a message with
//! a `request_id`, fails here until it has its line.

#![expect(clippy::unwrap_used, reason = "a test that breaks says where")]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;

use decision::{CredentialId, Digest, OrganizationId, SessionId, Timestamp, ToolName};
use machine::command::{Principal, Request, SessionAction};
use prost::Message;
use prost_types::FileDescriptorSet;
use wire::agent::ticket::Ticket;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1 as proto;
use wire::{agent, guard_config};

/// Whether a request with the same id is another one where this field differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    Other,
    /// It decides nothing, or the answers that are kept for the request's id are of this value alone.
    Same,
}
use Field::{Other, Same};

/// A field, and the order with this field changed.
type Row<M> = (&'static str, Field, fn(&mut M));

/// Orders of which no answer is kept: carried out twice they come to the same, or Raft keeps them from being made twice.
const NOT_KEPT: [&str; 9] = [
    "ClusterActivateVersionRequest",
    "ClusterAddLearnerRequest",
    "ClusterInitRequest",
    "ClusterPromoteRequest",
    "ClusterRemoveRequest",
    "ClusterSnapshotRequest",
    "ClusterTransferLeaderRequest",
    "EndSessionRequest",
    "HaltsDrillRequest",
];

fn by() -> Principal {
    Principal {
        name: "org/acme/agent/bot-1".to_owned(),
        organization: OrganizationId::parse("acme").ok(),
        agents: Vec::new(),
        credential: None,
        signature: None,
    }
}

fn text(text: &str) -> String {
    text.to_owned()
}

/// The fields of every message that a client sends with a retry key.
fn orders() -> BTreeMap<String, BTreeSet<String>> {
    let files = FileDescriptorSet::decode(wire::proto::DESCRIPTORS).unwrap().file;
    let messages = files.iter().flat_map(|file| &file.message_type);
    let fields = |message: &prost_types::DescriptorProto| {
        message
            .field
            .iter()
            .map(|field| field.name().to_owned())
            .collect::<BTreeSet<_>>()
    };
    messages
        .filter(|message| message.name().ends_with("Request") || message.name().ends_with("Notification"))
        .map(|message| (message.name().to_owned(), fields(message)))
        .filter(|(_, fields)| fields.contains("request_id"))
        .collect()
}

/// Looks at one message, and strikes it off.
fn look<M: Clone + Debug>(
    left: &mut BTreeMap<String, BTreeSet<String>>,
    name: &str,
    first: &M,
    request: impl Fn(&M) -> Request,
    rows: &[Row<M>],
) {
    let fields = left.remove(name).unwrap();
    let listed = rows.iter().map(|(field, ..)| (*field).to_owned());
    let listed: BTreeSet<String> = listed.chain([text("request_id")]).collect();
    assert_eq!(listed, fields, "{name}");
    let original = request(first).payload;
    let mut seen = vec![original];
    for (field, is, change) in rows {
        let mut message = first.clone();
        change(&mut message);
        let payload = request(&message).payload;
        match is {
            Same => assert_eq!(payload, original, "{name}.{field}"),
            Other => {
                assert!(!seen.contains(&payload), "{name}.{field}: {message:?}");
                seen.push(payload);
            }
        }
    }
}

#[test]
fn a_request_id_with_any_other_field_is_another_request() {
    let mut left = orders();
    of_agents(&mut left);
    of_sessions(&mut left);
    of_money(&mut left);
    of_slices(&mut left);
    of_operators(&mut left);
    of_keys(&mut left);
    let left: Vec<_> = left.into_keys().collect();
    assert_eq!(left, NOT_KEPT);
}

fn of_agents(left: &mut BTreeMap<String, BTreeSet<String>>) {
    let first = proto::RegisterRequest {
        agent_id: text("bot-1"),
        request_id: text("r"),
        ..Default::default()
    };
    let request = |message: &_| agent::register(message, by()).unwrap().0.request.unwrap();
    look(
        left,
        "RegisterRequest",
        &first,
        request,
        &[
            ("agent_id", Other, |it| it.agent_id = text("bot-2")),
            ("agent_version", Other, |it| it.agent_version = text("2")),
            ("framework", Other, |it| it.framework = text("2")),
            ("session_id", Other, |it| it.session_id = text("ses_1")),
            ("organization_id", Other, |it| it.organization_id = text("globex")),
            ("runtime", Other, |it| it.runtime = text("2")),
            ("metadata", Other, |it| {
                it.metadata = HashMap::from([(text("a"), text("b"))])
            }),
            ("guard_id", Other, |it| it.guard_id = text("team")),
            ("protocol_version", Other, |it| {
                it.protocol_version = text("1.0.1")
            }),
            ("session_key", Other, |it| it.session_key = text("run")),
            ("shared_session", Other, |it| it.shared_session = true),
        ],
    );

    let first = proto::PreExecRequest {
        session_id: text("ses_1"),
        call_number: 1,
        tool_name: text("read"),
        params_json: b"{}".to_vec(),
        nonce: 1,
        request_id: text("r"),
        ..Default::default()
    };
    let request = |message: &_| agent::pre_exec(message, by()).unwrap().call.request.unwrap();
    look(
        left,
        "PreExecRequest",
        &first,
        request,
        &[
            ("session_id", Same, |it| it.session_id = text("ses_2")),
            ("call_number", Other, |it| it.call_number = 2),
            ("tool_name", Other, |it| it.tool_name = text("write")),
            ("tool_params_hash", Other, |it| it.tool_params_hash = vec![1; 32]),
            ("estimated_cost_usd", Other, |it| it.estimated_cost_usd = 1.0),
            ("parent_guard_id", Other, |it| it.parent_guard_id = text("team")),
            ("nonce", Other, |it| it.nonce = 2),
            ("tags", Other, |it| {
                it.tags = HashMap::from([(text("a"), text("b"))])
            }),
            ("params_json", Other, |it| it.params_json = b"{\"a\":1}".to_vec()),
            ("params_json", Other, |it| it.params_json = b"[1]".to_vec()),
            ("params_json", Other, |it| it.params_json = b"[2]".to_vec()),
            ("params_json", Same, |it| it.params_json = b" { } ".to_vec()),
            ("estimated_cost_nanos", Other, |it| {
                it.estimated_cost_nanos = Some(0)
            }),
            ("dry_run", Other, |it| it.dry_run = true),
            // The call comes again with the approval that it waited for.
            ("approval_id", Same, |it| it.approval_id = text("apr_1")),
            ("follow_approval", Same, |it| it.follow_approval = true),
            ("estimated_tokens", Other, |it| it.estimated_tokens = 1),
            ("model", Other, |it| it.model = text("large")),
        ],
    );

    let first = proto::PostExecNotification {
        session_id: text("ses_1"),
        call_number: 1,
        tokens_in: 1,
        request_id: text("r"),
        ..Default::default()
    };
    let request = |message: &_| agent::post_exec(message, by()).unwrap().request.unwrap();
    look(
        left,
        "PostExecNotification",
        &first,
        request,
        &[
            ("session_id", Same, |it| it.session_id = text("ses_2")),
            ("call_number", Other, |it| it.call_number = 2),
            ("actual_cost_usd", Other, |it| it.actual_cost_usd = 1.0),
            ("success", Other, |it| it.success = true),
            ("error_message", Same, |it| {
                it.error_message = text("in other words")
            }),
            ("error_message", Other, |it| it.error_message = text("timeout")),
            ("duration_ms", Same, |it| it.duration_ms = 2),
            ("tokens_in", Other, |it| it.tokens_in = 2),
            ("tokens_out", Other, |it| it.tokens_out = 2),
            ("tokens_cached", Other, |it| it.tokens_cached = 1),
            ("model_used", Other, |it| it.model_used = text("small")),
            ("actual_cost_nanos", Other, |it| it.actual_cost_nanos = Some(2)),
            ("cost_known", Other, |it| it.cost_known = Some(false)),
            ("cost_known", Other, |it| it.cost_known = Some(true)),
            ("labels", Other, |it| it.labels = vec![text("a")]),
            ("result_hash", Other, |it| it.result_hash = vec![1; 32]),
            ("partial", Other, |it| it.partial = true),
            ("call_request_id", Other, |it| {
                (it.call_number, it.call_request_id) = (0, text("call-1"));
            }),
        ],
    );

    let first = proto::RedeemRequest {
        authorization: vec![1],
        request_id: text("r"),
    };
    let ticket = Ticket {
        id: text("t"),
        chain_id: text("c"),
        session: SessionId::parse("ses_1").unwrap(),
        call_number: 1,
        tool: ToolName::parse("read").unwrap(),
        digest: None,
        policy_digest: Digest::of(b""),
        issued_at: Timestamp::ZERO,
        expires_at: Timestamp::ZERO,
    };
    let request = |message: &_| {
        wire::agent::ticket::redeem(message, &ticket, by())
            .unwrap()
            .request
    };
    look(
        left,
        "RedeemRequest",
        &first,
        request,
        &[("authorization", Other, |it| it.authorization = vec![2])],
    );
}

/// The four orders about a session; they differ from each other, too.
fn of_sessions(left: &mut BTreeMap<String, BTreeSet<String>>) {
    let mut seen = BTreeSet::new();
    let first = admin::SessionsResetCircuitRequest {
        request_id: text("r"),
        session_id: text("ses_1"),
        justification: text("so"),
        scope: String::new(),
    };
    let request = |message: &admin::SessionsResetCircuitRequest| {
        let order = wire::admin::SessionOrder {
            act: SessionAction::ResetCircuit,
            request_id: &message.request_id,
            session_id: &message.session_id,
            justification: &message.justification,
        };
        match message.scope.is_empty() {
            true => wire::admin::session_act(order, by()).unwrap().request,
            false => wire::admin::reset_latch(message, by()).unwrap().request,
        }
    };
    look(
        left,
        "SessionsResetCircuitRequest",
        &first,
        request,
        &[
            ("session_id", Other, |it| it.session_id = text("ses_2")),
            ("justification", Other, |it| it.justification = text("other")),
            ("scope", Other, |it| {
                (it.session_id, it.scope) = (String::new(), text("org/acme/agent/a"));
            }),
        ],
    );
    assert!(seen.insert(request(&first).payload.to_string()));
    for (name, act) in [
        ("SessionsPauseRequest", SessionAction::Pause),
        ("SessionsResumeRequest", SessionAction::Resume),
        ("SessionsTerminateRequest", SessionAction::Terminate),
    ] {
        let first = [text("ses_1"), text("so")];
        let request = |[session_id, justification]: &[String; 2]| {
            let order = wire::admin::SessionOrder {
                act,
                request_id: "r",
                session_id,
                justification,
            };
            wire::admin::session_act(order, by()).unwrap().request
        };
        look(
            left,
            name,
            &first,
            request,
            &[
                ("session_id", Other, |it| it[0] = text("ses_2")),
                ("justification", Other, |it| it[1] = text("other")),
            ],
        );
        assert!(seen.insert(request(&first).payload.to_string()), "{name}");
    }
}

fn meter(amount: i64) -> admin::Meter {
    admin::Meter {
        name: text("m"),
        unit: 1,
        period: 1,
        amount,
        ..Default::default()
    }
}

fn of_slices(left: &mut BTreeMap<String, BTreeSet<String>>) {
    let first = admin::BudgetsAllocateRequest {
        request_id: text("r"),
        scope: text("org/acme"),
        guard_id: text("a"),
        amount_nanos: 1,
        justification: text("so"),
    };
    let rows: [Row<admin::BudgetsAllocateRequest>; 4] = [
        ("scope", Other, |it| it.scope = text("org/globex")),
        ("guard_id", Other, |it| it.guard_id = text("b")),
        ("amount_nanos", Other, |it| it.amount_nanos = 2),
        ("justification", Other, |it| it.justification = text("other")),
    ];
    let request = |message: &_| wire::admin::allocate(message, by()).unwrap().request;
    look(left, "BudgetsAllocateRequest", &first, request, &rows);
    let first = admin::BudgetsReturnRequest {
        request_id: text("r"),
        scope: text("org/acme/guard/a"),
        justification: text("so"),
    };
    let rows: [Row<admin::BudgetsReturnRequest>; 2] = [
        ("scope", Other, |it| it.scope = text("org/acme/guard/b")),
        ("justification", Other, |it| it.justification = text("other")),
    ];
    let request = |message: &_| wire::admin::return_allocation(message, by()).unwrap().request;
    look(left, "BudgetsReturnRequest", &first, request, &rows);
}

fn of_money(left: &mut BTreeMap<String, BTreeSet<String>>) {
    use admin::budgets_set_request::Limit;
    let first = admin::BudgetsSetRequest {
        request_id: text("r"),
        scope: text("org/acme"),
        limit: Some(Limit::AmountNanos(1)),
        justification: text("so"),
    };
    let request = |message: &_| match wire::admin::set_meter(message, by()).unwrap() {
        Some(set) => set.request,
        None => wire::admin::set_budget(message, by()).unwrap().request,
    };
    look(
        left,
        "BudgetsSetRequest",
        &first,
        request,
        &[
            ("scope", Other, |it| it.scope = text("org/globex")),
            ("amount_nanos", Other, |it| it.limit = Some(Limit::AmountNanos(2))),
            ("unlimited", Other, |it| it.limit = Some(Limit::Unlimited(()))),
            ("suspended", Other, |it| it.limit = Some(Limit::Suspended(()))),
            ("meter", Other, |it| it.limit = Some(Limit::Meter(meter(1)))),
            ("meter", Other, |it| it.limit = Some(Limit::Meter(meter(2)))),
            ("remove_meter", Other, |it| {
                it.limit = Some(Limit::RemoveMeter(text("m")))
            }),
            ("justification", Other, |it| it.justification = text("other")),
        ],
    );

    let first = admin::BudgetsGrantRequest {
        request_id: text("r"),
        scope: text("org/acme"),
        amount_nanos: 1,
        justification: text("so"),
    };
    let request = |message: &_| wire::admin::grant_budget(message, by()).unwrap().request;
    look(
        left,
        "BudgetsGrantRequest",
        &first,
        request,
        &[
            ("scope", Other, |it| it.scope = text("org/globex")),
            ("amount_nanos", Other, |it| it.amount_nanos = 2),
            ("justification", Other, |it| it.justification = text("other")),
        ],
    );

    let first = admin::BudgetsAdjustRequest {
        request_id: text("r"),
        scope: text("org/acme"),
        amount_nanos: 1,
        justification: text("so"),
    };
    let request = |message: &_| wire::admin::adjust_budget(message, by()).unwrap().request;
    look(
        left,
        "BudgetsAdjustRequest",
        &first,
        request,
        &[
            ("scope", Other, |it| it.scope = text("org/globex")),
            ("amount_nanos", Other, |it| it.amount_nanos = -1),
            ("justification", Other, |it| it.justification = text("other")),
        ],
    );
}

fn of_keys(left: &mut BTreeMap<String, BTreeSet<String>>) {
    let first = admin::CredentialsIssueRequest {
        request_id: text("r"),
        identity: text("org/acme/sidecar/hooks"),
        agents: vec![text("bot-1")],
        ttl_seconds: 3_600,
    };
    let drawn = || (CredentialId::parse("k1").unwrap(), Digest::of(b""));
    let request = |message: &_| {
        let issue = wire::admin::issue_credential(message, by(), by(), drawn());
        issue.unwrap().request
    };
    look(
        left,
        "CredentialsIssueRequest",
        &first,
        request,
        &[
            ("identity", Other, |it| {
                it.identity = text("org/acme/sidecar/other")
            }),
            ("agents", Other, |it| it.agents.push(text("bot-2"))),
            ("ttl_seconds", Other, |it| it.ttl_seconds = 7_200),
        ],
    );

    let first = admin::CredentialsRevokeRequest {
        request_id: text("r"),
        key_id: text("k1"),
        reason: text("so"),
    };
    let request = |message: &_| wire::admin::revoke_credential(message, by()).unwrap().request;
    look(
        left,
        "CredentialsRevokeRequest",
        &first,
        request,
        &[
            ("key_id", Other, |it| it.key_id = text("k2")),
            ("reason", Other, |it| it.reason = text("other")),
        ],
    );
}

fn of_operators(left: &mut BTreeMap<String, BTreeSet<String>>) {
    let first = admin::HaltsEngageRequest {
        request_id: text("r"),
        scope: text("org/acme"),
        mode: admin::HaltMode::Drain.into(),
        reason: text("so"),
        ..Default::default()
    };
    let request = |message: &_| wire::admin::engage(message, by()).unwrap().request;
    look(
        left,
        "HaltsEngageRequest",
        &first,
        request,
        &[
            ("scope", Other, |it| it.scope = text("global")),
            ("mode", Other, |it| it.mode = admin::HaltMode::Pause.into()),
            ("reason", Other, |it| it.reason = text("other")),
            ("incident_id", Other, |it| it.incident_id = text("other")),
            ("ttl_seconds", Other, |it| it.ttl_seconds = 1),
            ("two_person", Other, |it| it.two_person = true),
        ],
    );

    let first = admin::HaltsReleaseRequest {
        request_id: text("r"),
        scope: text("org/acme"),
        justification: text("so"),
        incident_id: String::new(),
    };
    let request = |message: &_| wire::admin::release(message, by()).unwrap().request;
    look(
        left,
        "HaltsReleaseRequest",
        &first,
        request,
        &[
            ("scope", Other, |it| it.scope = text("global")),
            ("justification", Other, |it| it.justification = text("other")),
            ("incident_id", Other, |it| it.incident_id = text("other")),
        ],
    );

    let first = admin::IdentitiesRevokeRequest {
        request_id: text("r"),
        identity: text("org/acme/agent/a"),
        reason: text("so"),
        two_person: false,
    };
    let revoke = |message: &_| wire::admin::revoke(message, by()).unwrap().request;
    look(
        left,
        "IdentitiesRevokeRequest",
        &first,
        revoke,
        &[
            ("identity", Other, |it| it.identity = text("org/acme/agent/b")),
            ("reason", Other, |it| it.reason = text("other")),
            ("two_person", Other, |it| it.two_person = true),
        ],
    );

    let back = admin::IdentitiesReinstateRequest {
        request_id: text("r"),
        identity: text("org/acme/agent/a"),
        justification: text("so"),
    };
    let request = |message: &_| wire::admin::reinstate(message, by()).unwrap().request;
    look(
        left,
        "IdentitiesReinstateRequest",
        &back,
        request,
        &[
            ("identity", Other, |it| it.identity = text("org/acme/agent/b")),
            ("justification", Other, |it| it.justification = text("other")),
        ],
    );
    assert_ne!(revoke(&first).payload, request(&back).payload);

    let known = audit::signed_command::AdminCommand::parse(include_str!(
        "../../audit/src/signed_command/golden/authorities.txt"
    ));
    let first = admin::IdentitiesSetAuthoritiesRequest {
        request_id: text("r"),
        authorities: audit::signed_command::TrustStore::of(&known.unwrap())
            .map(wire::admin::signed_command::authorities),
        justification: text("so"),
    };
    let request = |message: &_| {
        wire::admin::signed_command::set_authorities(message, by())
            .unwrap()
            .request
    };
    look(
        left,
        "IdentitiesSetAuthoritiesRequest",
        &first,
        request,
        &[
            ("authorities", Other, |it| {
                it.authorities.as_mut().unwrap().require_signed_commands = false
            }),
            ("justification", Other, |it| it.justification = text("other")),
        ],
    );

    let first = admin::ClusterRetireKeyRequest {
        request_id: text("r"),
        key_id: text("k"),
        justification: text("so"),
    };
    let request = |message: &_| wire::admin::retire_key(message, by()).unwrap().request;
    look(
        left,
        "ClusterRetireKeyRequest",
        &first,
        request,
        &[
            ("key_id", Other, |it| it.key_id = text("other")),
            ("justification", Other, |it| it.justification = text("other")),
        ],
    );

    let first = admin::GuardsPutRequest {
        request_id: text("r"),
        scope: text("org/acme"),
        config: Some(guard_config::shipped()),
        justification: text("so"),
        signature: Vec::new(),
    };
    let request = |message: &_| wire::admin::put_guard(message, by()).unwrap().request;
    look(
        left,
        "GuardsPutRequest",
        &first,
        request,
        &[
            ("scope", Other, |it| it.scope = text("default")),
            // With one it goes on as a bundle.
            ("signature", Same, |it| it.signature = vec![1; 64]),
            // Its settings one by one: `settings.rs`, and the digest of a guard.
            ("config", Other, |it| {
                it.config = Some(proto::GuardConfig::default())
            }),
            ("justification", Other, |it| it.justification = text("other")),
        ],
    );

    let request = |message: &_| wire::admin::bundle::put_bundle(message, by()).unwrap().request;
    look(
        left,
        "GuardsPutBundleRequest",
        &wire::admin::bundle::of_one(first),
        request,
        &[
            ("guards", Other, |it| {
                it.guards.first_mut().unwrap().scope = text("default")
            }),
            ("justification", Other, |it| it.justification = text("other")),
            ("signature", Other, |it| it.signature = vec![1; 64]),
        ],
    );

    let first = admin::SessionsClearLabelsRequest {
        request_id: text("r"),
        session_id: text("ses_1"),
        labels: Vec::new(),
        justification: text("so"),
    };
    let request = |message: &_| wire::admin::clear_labels(message, by()).unwrap().request;
    look(
        left,
        "SessionsClearLabelsRequest",
        &first,
        request,
        &[
            ("session_id", Other, |it| it.session_id = text("ses_2")),
            ("labels", Other, |it| it.labels = vec![text("a")]),
            ("justification", Other, |it| it.justification = text("other")),
        ],
    );

    let first = admin::ApprovalsDecideRequest {
        request_id: text("r"),
        approval_id: text("apr_1"),
        decision: admin::ApprovalDecision::Approve.into(),
        info_digest: vec![1; 32],
        ..Default::default()
    };
    let request = |message: &_| wire::admin::approval::decide(message, by()).unwrap().request;
    fn modified(it: &mut admin::ApprovalsDecideRequest, nonce: u64, params_json: &[u8]) {
        it.decision = admin::ApprovalDecision::Modify.into();
        it.successor = Some(proto::Successor {
            call_number: 2,
            nonce,
            params_json: params_json.to_vec(),
            ..Default::default()
        });
    }
    look(
        left,
        "ApprovalsDecideRequest",
        &first,
        request,
        &[
            ("approval_id", Other, |it| it.approval_id = text("apr_2")),
            ("decision", Other, |it| it.decision = admin::ApprovalDecision::Reject.into()),
            ("info_digest", Other, |it| it.info_digest = vec![2; 32]),
            ("note", Other, |it| it.note = text("other")),
            ("successor", Other, |it| modified(it, 1, b"{}")),
            ("successor", Other, |it| modified(it, 2, b"{}")),
            ("successor", Other, |it| modified(it, 1, b"{\"a\":1}")),
            // Looked at before anything is proposed.
            ("without_params", Same, |it| it.without_params = true),
        ],
    );
}
