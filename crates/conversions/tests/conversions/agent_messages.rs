//! Tests the parsing of agents' requests and the content of their responses (`shackle.v1`).
//!
//! An agent sends PreExec to ask whether it may call a tool, and PostExec to report the call's
//! cost.

use std::collections::HashMap;

use haltgate_conversions::{agent, guard_config};
use haltgate_decision::identity::AgentPattern;
use haltgate_decision::{
    AgentId, Digest, HaltScope, NanoUsd, OrganizationId, Reason, SessionId, Timestamp, Verdict,
};
use haltgate_protocol::Code;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_state_machine::command::{Params, Principal};
use haltgate_state_machine::reply::{CommitPosition, VerdictReply};

/// Doubles that are invalid as a cost or a budget.
const INVALID_AMOUNTS: [f64; 8] = [
    f64::NAN,
    -f64::NAN,
    f64::INFINITY,
    f64::NEG_INFINITY,
    -1e-9,
    1e308,
    // Less than one nano-USD.
    1e-10,
    // Overflows an `i64` of nano-USD.
    9.3e9,
];

fn bot() -> Principal {
    Principal {
        name: "org/acme/agent/bot-1".to_owned(),
        organization: OrganizationId::parse("acme").ok(),
        agents: AgentId::parse("bot-1")
            .map(AgentPattern::Exact)
            .into_iter()
            .collect(),
        credential: None,
        certificate_keys: None,
        proxy: None,
        attribution: None,
        issuer: None,
    }
}

fn call() -> proto::PreExecRequest {
    proto::PreExecRequest {
        session_id: "ses_1".to_owned(),
        call_number: 1,
        tool_name: "read_file".to_owned(),
        params_json: b"{\"path\":\"/tmp/a\"}".to_vec(),
        nonce: 1,
        request_id: "r1".to_owned(),
        ..Default::default()
    }
}

fn report() -> proto::PostExecNotification {
    proto::PostExecNotification {
        session_id: "ses_1".to_owned(),
        call_number: 1,
        success: true,
        ..Default::default()
    }
}

fn registration() -> proto::RegisterRequest {
    proto::RegisterRequest {
        agent_id: "bot-1".to_owned(),
        ..Default::default()
    }
}

fn map_with_entries(pairs: usize) -> HashMap<String, String> {
    (0..pairs)
        .map(|number| (number.to_string(), String::new()))
        .collect()
}

/// Returns a map with one entry, whose key and value have the given lengths.
fn map_with_sizes(key: usize, value: usize) -> HashMap<String, String> {
    HashMap::from([("k".repeat(key), "v".repeat(value))])
}

type Change<T> = fn(&mut T);

#[test]
fn malformed_pre_exec_reports_invalid_field() {
    let rows: [(&str, Change<proto::PreExecRequest>); _] = [
        ("session_id", |call| call.session_id = String::new()),
        ("session_id", |call| call.session_id = "s".repeat(65)),
        ("session_id", |call| call.session_id = "ses/1".to_owned()),
        ("call_number", |call| {
            (call.call_number, call.request_id) = (0, String::new());
        }),
        ("tool_name", |call| call.tool_name = String::new()),
        ("tool_name", |call| call.tool_name = "t".repeat(129)),
        ("tool_name", |call| call.tool_name = "a\nb".to_owned()),
        ("nonce", |call| (call.nonce, call.request_id) = (0, String::new())),
        ("tool_params_hash", |call| call.tool_params_hash = vec![1; 31]),
        ("tool_params_hash", |call| call.tool_params_hash = vec![1; 33]),
        ("tool_params_hash", |call| call.tool_params_hash = vec![1; 64]),
        ("tool_params_hash", |call| call.params_json.clear()),
        ("params_json", |call| call.params_json = vec![b' '; (1 << 20) + 1]),
        ("given_params_json", |call| {
            call.given_params_json = b"[]".to_vec()
        }),
        ("secret_params", |call| {
            call.secret_params = vec!["/missing".to_owned()]
        }),
        ("secret_params", |call| call.secret_params = vec![String::new()]),
        ("tags", |call| call.tags = map_with_entries(33)),
        ("tags", |call| call.tags = map_with_sizes(65, 0)),
        ("tags", |call| call.tags = map_with_sizes(0, 0)),
        ("tags", |call| call.tags = map_with_sizes(1, 257)),
        ("estimated_cost_usd", |call| call.estimated_cost_usd = f64::NAN),
        ("estimated_cost_nanos", |call| {
            call.estimated_cost_nanos = Some(-1)
        }),
        ("estimated_cost_nanos", |call| {
            call.estimated_cost_nanos = Some(i64::MAX)
        }),
        ("estimated_cost_nanos", |call| {
            call.estimated_cost_usd = 0.1;
            call.estimated_cost_nanos = Some(1);
        }),
        ("request_id", |call| call.request_id = "r".repeat(65)),
        ("request_id", |call| call.request_id = "a b".to_owned()),
        ("request_id", |call| call.request_id = "ä".to_owned()),
        ("approval_id", |call| call.approval_id = "a/b".to_owned()),
        ("parent_guard_id", |call| call.parent_guard_id = "g".repeat(257)),
    ];
    for (field, change) in rows {
        let mut message = call();
        change(&mut message);
        let invalid = agent::pre_exec(&message, bot()).unwrap_err();
        assert_eq!(invalid.field, field, "{invalid}");
    }
}

#[test]
fn valid_pre_exec_is_accepted() {
    let rows: [(&str, Change<proto::PreExecRequest>); 7] = [
        ("unchanged", |_| {}),
        ("no request id", |call| call.request_id = String::new()),
        ("digest only", |call| {
            call.params_json.clear();
            call.tool_params_hash = vec![1; 32];
        }),
        ("maximum number of tags", |call| call.tags = map_with_entries(32)),
        ("largest tag", |call| call.tags = map_with_sizes(64, 256)),
        ("any nonce", |call| call.nonce = u64::MAX),
        ("an approval", |call| call.approval_id = "apr_1".to_owned()),
    ];
    for (name, change) in rows {
        let mut message = call();
        change(&mut message);
        assert!(agent::pre_exec(&message, bot()).is_ok(), "{name}");
    }
}

#[test]
fn estimate_is_read_from_either_unit() {
    // Each row is the estimate in USD, the estimate in nano-USD and the expected result.
    let rows = [
        (0.0, None, None),
        (-0.0, None, None),
        (0.0, Some(0), Some(0)),
        (0.3, None, Some(300_000_000)),
        (0.3, Some(300_000_000), Some(300_000_000)),
        (0.0, Some(1), Some(1)),
    ];
    for (usd, nanos, expected) in rows {
        let message = proto::PreExecRequest {
            estimated_cost_usd: usd,
            estimated_cost_nanos: nanos,
            ..call()
        };
        let parsed = agent::pre_exec(&message, bot()).unwrap();
        assert_eq!(
            parsed.call.estimate,
            expected.map(NanoUsd::new),
            "{usd} {nanos:?}"
        );
    }
}

#[test]
fn invalid_doubles_are_rejected_in_estimates_and_heartbeats() {
    for usd in INVALID_AMOUNTS {
        let request = proto::PreExecRequest {
            estimated_cost_usd: usd,
            ..call()
        };
        assert_eq!(
            agent::pre_exec(&request, bot()).unwrap_err().field,
            "estimated_cost_usd",
            "{usd:e}"
        );

        let heartbeat = proto::Heartbeat {
            session_id: "s".into(),
            local_budget_remaining: usd,
            ..Default::default()
        };
        // A negative balance is valid in a heartbeat, because it can be overdrawn.
        if usd != -1e-9 {
            assert_eq!(
                agent::heartbeat(&heartbeat).unwrap_err().field,
                "local_budget_remaining",
                "{usd:e}"
            );
        }

        let budget = proto::GuardConfig {
            budget_usd: Some(usd),
            ..Default::default()
        };
        assert_eq!(
            guard_config::guard(&budget).unwrap_err().field,
            "budget_usd",
            "{usd:e}"
        );
        let price = proto::GuardConfig {
            default_cost_usd: Some(usd),
            ..Default::default()
        };
        assert_eq!(
            guard_config::guard(&price).unwrap_err().field,
            "default_cost_usd",
            "{usd:e}"
        );
        let ratio = proto::GuardConfig {
            deny_jitter_ratio: Some(usd),
            ..Default::default()
        };
        assert_eq!(
            guard_config::guard(&ratio).unwrap_err().field,
            "deny_jitter_ratio",
            "{usd:e}"
        );
        let ratio = proto::GuardConfig {
            hitl_budget_threshold: Some(usd),
            ..Default::default()
        };
        assert_eq!(
            guard_config::guard(&ratio).unwrap_err().field,
            "hitl_budget_threshold",
            "{usd:e}"
        );
    }
}

#[test]
fn parameters_are_classified_and_hashed() {
    let digest = |text: &[u8]| Digest::sha256(text);
    let canonical = digest(b"{\"a\":1}");
    // Each row is the parameters, the digest that the agent sends, the expected classification and
    // the expected digest.
    let rows = [
        (&b"{\"a\":1}"[..], None, Params::Inspectable, Some(canonical)),
        (b" { \"a\" : 1 } ", None, Params::Inspectable, Some(canonical)),
        (
            b"{\"a\":1}",
            Some(canonical),
            Params::Inspectable,
            Some(canonical),
        ),
        (b"{\"a\":1}", Some(digest(b"{}")), Params::Malformed, None),
        // This argument declares that the call depends on something that cannot be evaluated.
        (
            b"{\"context\":\"unknown\"}",
            None,
            Params::Opaque,
            Some(digest(b"{\"context\":\"unknown\"}")),
        ),
        (b"[]", None, Params::Malformed, None),
        (b"null", Some(canonical), Params::Malformed, None),
        (b"{\"a\":1,\"a\":2}", None, Params::Malformed, None),
        (b"{\"a\":NaN}", None, Params::Malformed, None),
        (b"\xff", None, Params::Malformed, None),
        (b"", Some(canonical), Params::HashOnly, Some(canonical)),
    ];
    for (params_json, claimed_digest, params, digest) in rows {
        let message = proto::PreExecRequest {
            params_json: params_json.to_vec(),
            tool_params_hash: claimed_digest
                .map(|digest| digest.as_bytes().to_vec())
                .unwrap_or_default(),
            ..call()
        };
        let parsed = agent::pre_exec(&message, bot()).unwrap();
        assert_eq!(
            (parsed.call.params, parsed.call.digest),
            (params, digest),
            "{params_json:?}"
        );
    }
}

/// The fingerprint (`payload`) is the digest that a retry with the same request ID must match. It
/// ignores the request ID and the approval ID, but covers the call number and the nonce.
#[test]
fn pre_exec_fingerprint_ignores_only_ids_and_formatting() {
    let payload = |change: Change<proto::PreExecRequest>| {
        let mut message = call();
        change(&mut message);
        agent::pre_exec(&message, bot())
            .unwrap()
            .call
            .request
            .unwrap()
            .payload
    };
    let first = payload(|_| {});
    let equivalent_changes: [Change<proto::PreExecRequest>; 3] = [
        |call| call.approval_id = "apr_1".to_owned(),
        |call| call.request_id = "r2".to_owned(),
        |call| call.params_json = b"{ \"path\" : \"/tmp/a\" }".to_vec(),
    ];
    for change in equivalent_changes {
        assert_eq!(payload(change), first);
    }
    let significant_changes: [Change<proto::PreExecRequest>; 11] = [
        |call| call.call_number = 2,
        |call| call.nonce = 2,
        |call| call.tool_name = "write_file".to_owned(),
        |call| call.params_json = b"{}".to_vec(),
        |call| call.params_json = b"[]".to_vec(),
        |call| call.params_json = b"[1]".to_vec(),
        |call| call.estimated_cost_nanos = Some(0),
        |call| call.estimated_cost_usd = 0.1,
        |call| call.dry_run = true,
        |call| call.estimated_tokens = 1,
        |call| call.tags = map_with_sizes(1, 1),
    ];
    let mut seen = vec![first];
    for change in significant_changes {
        let payload = payload(change);
        assert!(!seen.contains(&payload));
        seen.push(payload);
    }
}

#[test]
fn reported_cost_depends_on_cost_known() {
    // Each row contains the cost in USD, the cost in nano-USD, `cost_known`, the input tokens and
    // the expected cost.
    let rows = [
        (0.0, None, None, 0, None),
        // The state machine prices the tokens.
        (0.0, None, None, 5, None),
        (0.5, None, None, 0, Some(500_000_000)),
        (0.0, Some(0), None, 0, Some(0)),
        (0.0, Some(9), None, 5, Some(9)),
        (0.0, None, Some(true), 0, Some(0)),
        (0.5, None, Some(true), 0, Some(500_000_000)),
        (0.0, None, Some(false), 5, None),
        (0.5, Some(500_000_000), Some(false), 0, None),
    ];
    for (usd, nanos, cost_known, tokens_in, expected) in rows {
        let message = proto::PostExecNotification {
            actual_cost_usd: usd,
            actual_cost_nanos: nanos,
            cost_known,
            tokens_in,
            ..report()
        };
        let parsed = agent::report::parse(&message, bot()).unwrap().report;
        assert_eq!(
            parsed.actual,
            expected.map(NanoUsd::new),
            "{usd} {nanos:?} {cost_known:?} {tokens_in}"
        );
        // The model is kept only to price the tokens, which is not done if `cost_known` is present.
        assert_eq!(parsed.model.is_some(), cost_known.is_none());
    }
}

#[test]
fn malformed_post_exec_reports_invalid_field() {
    let rows: [(&str, Change<proto::PostExecNotification>); 5] = [
        ("session_id", |report| report.session_id = String::new()),
        ("call_number", |report| report.call_number = 0),
        ("attempt", |report| {
            report.set_execution(proto::Execution::NotStarted);
            report.attempt = "a b".to_owned();
        }),
        ("request_id", |report| {
            report.partial = true;
            report.request_id = "a b".to_owned();
        }),
        // A partial report needs a request ID.
        ("request_id", |report| report.partial = true),
    ];
    for (field, change) in rows {
        let mut message = report();
        change(&mut message);
        let invalid = agent::report::parse(&message, bot()).unwrap_err();
        assert_eq!(invalid.field, field, "{invalid}");
    }
    let partial = proto::PostExecNotification {
        partial: true,
        request_id: "r".into(),
        ..report()
    };
    assert!(agent::report::parse(&partial, bot()).unwrap().report.partial);
    let failed = proto::PostExecNotification {
        error_message: "HTTP 503 from upstream".into(),
        ..report()
    };
    assert!(agent::report::parse(&failed, bot()).unwrap().report.error_signal);
}

#[test]
fn invalid_report_field_gives_a_warning_and_keeps_the_cost() {
    let rows: [(&str, Change<proto::PostExecNotification>); 12] = [
        ("actual_cost_usd", |report| report.actual_cost_usd = f64::NAN),
        ("actual_cost_nanos", |report| report.actual_cost_usd = 0.1),
        ("tokens_cached", |report| report.tokens_cached = 12_000),
        ("model_used", |report| report.model_used = "é".repeat(300)),
        ("model_used", |report| report.model_used = "a\nb".to_owned()),
        ("duration_ms", |report| report.duration_ms = -1),
        ("result_hash", |report| report.result_hash = vec![0; 31]),
        ("request_id", |report| report.request_id = "a b".to_owned()),
        ("attempt", |report| report.attempt = "a b".to_owned()),
        ("execution", |report| report.execution = 9),
        ("call_number", |report| report.call_request_id = "c".to_owned()),
        ("labels", |report| {
            report.labels.insert(0, "Not a label".to_owned())
        }),
    ];
    for (field, change) in rows {
        let mut message = proto::PostExecNotification {
            actual_cost_nanos: Some(5_000_000_000),
            labels: vec!["untrusted".to_owned()],
            error_message: "é".repeat(5_000),
            ..report()
        };
        change(&mut message);
        let parsed = agent::report::parse(&message, bot()).unwrap();
        let fields: Vec<_> = parsed.warnings.iter().map(|warning| &*warning.field).collect();
        assert_eq!(fields, [field]);
        assert_eq!(parsed.report.actual, Some(NanoUsd::new(5_000_000_000)), "{field}");
        assert_eq!(
            parsed.report.execution == haltgate_state_machine::command::Execution::Unknown,
            field == "execution"
        );
        assert!(parsed.report.labels.unwrap().contains("untrusted"), "{field}");
    }
}

#[test]
fn invalid_reported_cost_is_never_read_as_zero() {
    for (usd, nanos, expected) in [
        (f64::NAN, None, None),
        (f64::INFINITY, None, None),
        (-1.0, None, None),
        (0.0, Some(-1), None),
        (1e-12, None, Some(1)),
        (1e300, None, Some(i64::MAX)),
    ] {
        let message = proto::PostExecNotification {
            actual_cost_usd: usd,
            actual_cost_nanos: nanos,
            cost_known: Some(true),
            ..report()
        };
        let parsed = agent::report::parse(&message, bot()).unwrap();
        assert_eq!(
            parsed.report.actual,
            expected.map(NanoUsd::new),
            "{usd} {nanos:?}"
        );
        assert_eq!(parsed.warnings.len(), 1, "{usd} {nanos:?}");
    }
}

#[test]
fn registration_defaults_to_callers_organization() {
    let (register, version) = agent::register(&registration(), bot()).unwrap();
    assert_eq!(register.organization.as_str(), "acme");
    assert_eq!(version.to_string(), "1.0.0");
    let other = proto::RegisterRequest {
        organization_id: "globex".to_owned(),
        ..registration()
    };
    let (register, _) = agent::register(&other, bot()).unwrap();
    assert_eq!(register.organization.as_str(), "globex");
    assert!(!register.by.may_act_as(&register.organization, &register.agent));
}

#[test]
fn malformed_registration_reports_invalid_field() {
    let rows: [(&str, Change<proto::RegisterRequest>); 12] = [
        ("session_key", |register| register.session_key = "k".repeat(129)),
        ("session_key", |register| {
            (register.session_key, register.session_id) = ("run".to_owned(), "ses_1".to_owned());
        }),
        ("agent_id", |register| register.agent_id = ".bot".to_owned()),
        ("agent_id", |register| register.agent_id = "bot/1".to_owned()),
        ("organization_id", |register| {
            register.organization_id = "a b".to_owned()
        }),
        ("session_id", |register| register.session_id = "a b".to_owned()),
        ("framework", |register| register.framework = "f".repeat(257)),
        ("metadata", |register| register.metadata = map_with_entries(33)),
        ("metadata", |register| register.metadata = map_with_sizes(65, 1)),
        ("metadata", |register| register.metadata = map_with_sizes(1, 257)),
        ("guard_id", |register| register.guard_id = "a/b".to_owned()),
        ("protocol_version", |register| {
            register.protocol_version = "one".to_owned()
        }),
    ];
    for (field, change) in rows {
        let mut message = registration();
        change(&mut message);
        let failure = agent::register(&message, bot()).unwrap_err();
        assert_eq!(
            (failure.code, failure.field.as_str()),
            (Code::InvalidRequest, field),
            "{failure}"
        );
    }
    let future = proto::RegisterRequest {
        protocol_version: "2.0.0".to_owned(),
        ..registration()
    };
    assert_eq!(
        agent::register(&future, bot()).unwrap_err().code,
        Code::ProtocolVersionMismatch
    );
}

fn verdict_reply(verdict: Verdict, reason: Reason) -> VerdictReply {
    VerdictReply {
        // Any session ID works here.
        session: SessionId::below_all(),
        call_number: 4,
        verdict,
        reason,
        also: vec![Reason::OrganizationQuotaExceeded],
        remaining: Some(NanoUsd::new(1_500_000_000)),
        repeats: 2,
        approval_id: None,
        blocked_by: None,
        warnings: Vec::new(),
        authorization: None,
        retry_after: None,
        hold_ttl: None,
        is_prerequisite: None,
        shadow_owner: None,
        argument_retention: None,
        max_output_tokens: None,
        is_strict: None,
        balance: None,
        explanation: None,
        replayed: false,
        position: CommitPosition {
            log_index: 8,
            sequence: 9,
            halt_epoch: 3,
            time: Timestamp::from_nanos(5),
        },
        findings: None,
    }
}

/// If the budget is low, calls can be denied at random (a probabilistic denial). The agent must not
/// be able to distinguish this from an exhausted budget.
#[test]
fn response_has_one_reason_and_hides_probabilistic_denial() {
    let rows = [
        (
            Verdict::Allow,
            Reason::WithinThresholds,
            "within_thresholds",
            proto::DenyReason::Unspecified,
        ),
        (
            Verdict::Hitl,
            Reason::BudgetOverrun,
            "budget_overrun",
            proto::DenyReason::Unspecified,
        ),
        (
            Verdict::Deny,
            Reason::BudgetOverrun,
            "budget_overrun",
            proto::DenyReason::BudgetOverrun,
        ),
        (
            Verdict::Deny,
            Reason::BudgetExhausted,
            "budget_exhausted",
            proto::DenyReason::BudgetExhausted,
        ),
        (
            Verdict::Deny,
            Reason::Probabilistic,
            "budget_exhausted",
            proto::DenyReason::BudgetExhausted,
        ),
        (
            Verdict::Deny,
            Reason::RunHalted(HaltScope::Organization),
            "run_halted:organization",
            proto::DenyReason::RunHalted,
        ),
        (
            Verdict::Deny,
            Reason::DryRun(Box::new(Reason::WithinThresholds)),
            "dry_run:within_thresholds",
            proto::DenyReason::PolicyViolation,
        ),
        (
            Verdict::Deny,
            Reason::DryRun(Box::new(Reason::Probabilistic)),
            "dry_run:budget_exhausted",
            proto::DenyReason::BudgetExhausted,
        ),
    ];
    for (verdict, reason, expected_reason, deny_reason) in rows {
        let response = agent::pre_exec_response(&verdict_reply(verdict, reason));
        assert_eq!(response.reason, expected_reason);
        assert_eq!(response.all_reasons, [expected_reason]);
        assert_eq!(response.deny_reason(), deny_reason, "{expected_reason}");
        assert!(!response.probabilistic_deny);
        // No text in the response may reveal that a denial was random.
        let text = format!("{response:?}");
        assert!(
            !text.contains("chance") && !text.contains("probabilistic\""),
            "{text}"
        );
    }
    let probabilistic = agent::pre_exec_response(&verdict_reply(Verdict::Deny, Reason::Probabilistic));
    let spent = VerdictReply {
        remaining: Some(NanoUsd::ZERO),
        ..verdict_reply(Verdict::Deny, Reason::BudgetExhausted)
    };
    assert_eq!(probabilistic, agent::pre_exec_response(&spent));
}

#[test]
fn response_has_log_position_and_balance_in_both_units() {
    let response = agent::pre_exec_response(&verdict_reply(Verdict::Allow, Reason::WithinThresholds));
    assert_eq!(
        (response.log_index, response.audit_sequence, response.halt_epoch),
        (8, 9, 3)
    );
    assert_eq!(
        (response.budget_remaining_usd, response.budget_remaining_nanos),
        (1.5, Some(1_500_000_000))
    );
    assert_eq!(
        (
            response.repeat_count,
            response.daemon_time_ns,
            response.call_number
        ),
        (2, 5, 4)
    );
    let unlimited = VerdictReply {
        remaining: None,
        ..verdict_reply(Verdict::Allow, Reason::WithinThresholds)
    };
    let response = agent::pre_exec_response(&unlimited);
    assert_eq!(
        (response.budget_remaining_usd, response.budget_remaining_nanos),
        (0.0, None)
    );
}

/// A heartbeat reports the balance that the agent expects. Drift is a difference between that
/// balance and the cluster's.
#[test]
fn drift_requires_difference_above_one_nano_usd() {
    let rows = [
        (Some(10), 10, false),
        (Some(10), 11, false),
        (Some(10), 12, true),
        (Some(-5), 0, true),
        (None, 7, false),
    ];
    for (available, reported, drift) in rows {
        let heartbeat = agent::ParsedHeartbeat {
            // Any session ID works here.
            session: SessionId::below_all(),
            reported_remaining: NanoUsd::new(reported),
            renew_holds: Vec::new(),
            attempt: None,
        };
        let ack = agent::heartbeat_ack(&heartbeat, available.map(NanoUsd::new), None, Timestamp::ZERO);
        assert_eq!(ack.drift_detected, drift, "{available:?} {reported}");
        assert!(!ack.halted);
    }
}

type SetName<M> = fn(&mut M, &str);

#[test]
fn names_with_invisible_characters_are_rejected() {
    let calls: [(&str, SetName<proto::PreExecRequest>); 3] = [
        ("tool_name", |call, name| call.tool_name = name.to_owned()),
        ("parent_guard_id", |call, name| {
            call.parent_guard_id = name.to_owned()
        }),
        ("tags", |call, name| {
            call.tags = HashMap::from([(name.to_owned(), String::new())])
        }),
    ];
    let registrations: [(&str, SetName<proto::RegisterRequest>); 4] = [
        ("agent_version", |request, name| {
            request.agent_version = name.to_owned()
        }),
        ("framework", |request, name| request.framework = name.to_owned()),
        ("runtime", |request, name| request.runtime = name.to_owned()),
        ("metadata", |request, name| {
            request.metadata = HashMap::from([(name.to_owned(), String::new())]);
        }),
    ];
    let hostile =
        "\n\u{1b}\u{7f}\u{85}\u{9b}\u{a0}\u{ad}\u{200b}\u{200d}\u{202e}\u{2028}\u{2066}\u{feff}\u{e0041}";
    let names = hostile.chars().map(|c| (format!("pay{c}x"), false));
    let legitimate = [
        "pay",
        "pay all",
        "zahlen-für_Müller",
        "naïve",
        "支付",
        "mcp__files.read/v2",
    ];
    for (name, is_valid) in names.chain(legitimate.map(|name| (name.to_owned(), true))) {
        for (field, change) in calls {
            let mut call = call();
            change(&mut call, &name);
            let result = agent::pre_exec(&call, bot())
                .map(drop)
                .map_err(|invalid| invalid.field);
            assert_eq!(result.err().as_deref(), (!is_valid).then_some(field), "{name:?}");
        }
        for (field, change) in registrations {
            let mut request = registration();
            change(&mut request, &name);
            let result = agent::register(&request, bot())
                .map(drop)
                .map_err(|failure| failure.field);
            assert_eq!(result.err().as_deref(), (!is_valid).then_some(field), "{name:?}");
        }
    }
}
