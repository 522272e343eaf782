//! Tests the read-only queries: pagination, tenant isolation, and the lookup of halts and guards.
//!
//! The number 9 that is passed to `sessions` is an arbitrary log index.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use haltgate_decision::{
    AgentId, ApprovalId, Attribute, Digest, NanoUsd, OrganizationId, Reason, SessionId, Timestamp, ToolName,
};
use haltgate_state_machine::Guard;
use haltgate_state_machine::Owner;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query::{
    BalanceFilter, Listed, Page, SessionFilter, approvals, balances, budgets, guards, halted, halts, latched,
    revoked, scope_balance, sessions,
};
use haltgate_state_machine::row::budget::BudgetNumber;
use haltgate_state_machine::row::usage::Label;
use haltgate_state_machine::row::{
    Approval, ApprovalStatus, Balance, BalanceId, Budget, BudgetTarget, Halt, HaltMode, Halts, Key, Latch,
    Revoked, Row, ScopeState, Session, SessionStatus, SharedBudget,
};
use haltgate_state_machine::{GuardScope, Scope};

type Table = BTreeMap<Key, Row>;

fn org(name: &str) -> OrganizationId {
    OrganizationId::parse(name).unwrap()
}

fn agent(name: &str) -> AgentId {
    AgentId::parse(name).unwrap()
}

fn id(name: &str) -> SessionId {
    SessionId::parse(name).unwrap()
}

pub fn principal(organization: Option<&str>) -> Principal {
    Principal {
        name: "p".to_owned(),
        organization: organization.map(org),
        agents: Vec::new(),
        credential: None,
        certificate_keys: None,
        proxy: None,
        attribution: None,
        issuer: None,
    }
}

fn page<T>(limit: usize, after: Option<T>) -> Page<T> {
    Page { limit, after }
}

fn session(organization: &str, agent_id: &str) -> Session {
    Session::new(
        org(organization),
        agent(agent_id),
        BTreeMap::new(),
        Timestamp::ZERO,
    )
}

fn halt(engaged: bool) -> Row {
    let halt = Halt {
        detector_mode: None,
        engaged,
        reason: "r".to_owned(),
        incident_id: String::new(),
        by: "b".to_owned(),
        at: Timestamp::ZERO,
        epoch: 1,
        history: Vec::new(),
        mode: HaltMode::Halt,
        until: None,
        two_person: false,
        release_requested: None,
        drains: false,
        owner: Default::default(),
    };
    Row::Halts(Halts { all: vec![halt] })
}

/// Adds a budget that has a balance for each user.
fn insert_budget(rows: &mut Table, name: &str) -> SharedBudget {
    let Ok(BudgetTarget::Budget(id)) = name.parse() else {
        panic!("{name}")
    };
    let number = u64::try_from(rows.len()).unwrap();
    let budget = SharedBudget::from(Budget {
        each: Some(Attribute::User),
        ..Budget::new(id.clone(), number, 5, Timestamp::ZERO)
    });
    rows.insert(Key::BudgetNumber(id), Row::BudgetNumber(BudgetNumber { number }));
    rows.insert(Key::Budget(number), Row::SharedBudget(budget.clone()));
    budget
}

/// Returns rows for two organizations: acme has two agents and three sessions, and globex has one
/// of each. The rows also include guards, budgets and halts. The halt of `org/acme` is released,
/// and all others are engaged.
fn sample_rows() -> Table {
    let mut rows = Table::new();
    rows.insert(
        Key::Guard(GuardScope::Default),
        Row::SharedGuard(Guard::default().into()),
    );
    rows.insert(
        Key::Guard(GuardScope::Organization(org("acme"), Owner::Cluster)),
        Row::SharedGuard(Guard::default().into()),
    );
    rows.insert(
        Key::Guard(GuardScope::Organization(org("globex"), Owner::Cluster)),
        Row::SharedGuard(Guard::default().into()),
    );
    for (name, organization, agent_id) in [
        ("s1", "acme", "bot-1"),
        ("s2", "acme", "bot-2"),
        ("s3", "acme", "bot-1"),
        ("s4", "globex", "bot-1"),
    ] {
        let row = session(organization, agent_id);
        rows.insert(
            Key::SessionIndex(org(organization), agent(agent_id), id(name)),
            Row::Empty,
        );
        rows.insert(Key::Session(id(name)), Row::Session(Box::new(row)));
        rows.insert(
            Key::Balance(BalanceId::session(&id(name))),
            Row::Balance(Balance::new(NanoUsd::new(5))),
        );
    }
    for name in [
        "budget/all",
        "org/acme/budget/total",
        "org/acme/own/budget/total",
        "org/globex/budget/total",
    ] {
        insert_budget(&mut rows, name);
    }
    for scope in [
        "global",
        "org/acme",
        "org/globex",
        "session/s4",
        "org/acme/agent/bot-1",
    ] {
        rows.insert(Key::Halt(scope.parse().unwrap()), halt(scope != "org/acme"));
    }
    rows
}

#[test]
fn lists_are_limited_to_the_callers_organization() {
    let rows = sample_rows();
    let halts_visible_to = |caller_org| {
        let listed = halts(&rows, &principal(caller_org), page(10, None)).unwrap();
        listed
            .items
            .into_iter()
            .map(|(scope, _)| scope.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        halts_visible_to(None),
        ["global", "org/globex", "org/acme/agent/bot-1", "session/s4"]
    );
    assert_eq!(halts_visible_to(Some("acme")), ["global", "org/acme/agent/bot-1"]);
    assert_eq!(
        halts_visible_to(Some("globex")),
        ["global", "org/globex", "session/s4"]
    );

    let budgets_visible_to = |caller_org, selected: Option<&str>| {
        let listed = budgets(
            &rows,
            &principal(caller_org),
            selected.map(org).as_ref(),
            page(10, None),
        );
        Vec::from_iter(listed.unwrap().items.iter().map(|budget| budget.id.to_string()))
    };
    let of_acme = ["budget/all", "org/acme/own/budget/total", "org/acme/budget/total"];
    assert_eq!(budgets_visible_to(None, None).len(), 4);
    assert_eq!(budgets_visible_to(Some("acme"), None), of_acme);
    assert_eq!(budgets_visible_to(None, Some("acme")), of_acme);
    assert_eq!(budgets_visible_to(Some("globex"), Some("acme")), ["budget/all"]);
    for (caller_org, is_visible) in [("acme", true), ("globex", false)] {
        let found = scope_balance(
            &rows,
            &principal(Some(caller_org)),
            &"session/s1".parse().unwrap(),
        );
        assert_eq!(found.unwrap().is_some(), is_visible);
    }

    let guards_visible_to = |caller_org| {
        let listed = guards(&rows, &principal(caller_org), page(10, None)).unwrap();
        listed
            .items
            .into_iter()
            .map(|(scope, _)| scope.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(guards_visible_to(Some("acme")), ["default", "org/acme"]);
    assert_eq!(guards_visible_to(None), ["default", "org/acme", "org/globex"]);
}

#[test]
fn guards_of_both_owners_are_listed_once_at_every_page_size() {
    let mut rows = sample_rows();
    let expected = [
        "default",
        "org/acme/own",
        "org/acme",
        "org/acme/own/team/a",
        "org/acme/team/a",
        "org/acme/own/agent/a",
        "org/acme/own/guard/a",
        "org/acme/guard/a",
    ];
    for scope in expected.iter().chain(&["org/globex/own", "org/globex/team/a"]) {
        rows.insert(
            Key::Guard(scope.parse().unwrap()),
            Row::SharedGuard(Guard::default().into()),
        );
    }
    for limit in 1..=expected.len() {
        let list = |after| guards(&rows, &principal(Some("acme")), page(limit, after)).unwrap();
        let pages = std::iter::successors(Some(list(None)), |last| {
            last.next.clone().map(|next| list(Some(next)))
        });
        let scopes = pages
            .flat_map(|listed| listed.items)
            .map(|(scope, _)| scope.to_string());
        assert_eq!(Vec::from_iter(scopes), expected, "{limit}");
    }
}

#[test]
fn pages_are_contiguous_and_the_last_has_no_token() {
    let rows = sample_rows();
    let mut filter = SessionFilter {
        scope: None,
        statuses: Vec::new(),
        tripped: false,
        page: page(2, None),
    };
    let mut seen = Vec::new();
    loop {
        let listed = sessions(&rows, &principal(None), &filter, 9).unwrap();
        assert!(listed.items.len() <= 2);
        seen.extend(listed.items.into_iter().map(|view| view.id.to_string()));
        match listed.next {
            Some(next) => filter.page.after = Some(next),
            None => break,
        }
    }
    assert_eq!(seen, ["s1", "s3", "s2", "s4"]);
    assert!(
        filter
            .page
            .after
            .as_ref()
            .is_some_and(|cursor| cursor.session == id("s3")),
        "expected exactly two pages of two sessions"
    );

    let mut second_filter = SessionFilter {
        page: page(10, None),
        ..filter.clone()
    };
    let listed = sessions(&rows, &principal(Some("globex")), &second_filter, 9).unwrap();
    assert_eq!(listed.items.len(), 1);
    second_filter.scope = Some(Scope::Agent(org("acme"), agent("bot-1")));
    assert_eq!(
        sessions(&rows, &principal(None), &second_filter, 9)
            .unwrap()
            .items
            .len(),
        2
    );
    second_filter.statuses = vec![SessionStatus::Stale];
    assert_eq!(
        sessions(&rows, &principal(None), &second_filter, 9)
            .unwrap()
            .items
            .len(),
        0
    );
}

#[test]
fn latches_of_removed_sessions_are_listed_per_organization() {
    let mut rows = sample_rows();
    let latch = Some(Latch {
        reason: Reason::Timeout,
        at: Timestamp::ZERO,
        session: id("gone"),
    });
    let tripped = |latch| {
        Row::ScopeState(ScopeState {
            tripped: 1,
            latch,
            ..ScopeState::default()
        })
    };
    for (scope, latch) in [
        ("org/acme/agent/bot-1", latch.clone()),
        // This session still exists, so the session list reports its trip.
        ("org/acme/agent/bot-2", None),
        ("org/acme/guard/team", latch.clone()),
        ("org/globex/agent/bot-1", latch),
    ] {
        rows.insert(Key::ScopeState(scope.parse().unwrap()), tripped(latch));
    }
    let latches_visible_to = |caller_org| {
        let scopes = latched(&rows, &principal(caller_org)).unwrap();
        scopes.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(
        latches_visible_to(Some("acme")),
        ["org/acme/agent/bot-1", "org/acme/guard/team"]
    );
    assert_eq!(latches_visible_to(Some("initech")), Vec::<String>::new());
    assert_eq!(
        latches_visible_to(None),
        [
            "org/acme/agent/bot-1",
            "org/globex/agent/bot-1",
            "org/acme/guard/team"
        ]
    );
}

/// Pages through every list as `caller`, and returns all items and page tokens.
fn listed_items(rows: &Table, caller: &Principal, limit: usize) -> Vec<String> {
    fn collect_pages<T, P: Display + FromStr>(
        listed_items: &mut Vec<String>,
        limit: usize,
        list: impl Fn(Page<P>) -> Listed<T, P>,
        name: impl Fn(&T) -> String,
    ) {
        let mut after = None;
        loop {
            let listed = list(page(limit, after));
            listed_items.extend(listed.items.iter().map(&name));
            let token = listed.next.map(|next| next.to_string());
            listed_items.push(format!("token {token:?}"));
            after = token.map(|token| token.parse::<P>().ok().unwrap());
            if after.is_none() {
                return;
            }
        }
    }
    let mut listed_items = Vec::new();
    collect_pages(
        &mut listed_items,
        limit,
        |page| halts(rows, caller, page).unwrap(),
        |(scope, _)| scope.to_string(),
    );
    let mut after = None;
    loop {
        let listed = budgets(rows, caller, None, page(limit, after)).unwrap();
        listed_items.extend(listed.items.iter().map(|budget| budget.id.to_string()));
        listed_items.push(format!("token {:?}", listed.next));
        after = listed.next;
        if after.is_none() {
            break;
        }
    }
    collect_pages(
        &mut listed_items,
        limit,
        |page| guards(rows, caller, page).unwrap(),
        |(scope, _)| scope.to_string(),
    );
    collect_pages(
        &mut listed_items,
        limit,
        |page| revoked(rows, caller, page).unwrap(),
        |(revocation_key, _)| revocation_key.clone(),
    );
    let mut after = None;
    loop {
        let listed = approvals(rows, caller, false, page(limit, after)).unwrap();
        listed_items.extend(listed.items.iter().map(|(id, _)| id.to_string()));
        listed_items.push(format!("token {:?}", listed.next));
        after = listed.next;
        if after.is_none() {
            break;
        }
    }
    let all_sessions = |page| SessionFilter {
        scope: None,
        statuses: Vec::new(),
        tripped: false,
        page,
    };
    collect_pages(
        &mut listed_items,
        limit,
        |page| sessions(rows, caller, &all_sessions(page), 9).unwrap(),
        |view| view.id.to_string(),
    );
    listed_items
}

fn pending_approval(organization: &str) -> Row {
    Row::Approval(Box::new(Approval {
        offer: None,
        ballot: None,
        proposal: None,
        session: id("s1"),
        organization: org(organization),
        agent: agent("bot-1"),
        requested_by: "b".to_owned(),
        call_number: 1,
        tool: ToolName::parse("pay").unwrap(),
        digest: None,
        nonce: 1,
        estimate: NanoUsd::ZERO,
        reason: Reason::HitlAllCalls,
        policy_digest: Digest::sha256(b""),
        opened_at: Timestamp::ZERO,
        expires_at: Timestamp::ZERO,
        info_digest: Digest::sha256(b""),
        status: ApprovalStatus::Pending,
        decided: None,
        successor: None,
        findings: None,
        calls_before: 0,
        subagent: None,
        tags: None,
        metering: Box::default(),
        attribution: None,
    }))
}

#[test]
fn approval_metering_encoding_is_stable() {
    let Row::Approval(mut approval) = pending_approval("acme") else {
        panic!("expected an approval row")
    };
    let id = haltgate_decision::ApprovalId::parse("a").unwrap();
    let before = approval.review_bytes(&id);
    let metering = &mut approval.metering;
    // The balance is the CBOR array ["a", "b", "1", "2", "3", "usd"].
    let balance = "866161616261316132613363757364";
    (metering.model, metering.tokens) = ("m".to_owned(), 7);
    metering.exceeded_budget = minicbor::decode(&haltgate_decision::unhex(balance).unwrap()).unwrap();
    // The stored encoding is the CBOR array ["m", 7, balance].
    assert_eq!(
        haltgate_decision::hex(&minicbor::to_vec(metering).unwrap()),
        format!("83616d07{balance}")
    );
    // The reviewed details gain the same three fields, each with a 4-byte length prefix.
    assert_eq!(
        haltgate_decision::hex(approval.review_bytes(&id).strip_prefix(&*before).unwrap()),
        format!(
            "000000016d00000008000000000000000700000028{}",
            haltgate_decision::hex(b"a for b spent 1 held 2 of 3 usd in total")
        )
    );
}

#[test]
fn lists_are_unaffected_by_other_tenants_rows() {
    let belongs_to_acme = |key: &Key| match key {
        Key::Session(id) | Key::Halt(Scope::Session(id)) => !["s4"].contains(&id.as_str()),
        Key::SessionIndex(owner, ..) | Key::ApprovalIndex(owner, _) => *owner == org("acme"),
        Key::BudgetNumber(id) => id.organization.as_ref().is_none_or(|owner| *owner == org("acme")),
        Key::Halt(scope) => scope.organization().is_none_or(|owner| *owner == org("acme")),
        Key::Guard(scope) => scope.organization().is_none_or(|owner| *owner == org("acme")),
        _ => true,
    };
    let revoked = || {
        Row::Revoked(Revoked {
            by: "b".to_owned(),
            at: Timestamp::ZERO,
            reason: String::new(),
            two_person: false,
            reinstate_requested: None,
        })
    };
    let mut shared = sample_rows();
    shared.insert(Key::Revoked("org/acme/agent/bot-9".to_owned()), revoked());
    shared.insert(Key::Halt("session/s2".parse().unwrap()), halt(true));
    for (organization, name) in [
        ("acme", "apr_1"),
        ("globex", "apr_2"),
        ("acme", "apr_3"),
        ("acme", "apr_4"),
    ] {
        let name = ApprovalId::parse(name).unwrap();
        shared.insert(Key::ApprovalIndex(org(organization), name.clone()), Row::Empty);
        shared.insert(Key::Approval(name), pending_approval(organization));
    }
    let acme_only: Table = shared
        .clone()
        .into_iter()
        .filter(|(key, _)| belongs_to_acme(key))
        .collect();
    // Add more rows than one page scans, sorted before, between and after the tenant's rows.
    for number in 0..8_000_u32 {
        for other in ["aaa", "acme-2", "zzz"] {
            let (other, name) = (org(other), id(&format!("s{number:04}")));
            insert_budget(&mut shared, &format!("org/{other}/budget/b{number}"));
            let approval = ApprovalId::parse(&format!("apr_{number}")).unwrap();
            shared.insert(Key::ApprovalIndex(other.clone(), approval), Row::Empty);
            shared.insert(Key::Halt(Scope::Session(name)), halt(true));
            shared.insert(Key::Revoked(format!("org/{other}/agent/b{number}")), revoked());
        }
    }
    let caller = principal(Some("acme"));
    for limit in [1, 2, 3, 100] {
        assert_eq!(
            listed_items(&shared, &caller, limit),
            listed_items(&acme_only, &caller, limit),
            "pages of {limit}"
        );
    }
    // Make sure that the comparison above was not between empty lists.
    assert!(listed_items(&acme_only, &caller, 100).len() > 16);
}

#[test]
fn balances_are_paginated_without_gaps_or_other_tenants() {
    let mut rows = Table::new();
    let budget = insert_budget(&mut rows, "budget/users");
    for organization in ["acm", "acme", "acme-2"] {
        for number in 0..1_234 {
            let key = budget.balance_key(
                Some(&org(organization)),
                Label::new(&format!("u{number}")),
                Timestamp::ZERO,
            );
            rows.insert(
                Key::Balance(BalanceId::Budget(key)),
                Row::Balance(Balance::default()),
            );
        }
    }
    let count = |caller_org, first_cursor: &str| {
        let (mut after, mut count) = (Some((Label::new(first_cursor), Label::default())), 0);
        while after.is_some() {
            let filter = BalanceFilter {
                organization: None,
                search: String::new(),
                page: page(1_000, after),
            };
            let listed = balances(&rows, &principal(caller_org), &budget, &filter, Timestamp::ZERO).unwrap();
            count += listed.items.len();
            after = listed.next;
        }
        count
    };
    assert_eq!(count(None, ""), 3 * 1_234);
    assert_eq!(count(Some("acme"), "acm"), 1_234);
    assert_eq!(count(Some("acme"), "acme-2"), 0);
}

#[test]
fn outermost_engaged_halt_is_reported() {
    let mut rows = sample_rows();
    let bot = session("acme", "bot-1");
    let level = |rows: &Table| {
        halted(rows, &id("s1"), &bot)
            .unwrap()
            .map(|(level, _)| level.to_string())
    };
    assert_eq!(level(&rows).as_deref(), Some("global"));
    rows.insert(Key::Halt(Scope::Global), halt(false));
    assert_eq!(level(&rows).as_deref(), Some("agent"));
    rows.insert(Key::Halt("org/acme/agent/bot-1".parse().unwrap()), halt(false));
    assert_eq!(level(&rows), None);
    rows.insert(Key::Halt("session/s1".parse().unwrap()), halt(true));
    assert_eq!(level(&rows).as_deref(), Some("session"));
}

#[test]
fn scope_without_a_guard_inherits_the_higher_ones() {
    let rows = sample_rows();
    for (scope, lowest) in [
        ("org/acme/agent/bot-1", "org/acme"),
        ("org/other/agent/bot-1", "default"),
    ] {
        let path =
            haltgate_state_machine::GuardPath::for_scope(&rows, &scope.parse().unwrap(), None).unwrap();
        assert_eq!(path.enforced().last().unwrap().0.to_string(), lowest, "{scope}");
    }
}

#[test]
fn cursor_after_the_tenants_rows_gives_an_empty_page() {
    let cursor = (org("globex"), ApprovalId::parse("apr_1").unwrap());
    let acme = principal(Some("acme"));
    let listed = approvals(&sample_rows(), &acme, true, page(10, Some(cursor))).unwrap();
    assert_eq!((listed.items.len(), listed.next), (0, None));
}
