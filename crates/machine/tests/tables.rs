//! Table-driven tests for trip policies, the call number window, agent permissions, scope syntax
//! and default limits.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a panic fails the test and reports its location"
)]

#[path = "properties/log.rs"]
mod log;

use std::collections::BTreeMap;

use decision::{AgentId, Digest, DurationNs, HitlRule, NanoUsd, OrganizationId, Reason, SessionId, ToolName};
use machine::command::{
    AgentPattern, ControlSession, Engage, Init, Limit, Params, PostExec, PreExec, Principal, PutGuard,
    Register, Request, SessionAction, SetBudget,
};
use machine::row::{Key, Row};
use machine::{
    AccountId, BudgetScope, Command, Guard, GuardScope, Refusal, Reply, Scope, TripPolicy, Window,
};

use log::{batch, run};

/// A cluster with one session of `acme/bot-1`.
struct World {
    rows: BTreeMap<Key, Row>,
    index: usize,
    session: SessionId,
}

impl World {
    fn with_guard(guard: Guard) -> Self {
        let mut world = Self {
            rows: BTreeMap::new(),
            index: 0,
            session: SessionId::parse("none").unwrap(),
        };
        world.apply(Command::Init(Init {
            chain_id: "chain".into(),
            by: root(),
            default_guard: guard,
            allow_unbudgeted_organizations: true,
            authorities: None,
        }));
        let registered = world.apply(register());
        let Reply::Registered(registered) = registered else {
            panic!("{registered:?}")
        };
        world.session = registered.session;
        world
    }

    fn apply(&mut self, command: Command) -> Reply {
        self.index += 1;
        let batch = batch(self.index, 1, vec![command]);
        let mut applied = run(&mut self.rows, &[], self.index, &batch);
        assert_eq!(machine::invariants::violations(&self.rows), Vec::<String>::new());
        applied.replies.pop().unwrap()
    }

    fn call(&mut self, call: PreExec) -> Result<Reason, Refusal> {
        match self.apply(Command::PreExec(call)) {
            Reply::Verdict(reply) => Ok(reply.reason),
            Reply::Refused(refusal) => Err(refusal),
            other => panic!("{other:?}"),
        }
    }

    fn default_call(&self, number: u64) -> PreExec {
        PreExec {
            by: bot(),
            session: self.session.clone(),
            call_number: number,
            tool: ToolName::parse("search").unwrap(),
            digest: Some(Digest::sha256(b"a")),
            params: Params::Clear,
            estimate: Some(NanoUsd::new(1)),
            nonce: number,
            request: None,
            parent_guard: None,
            approval: None,
            numbers: Vec::new(),
            rules: None,
            follow_approval: false,
            model: None,
            tokens: None,
        }
    }

    /// Returns a report that the call succeeded. It gives no cost, so the reserved amount is
    /// charged.
    fn report(&self, number: u64) -> Command {
        Command::PostExec(PostExec {
            by: bot(),
            session: self.session.clone(),
            call_number: number,
            actual: None,
            success: true,
            error_signal: false,
            partial: false,
            request: None,
            tokens_in: 0,
            tokens_out: 0,
            model: None,
            result: None,
            call: None,
            usage: None,
            labels: None,
        })
    }

    fn tripped(&self) -> bool {
        match self.rows.get(&Key::Session(self.session.clone())) {
            Some(Row::Session(session)) => session.trip.is_some(),
            other => panic!("{other:?}"),
        }
    }
}

/// Makes a call that reserves the session's entire budget.
fn reserve_entire_budget(world: &mut World) {
    let all = PreExec {
        estimate: Some(NanoUsd::new(2)),
        ..world.default_call(1)
    };
    assert_eq!(world.call(all), Ok(Reason::WithinThresholds));
}

fn register() -> Command {
    Command::Register(Register {
        by: bot(),
        organization: acme(),
        agent: AgentId::parse("bot-1").unwrap(),
        resume: None,
        request: None,
        metadata: BTreeMap::new(),
        guard: None,
        session_key: None,
        shared_session: false,
        software: None,
    })
}

fn root() -> Principal {
    Principal {
        name: "cluster/admin/root".into(),
        organization: None,
        agents: Vec::new(),
        credential: None,
        signature: None,
    }
}

fn bot() -> Principal {
    Principal {
        name: "org/acme/agent/bot-1".into(),
        organization: Some(acme()),
        agents: vec![AgentPattern::Exact(AgentId::parse("bot-1").unwrap())],
        credential: None,
        signature: None,
    }
}

fn acme() -> OrganizationId {
    OrganizationId::parse("acme").unwrap()
}

fn request(id: &str) -> Request {
    Request {
        id: decision::RequestId::parse(id).unwrap(),
        payload: Digest::sha256(id.as_bytes()),
    }
}

/// A test case. The fields are:
///
/// 1. The rule's ID in section 7 of the specification.
/// 2. The expected denial reason.
/// 3. Whether the denial trips the circuit breaker under `TripPolicy::Behavior`.
/// 4. Whether it does so under `TripPolicy::EveryDenial`.
/// 5. The guard.
/// 6. A function that prepares the state.
/// 7. A function that returns the call to be denied.
type Case = (
    &'static str,
    &'static str,
    bool,
    bool,
    Guard,
    fn(&mut World),
    fn(&World) -> PreExec,
);

#[test]
fn each_trip_policy_trips_only_on_its_rules() {
    let guard = || Guard {
        max_repeat_calls: None,
        ..Guard::default()
    };
    let funded = |guard: Guard| Guard {
        budget: Some(NanoUsd::new(2)),
        ..guard
    };
    let make_first_call: fn(&mut World) = |world| {
        let first = world.default_call(1);
        assert_eq!(world.call(first), Ok(Reason::WithinThresholds));
    };
    let no_setup: fn(&mut World) = |_| {};
    let second_call: fn(&World) -> PreExec = |world| world.default_call(2);
    let over_budget_call: fn(&World) -> PreExec = |world| PreExec {
        estimate: Some(NanoUsd::new(3)),
        ..world.default_call(2)
    };
    // The cases have no field for `TripPolicy::Never`, because no denial trips the breaker under
    // it.
    let cases: Vec<Case> = vec![
        (
            "K1",
            "run_halted:global",
            false,
            false,
            guard(),
            engage_global_halt,
            second_call,
        ),
        (
            "K2",
            "session_terminated",
            false,
            false,
            guard(),
            terminate_session,
            second_call,
        ),
        (
            "R1",
            "policy_violation:malformed_input",
            false,
            true,
            guard(),
            no_setup,
            |world| PreExec {
                params: Params::Malformed,
                digest: None,
                ..world.default_call(2)
            },
        ),
        (
            "R3",
            "policy_violation:duplicate_nonce",
            false,
            false,
            guard(),
            make_first_call,
            |world| PreExec {
                nonce: 1,
                ..world.default_call(2)
            },
        ),
        (
            "R4",
            "session_paused",
            false,
            false,
            guard(),
            pause_session,
            second_call,
        ),
        (
            "P3",
            "policy_violation:params_required",
            false,
            true,
            Guard {
                require_params: true,
                ..guard()
            },
            no_setup,
            |world| PreExec {
                params: Params::HashOnly,
                ..world.default_call(2)
            },
        ),
        (
            "R5, held",
            "budget_exhausted",
            false,
            false,
            funded(guard()),
            reserve_entire_budget,
            second_call,
        ),
        (
            "R5, spent",
            "budget_exhausted",
            true,
            true,
            funded(guard()),
            |world| {
                reserve_entire_budget(world);
                let report = world.report(1);
                assert!(matches!(world.apply(report), Reply::Settled(_)));
            },
            second_call,
        ),
        (
            "R5b",
            "budget_overrun",
            false,
            true,
            funded(guard()),
            no_setup,
            over_budget_call,
        ),
        (
            "Q1",
            "parent_guard_denied:org/acme/agent/bot-1",
            false,
            true,
            guard(),
            |world| {
                suspend(world, "org/acme/agent/bot-1");
            },
            second_call,
        ),
        (
            "Q2",
            "organization_quota_exceeded",
            false,
            true,
            guard(),
            |world| suspend(world, "org/acme"),
            second_call,
        ),
        (
            "Q3",
            "timeout",
            true,
            true,
            Guard {
                timeout: Some(DurationNs::ZERO),
                ..guard()
            },
            make_first_call,
            second_call,
        ),
        (
            "Q4",
            "window_exceeded",
            false,
            true,
            Guard {
                window: Some(one_call_per_second()),
                ..guard()
            },
            make_first_call,
            second_call,
        ),
        (
            "Q5",
            "global_limit",
            true,
            true,
            Guard {
                max_total_calls: Some(1),
                ..guard()
            },
            make_first_call,
            second_call,
        ),
        (
            "R6",
            "max_repeat_exceeded",
            true,
            true,
            Guard {
                max_repeat_calls: Some(1),
                ..guard()
            },
            make_first_call,
            second_call,
        ),
    ];
    for (rule, reason, behavior, every_denial, guard, before, call) in cases {
        for (policy, trips) in [
            (TripPolicy::Behavior, behavior),
            (TripPolicy::EveryDenial, every_denial),
            (TripPolicy::Never, false),
        ] {
            let mut world = World::with_guard(Guard {
                trip_policy: policy,
                ..guard.clone()
            });
            before(&mut world);
            let call = call(&world);
            let result = world.call(call.clone()).map(|reason| reason.code().into_owned());
            assert_eq!(result.as_deref(), Ok(reason), "{rule} {policy:?}");
            assert_eq!(world.tripped(), trips, "{rule} {policy:?}");
        }
    }
}

fn one_call_per_second() -> Window {
    Window {
        duration: DurationNs::from_secs(1),
        max_calls: 1,
    }
}

fn engage_global_halt(world: &mut World) {
    world.apply(Command::Engage(Engage {
        by: root(),
        scope: Scope::Global,
        reason: "stop".into(),
        incident_id: String::new(),
        request: request("engage"),
        mode: machine::row::HaltMode::Halt,
        ttl: None,
        two_person: false,
    }));
}

fn act(world: &mut World, act: SessionAction) {
    let session = world.session.clone();
    world.apply(Command::Session(ControlSession {
        by: root(),
        session,
        action: act,
        justification: "so".into(),
        request: request("act"),
    }));
}

fn terminate_session(world: &mut World) {
    act(world, SessionAction::Terminate);
}

fn pause_session(world: &mut World) {
    act(world, SessionAction::Pause);
}

fn suspend(world: &mut World, account: &str) {
    world.apply(Command::SetBudget(SetBudget {
        by: root(),
        account: account.parse().unwrap(),
        limit: Limit::Suspended,
        request: request("suspend"),
        justification: String::new(),
    }));
}

#[test]
fn approval_requests_and_random_denials_never_trip() {
    for policy in [TripPolicy::Behavior, TripPolicy::EveryDenial, TripPolicy::Never] {
        let mut world = World::with_guard(Guard {
            hitl: HitlRule::Always,
            trip_policy: policy,
            ..Guard::default()
        });
        let call = world.default_call(1);
        assert_eq!(world.call(call), Ok(Reason::HitlAllCalls));
        assert!(!world.tripped());

        let mut world = World::with_guard(Guard {
            budget: Some(NanoUsd::new(1_000)),
            probabilistic: Some(decision::PerBillion::ONE),
            max_repeat_calls: None,
            trip_policy: policy,
            ..Guard::default()
        });
        let max = PreExec {
            estimate: Some(NanoUsd::new(999)),
            ..world.default_call(1)
        };
        assert_eq!(world.call(max), Ok(Reason::WithinThresholds));
        let free = PreExec {
            estimate: Some(NanoUsd::ZERO),
            ..world.default_call(2)
        };
        assert_eq!(world.call(free), Ok(Reason::Probabilistic));
        assert!(!world.tripped());
    }
}

#[test]
fn call_numbers_are_accepted_only_within_the_window() {
    let (highest, max_behind, max_ahead) = (500_000_u64, 4_096, 1_000_000);
    let rows = [
        (highest + 1, true),
        (highest + max_ahead, true),
        (highest + max_ahead + 1, false),
        (u64::MAX, false),
        (highest - 1, true),
        (highest - max_behind, true),
        (highest - max_behind - 1, false),
        (1, false),
    ];
    for (number, is_accepted) in rows {
        let mut world = World::with_guard(Guard {
            max_repeat_calls: None,
            ..Guard::default()
        });
        let first = world.default_call(highest);
        assert_eq!(world.call(first), Ok(Reason::WithinThresholds));
        let call = world.default_call(number);
        let result = world.call(call);
        assert_eq!(result.is_ok(), is_accepted, "{number}: {result:?}");
    }
}

#[test]
fn window_tracks_256_tools_and_denies_additional_ones() {
    let mut world = World::with_guard(Guard {
        max_repeat_calls: None,
        window: Some(Window {
            duration: DurationNs::from_secs(60),
            max_calls: 2,
        }),
        ..Guard::default()
    });
    for number in 1..=257_u64 {
        let tool = ToolName::parse(&format!("tool {number}")).unwrap();
        let call = PreExec {
            tool,
            ..world.default_call(number)
        };
        let expected = if number <= 256 {
            Reason::WithinThresholds
        } else {
            Reason::WindowExceeded
        };
        assert_eq!(world.call(call), Ok(expected), "tool {number}");
    }
    let known = PreExec {
        tool: ToolName::parse("tool 1").unwrap(),
        ..world.default_call(300)
    };
    assert_eq!(world.call(known), Ok(Reason::WithinThresholds));
}

#[test]
fn principal_acts_only_as_listed_agents_of_its_organization() {
    let exact = |name: &str| AgentPattern::Exact(AgentId::parse(name).unwrap());
    let prefix = |text: &str| AgentPattern::Prefix(text.to_owned());
    // Each row has the principal's organization and agent patterns, the organization and agent that
    // it
    // tries to act as, and whether that is permitted.
    let rows = [
        (Some("acme"), vec![exact("bot-1")], "acme", "bot-1", true),
        (Some("acme"), vec![exact("bot-1")], "acme", "bot-10", false),
        (Some("acme"), vec![exact("bot-1")], "globex", "bot-1", false),
        (Some("acme"), vec![prefix("bot-")], "acme", "bot-10", true),
        (Some("acme"), vec![prefix("bot-")], "acme", "bo", false),
        (Some("acme"), vec![prefix("bot-")], "globex", "bot-1", false),
        (Some("acme"), vec![exact("a"), prefix("b")], "acme", "bot", true),
        (Some("acme"), vec![], "acme", "bot-1", false),
        // A cluster-wide role cannot act as any agent.
        (None, vec![], "acme", "bot-1", false),
        (None, vec![prefix("")], "acme", "bot-1", false),
    ];
    for (principal_org, agents, organization, agent, may_act) in rows {
        let principal = Principal {
            name: "someone".into(),
            organization: principal_org.map(|principal_org| OrganizationId::parse(principal_org).unwrap()),
            agents,
            credential: None,
            signature: None,
        };
        let (organization, agent) = (
            OrganizationId::parse(organization).unwrap(),
            AgentId::parse(agent).unwrap(),
        );
        assert_eq!(
            principal.may_act_as(&organization, &agent),
            may_act,
            "{principal:?} {agent}"
        );
        let may_access = principal_org.is_none_or(|principal_org| principal_org == organization.as_str());
        assert_eq!(
            principal.may_access(&organization),
            may_access,
            "{principal:?} {organization}"
        );
    }
}

#[test]
fn scope_account_and_guard_names_round_trip() {
    // Each row has a string and whether it is a valid scope, account and guard scope.
    let rows = [
        ("global", true, false, false),
        ("default", false, false, true),
        ("org/acme", true, true, true),
        ("org/acme/agent/bot-1", true, true, true),
        ("session/ses_1", true, true, false),
        ("", false, false, false),
        ("Global", false, false, false),
        ("org", false, false, false),
        ("org/", false, false, false),
        ("org/.hidden", false, false, false),
        ("org/acme/", false, false, false),
        ("org/acme/agent", false, false, false),
        ("org/acme/agent/", false, false, false),
        ("org/acme/bot/bot-1", false, false, false),
        ("org/acme/agent/bot-1/x", false, false, false),
        ("org/acme agent", false, false, false),
        ("session/", false, false, false),
        ("session/a/b", false, false, false),
        ("/org/acme", false, false, false),
    ];
    for (text, scope, account, guard) in rows {
        let read = text.parse::<Scope>().map(|scope| scope.to_string());
        assert_eq!(read.as_deref().ok(), scope.then_some(text), "scope {text}");
        let read = text.parse::<AccountId>().map(|account| account.to_string());
        assert_eq!(read.as_deref().ok(), account.then_some(text), "account {text}");
        let read = text.parse::<GuardScope>().map(|guard| guard.to_string());
        assert_eq!(read.as_deref().ok(), guard.then_some(text), "guard {text}");
    }
}

#[test]
fn reset_clears_only_the_counter_that_tripped() {
    let mut world = World::with_guard(Guard {
        budget: None,
        budget_scope: BudgetScope::Session,
        max_repeat_calls: Some(1),
        max_total_calls: Some(2),
        ..Guard::default()
    });
    let first = world.default_call(1);
    assert_eq!(world.call(first), Ok(Reason::WithinThresholds));
    let second = world.default_call(2);
    assert_eq!(world.call(second), Ok(Reason::MaxRepeatExceeded));
    act(&mut world, SessionAction::ResetCircuit);
    let third = world.default_call(3);
    assert_eq!(world.call(third), Ok(Reason::WithinThresholds));
    // The reset did not clear the total, which is now two calls.
    let fourth = PreExec {
        digest: Some(Digest::sha256(b"b")),
        ..world.default_call(4)
    };
    assert_eq!(world.call(fourth), Ok(Reason::GlobalLimit));
}

#[test]
fn guard_with_a_negative_cost_or_nonpositive_budget_is_rejected() {
    let mut world = World::with_guard(Guard::default());
    for guard in [
        Guard {
            default_cost: NanoUsd::new(-1),
            ..Guard::default()
        },
        Guard {
            budget: Some(NanoUsd::new(-1)),
            ..Guard::default()
        },
        Guard {
            budget: Some(NanoUsd::ZERO),
            ..Guard::default()
        },
    ] {
        let put = PutGuard {
            by: root(),
            scope: GuardScope::Default,
            guard,
            request: request("guard"),
            justification: String::new(),
        };
        assert!(matches!(
            world.apply(Command::PutGuard(put)),
            Reply::Refused(Refusal::Invalid(_))
        ));
    }
}

#[test]
fn default_session_limits_apply_if_the_guard_sets_none() {
    for (key, max) in [("org/acme/agent/bot-1", 1_000), ("org/acme", 100_000)] {
        for (open, is_accepted) in [(max - 1, true), (max, false)] {
            let mut world = World::with_guard(Guard::default());
            let key = Key::ScopeState(key.parse().unwrap());
            let Some(Row::ScopeState(scope_state)) = world.rows.get_mut(&key) else {
                panic!("{key:?}")
            };
            // Set the counter directly instead of registering that many sessions.
            scope_state.open = open;
            let reply = run(&mut world.rows, &[], 9, &batch(9, 1, vec![register()]))
                .replies
                .remove(0);
            assert_eq!(
                matches!(reply, Reply::Registered(_)),
                is_accepted,
                "{key:?} {open}: {reply:?}"
            );
        }
    }
}
