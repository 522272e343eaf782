//! Tests the leases, permits and late charges of proxies that forward requests during an outage,
//! and the charges in the shadow mode that they require.

use haltgate_decision::facts::Mode;
use haltgate_decision::{AgentId, CredentialId, DurationNs, GuardId, NanoUsd, OrganizationId};
use haltgate_state_machine::command::{
    ChargeOutageUsage, PostExec, Principal, ProxyCaller, PutGuard, RenewProxyLease, Usage,
};
use haltgate_state_machine::row::Row;
use haltgate_state_machine::row::proxy_lease::ORGANIZATION_LEASES_MAX;
use haltgate_state_machine::{Command, Guard, GuardScope, Owner, Refusal, Reply, query};

use super::fixture::{World, request, root};
use crate::sample_budgets::set_budget;

fn proxy(organization: &str) -> Principal {
    let name = format!("org/{organization}/proxy/llm");
    Principal {
        organization: OrganizationId::parse(organization).ok(),
        proxy: Some(name.clone()),
        ..Principal::cluster_wide(name)
    }
}

#[test]
fn usage_is_charged_once_and_only_by_a_proxy_of_the_organization() {
    let mut world = World::with_guard(Guard::default());
    world.apply(set_budget("org/acme/budget/total", "0", "budget"));
    let Command::PostExec(report) = world.report(1) else {
        panic!()
    };
    let charge = |by| {
        Command::ChargeOutageUsage(ChargeOutageUsage {
            by,
            caller: Box::new(ProxyCaller {
                key: CredentialId::parse(&"0".repeat(32)).unwrap(),
                organization: OrganizationId::parse("acme").unwrap(),
                agent: AgentId::parse("bot-1").unwrap(),
                guard: Some(GuardId::parse("deleted").unwrap()),
                attribution: Default::default(),
            }),
            model: None,
            model_aliases: Default::default(),
            tags: None,
            report: Box::new(PostExec {
                request: Some(request("usage")),
                usage: Some(Usage {
                    fee: Some(NanoUsd::new(7)),
                    ..Usage::default()
                }),
                ..report.clone()
            }),
        })
    };
    for stranger in [proxy("globex"), report.by.clone(), root()] {
        assert!(matches!(
            world.apply(charge(stranger)),
            Reply::Refused(Refusal::PermissionDenied(_))
        ));
    }
    for _ in 0..2 {
        assert!(matches!(world.apply(charge(proxy("acme"))), Reply::Settled(_)));
    }
    let spent = world.rows.values().map(|row| match row {
        Row::Balance(balance) => balance.spent,
        _ => 0,
    });
    assert_eq!(spent.sum::<i64>(), 7);
}

#[test]
fn leases_are_limited_and_separate_for_each_organization_and_expire() {
    let mut world = World::with_guard(Guard::default());
    let renew = |world: &mut World, organization, instance: usize| {
        let reply = world.apply(Command::RenewProxyLease(RenewProxyLease {
            by: proxy(organization),
            instance: instance.to_string(),
            outage_timeout: Some(DurationNs::from_secs(60)),
            halt_epoch: u64::MAX,
        }));
        matches!(reply, Reply::Done(_))
    };
    assert!((0..ORGANIZATION_LEASES_MAX).all(|instance| renew(&mut world, "acme", instance)));
    assert!(!renew(&mut world, "acme", ORGANIZATION_LEASES_MAX));
    assert!(renew(&mut world, "acme", 0) && renew(&mut world, "globex", 0));
    let visible = query::proxy_leases(&world.rows, proxy("globex").organization.as_ref()).unwrap();
    assert_eq!(Vec::from_iter(visible.iter().map(|lease| lease.halt_epoch)), [0]);
    world.now = visible[0].expires_at().nanos();
    assert!(renew(&mut world, "acme", ORGANIZATION_LEASES_MAX));
    assert_eq!(query::proxy_leases(&world.rows, None).unwrap().len(), 1);
}

fn start_shadow_mode(world: &mut World, owner: Owner) {
    let reply = world.apply(Command::PutGuard(PutGuard {
        by: root(),
        scope: GuardScope::Organization(OrganizationId::parse("acme").unwrap(), owner),
        guard: Guard {
            mode: Mode::Shadow,
            ..Guard::default()
        },
        request: request(&format!("shadow-{owner:?}")),
        justification: "test".into(),
    }));
    assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
}

#[test]
fn enforced_budget_for_a_tag_prevents_a_permit() {
    let mut world = World::with_guard(Guard::default());
    let caller = ProxyCaller {
        key: CredentialId::parse(&"0".repeat(32)).unwrap(),
        organization: OrganizationId::parse("acme").unwrap(),
        agent: AgentId::parse("bot-1").unwrap(),
        guard: None,
        attribution: Default::default(),
    };
    let holder = Principal::agent(&caller.organization, &caller.agent);
    let permit = |world: &World| query::outage_permit(&world.rows, &holder, &caller).unwrap();
    let settings = "0 where=tag:customer:trial";
    start_shadow_mode(&mut world, Owner::Cluster);
    world.apply(set_budget("org/acme/budget/trial", settings, "cluster"));
    assert!(permit(&world).is_some());
    world.apply(set_budget("org/acme/own/budget/trial", settings, "own"));
    assert!(permit(&world).is_none());
    start_shadow_mode(&mut world, Owner::Organization);
    assert!(permit(&world).is_some());
}

#[test]
fn overdraft_limit_protects_a_budget_until_its_owner_sets_shadow_mode() {
    let mut world = World::with_guard(Guard::default());
    world.apply(set_budget("org/acme/own/budget/total", "500", "own"));
    let cost = NanoUsd::new(1_000_000_000_000);
    for (number, owner, is_charged_in_full) in [(1, Owner::Cluster, false), (2, Owner::Organization, true)] {
        start_shadow_mode(&mut world, owner);
        world.call(world.default_call(number)).unwrap();
        let Command::PostExec(mut report) = world.report(number) else {
            panic!()
        };
        report.actual = Some(cost);
        let Reply::Settled(settled) = world.apply(Command::PostExec(report)) else {
            panic!()
        };
        assert_eq!(settled.charged == cost, is_charged_in_full, "{owner:?}");
    }
}
