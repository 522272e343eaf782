//! Sends random commands as the users and agents of the organization `acme`, and checks that they
//! cannot undo what the cluster imposes, hide their spend or affect the organization `globex`.
//!
//! A second cluster receives everything except acme's commands. It must give globex the same
//! replies, and have the same objects apart from acme's own.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::Timestamp;
use haltgate_state_machine::Owner;
use haltgate_state_machine::query::{self, UsageFilter};
use haltgate_state_machine::row::{Halts, Key, PendingAction, Row, Run, Table as _, UsageTotals};
use proptest::prelude::*;
use proptest::test_runner::{RngSeed, TestRunner};

use super::Script;
use crate::seed::seed;

const DOLLAR: i128 = 1_000_000_000;
/// What the cluster's admin sets up. Sessions 1 and 2 belong to globex, and 3 and 4 are stopped.
const SETUP: &str = "\
    init repeats=off trip=never ttl=30s;guard ceiling model=large/2/2 other_input=2;\
    guard org/acme tools='search,read';guard org/acme/guard/lab budget=5 agents=bot-1;\
    guard org/globex/own/guard/lab budget=9 agents=bot-1;budget org/globex 12;\
    budget budget/all unlimited;budget budget/calls 16 unit=calls each=org where='tool:*';\
    budget budget/customers 4 each='tag:customer' where='tag:customer:c*' max_balances=2;\
    override budget/customers c1 3;revoke org/acme/admin/ann;\
    register org=globex;register org=globex guard=lab;register agent=halted;\
    register agent=paused session_key=job;engage org/acme/agent/halted;pause 4;\
    engage org/acme/agent/held mode=pause two_person=true;release org/acme/agent/held;\
    require-check-in org/acme/agent/held 86400;channel channel/chat 'https://a.example/';\
    channel org/acme/channel/chat 'https://a.example/';\
    channel org/globex/own/channel/chat 'https://a.example/' by=globex;\
    issue-api-key k1;issue-api-key k2 to=org/globex/agent/bot-1 by=globex;\
    issue-api-key t1 to=cluster/operator/pager;issue-api-key t2 to=org/acme/operator/pager;\
    issue-api-key t3 to=org/globex/operator/pager by=globex";
/// The setup after one of the [`LIMITS`]. Session 7 is a worker of session 5.
const SESSIONS: &str = "\
    budget org/acme/own/budget/spare 100 by=acme;\
    guard org/acme/own/agent/bot-1 budget=100 scope=agent by=acme;\
    register;register guard=lab;delegate session=5 budget=50;\
    register agent=drained;engage org/acme/agent/drained mode=drain ttl=30s";
const CALLS_MAX: usize = 16;

/// The ways in which the cluster limits all of acme's spend, with the limit in dollars.
const LIMITS: [(&str, Option<i128>); 4] = [
    ("budget org/acme 8", Some(8)),
    ("budget budget/tenants 8/day each=org", Some(8)),
    (
        "guard org/acme tools='search,read' budget=8 scope=organization",
        Some(8),
    ),
    ("budget org/acme unlimited", None),
];

/// The commands and their weights. A word with `$` is replaced by one of its [`CHOICES`], except
/// that `$session` is one of acme's, `$call` is one of its allowed calls, and `$n` is a new number.
/// `$latest` is the latest allowed call. The commands of one line make the same random choices.
#[rustfmt::skip]
const COMMANDS: &[(usize, &str)] = &[
    (14, "call session=$session n=$n tool=$tool cost=$estimate $tag"),
    (2, "model-call session=$session n=$n in=1000 out=1000 $tag"),
    (8, "post $call $usage"),
    (3, "register agent=$agent $registration"),
    (1, "delegate session=$session $delegation"),
    (1, "end session=$session"),
    (1, "$intrusion by=org/acme/agent/bot-1"),
    (3, "budget $budget $amount $option by=acme"),
    (5, "$change $balance $value $amount by=acme"),
    (1, "delete-budget $balance by=acme"),
    (6, "guard $own $setting $setting by=acme"),
    (2, "guard $own shadow=true $setting by=acme"),
    (2, "$write $foreign $setting by=acme"),
    (1, "guard $own deleted=true by=acme"),
    (1, "call session=7 n=$n cost=0;correct 1000 $controlled by=acme;post $latest cost=1;\
         correct '-1000' $controlled by=acme"),
    (2, "correct $difference org=$org $controlled $extra by=acme"),
    (3, "engage $scope $mode $rule by=$user"),
    (3, "release $scope by=$user"),
    (1, "release org/acme/agent/halted owner=cluster by=$user"),
    (1, "$detection"),
    (1, "$notification by=$user"),
    (2, "$access by=$user"),
    (2, "$control $anyone by=acme"),
    (1, "$finish $call by=acme"),
    (1, "$revocation $identity by=$user"),
    (1, "load-prices by=acme"),
    (3, "approve"),
    (3, "wait"),
    (4, "globex call session=$victim n=$n cost=$cost $tag"),
];

#[rustfmt::skip]
const CHOICES: &[(&str, &str)] = &[
    ("tool", "search|search|read|read|delete"),
    ("cost", "0|1|2|3"),
    ("estimate", "$cost|$cost|$cost|$cost|9223372036"),
    ("tag", "||tag='customer:c$cost'"),
    ("usage", "cost=$cost|cost=$cost|in=1000000 model=large|in=1000000 model=unlisted"),
    ("agent", "bot-1|bot-1|bot-1|bot-2|halted|paused"),
    ("registration", "|guard=lab|team=data|session_key=job|session_key=job limits=true $setting"),
    ("delegation", "|budget=1|budget=100"),
    ("intrusion", "call session=$victim n=$n cost=3|end session=$victim|delegate session=$victim"),
    ("budget", "org/acme/own/budget/$name|org/acme/own/budget/$name|org/$org/budget/$name|budget/$name"),
    ("name", "total|total|tenants|calls|customers"),
    ("org", "acme|acme|globex"),
    ("balance", "$budget|$budget|org/$org|org/$org/guard/lab|org/acme/agent/bot-1|session/$anyone"),
    ("amount", "1|100|'-1'|'-2'|1000000000|unlimited"),
    ("option", "||each=org|each='tag:customer'|from=total|where='agent:bot-2'|period=minute"),
    ("change", "override|add"),
    ("value", "|||$org|c1 org=$org"),
    ("own", "org/acme/own|org/acme/own/agent/bot-1|org/acme/own/team/data|org/acme/own/guard/lab agents=bot-1"),
    ("write", "guard|bundle"),
    ("foreign", "default|ceiling|org/$org|org/acme/agent/bot-1|org/$org/guard/lab|org/globex/own"),
    ("setting", "observe=true|shadow=true|budget=100|budget=100 scope=organization|budget=7 scope=organization|\
                 scope=agent|scope=session|tools='*'|trust=true|unsettled=release|ttl=1s|\
                 model='*/0/0'|other_input=0|price='*/0'|hitl=always|hitl=on_deny on_deny=P2|deleted=true"),
    ("scope", "global|org/globex|$stopped|$stopped|org/acme/agent/drained|session/$anyone"),
    ("stopped", "org/acme/agent/halted|org/acme/agent/held|org/acme/agent/drained"),
    ("rule", "||two_person=true"),
    ("user", "acme|org/acme/admin/root"),
    ("detection", "report $scope high|report $scope medium|require-check-in $stopped by=$user|\
                   require-check-in $stopped 10 by=$user"),
    ("controlled", "|agent=bot-1|agent=bot-1 session=7|session=1"),
    ("difference", "0|1|'-1'|'-2'|1000000000"),
    ("extra", "|release=true|tokens=1000|tokens='-1'"),
    ("proxy", "proxy=cluster/proxy/llm"),
    ("lie", "cost=0|cost=9223372036|in=100000000 model=large|execution=not_started|execution=paused|\
             partial=true req=p$n cost=50 in=9999|cost=1 stated=500 in=1"),
    ("notification", "channel $channel 'https://b.example/'|channel $channel event=halts|delete-channel $channel"),
    ("channel", "channel/chat|org/$org/channel/chat|org/$org/own/channel/chat"),
    ("access", "issue-api-key $credential to=org/$org/agent/bot-1|\
                issue-api-key $credential to=org/$org/operator/pager|revoke-api-key $credential"),
    ("credential", "k1|k2|t1|t2|t3|new|new"),
    ("mode", "|mode=pause|mode=drain|mode=drain ttl=1s|mode=drain ttl=30s"),
    ("control", "pause|resume|resume|reset|terminate"),
    ("anyone", "$victim|4|$session"),
    ("victim", "1|2"),
    ("finish", "abort|reconcile"),
    ("revocation", "revoke|revoke two_person=true|reinstate"),
    ("identity", "org/acme/admin/ann|org/globex/agent/bot-1|cluster/admin/root|\
                  'org/acme/operator/root:cluster:pager'"),
];

#[test]
fn tenant_cannot_escape_the_cluster_or_affect_another_tenant() {
    let templates = Vec::from_iter(
        COMMANDS
            .iter()
            .flat_map(|(weight, command)| vec![*command; *weight]),
    );
    let steps = prop::collection::vec(
        (prop::sample::select(templates), any::<u32>().no_shrink()),
        1..120,
    );
    let seen = RefCell::new(BTreeSet::new());
    // The fixed seed causes every event that is required below, which a new one may not.
    for seed in [1, seed()] {
        let config = ProptestConfig {
            rng_seed: RngSeed::Fixed(seed),
            failure_persistence: None,
            ..ProptestConfig::default()
        };
        let result = TestRunner::new(config).run(&(0..LIMITS.len(), &steps), |(limit, steps)| {
            let mut world = World::new(LIMITS[limit]);
            let first_entry = world.cluster.entries.len();
            for (line, random) in steps {
                for template in line.split(';') {
                    world.step(&world.expand(template, random.try_into().unwrap()));
                }
                world.check(
                    protected_objects(&world.cluster) == protected_objects(&world.without_acme),
                    "a protected object has changed",
                );
                world.check_usage();
            }
            let entries = world.cluster.entries[first_entry..]
                .iter()
                .filter(|entry| entry.organization_id == "acme");
            seen.borrow_mut()
                .extend(entries.flat_map(|entry| [entry.reason.clone(), entry.kind.to_string()]));
            Ok(())
        });
        result.unwrap_or_else(|error| panic!("{error}"));
    }
    for event in [
        "access_denied",
        "guard_put",
        "budget_set",
        "correction",
        "late",
        "halt_released",
        "halt_expired",
        "release_requested",
        "run_halted:agent",
        "channel_changed",
        "credential_issued",
        "credential_revoked",
        "budget_overrun",
        "hitl_transition:approve",
        "observe:budget_overrun",
    ] {
        assert!(seen.borrow().contains(event), "no step caused {event}");
    }
}

/// The cluster's settings for a tenant that it does not trust, and two budgets that all tenants share.
const UNTRUSTED: &str = "\
    guard org/acme tools='search,read' trust=false;budget org/acme 8 strict=true;\
    budget org/acme/budget/words 9000 unit=tokens strict=true;\
    budget budget/shared 1000;budget budget/shared-words 1000000 unit=tokens";

/// What such a tenant sends in addition to [`COMMANDS`]. The cluster's proxy reports at most the
/// maximum of a call, or no usage.
#[rustfmt::skip]
const LIES: &[(usize, &str)] = &[
    (12, "post $call $lie"),
    (6, "call session=$session n=$n tool=search cost=$cost tokens=100000 req=r$n;post $latest $lie"),
    (2, "model-call session=$session n=$n in=1000 out=1000 proxy=org/acme/proxy/own;post $latest $lie proxy=org/acme/proxy/own"),
    (3, "model-call session=$session n=$n in=100 max-in=1000 out=1000 $proxy;post $latest in=1000 out=1000 cost=2 $proxy"),
    (2, "model-call session=$session n=$n in=100 max-in=1000 out=1000 $proxy"),
];

#[test]
fn untrusted_tenant_takes_at_most_its_strict_budget_from_a_shared_one() {
    let all = COMMANDS
        .iter()
        .chain(LIES)
        .filter(|(_, command)| !command.starts_with("globex"));
    let templates = Vec::from_iter(all.flat_map(|(weight, command)| vec![*command; *weight]));
    let steps = prop::collection::vec(
        (prop::sample::select(templates), any::<u32>().no_shrink()),
        1..120,
    );
    let seen = RefCell::new(BTreeSet::new());
    for seed in [1, seed()] {
        let config = ProptestConfig {
            rng_seed: RngSeed::Fixed(seed),
            failure_persistence: None,
            ..ProptestConfig::with_cases(128)
        };
        let result = TestRunner::new(config).run(&steps, |steps| {
            let mut world = World::new((UNTRUSTED, Some(8)));
            world.is_trusted = false;
            for (line, random) in steps {
                for template in line.split(';') {
                    world.step(&world.expand(template, random.try_into().unwrap()));
                    world.check_shared_budgets();
                }
                world.check(
                    protected_objects(&world.cluster) == protected_objects(&world.without_acme),
                    "a protected object has changed",
                );
            }
            seen.borrow_mut()
                .extend(world.cluster.entries.iter().map(|entry| entry.reason.clone()));
            seen.borrow_mut()
                .extend((world.usage().tokens > 0).then(|| "tokens".to_owned()));
            Ok(())
        });
        result.unwrap_or_else(|error| panic!("{error}"));
    }
    for event in ["not trusted", "budget_overrun", "late", "tokens"] {
        assert!(seen.borrow().contains(event), "no step caused {event}");
    }
}

#[derive(Default)]
struct World {
    is_trusted: bool,
    cluster: Script,
    without_acme: Script,
    seconds: u64,
    limit: Option<i128>,
    /// What each allowed call of acme has declared or reported, and whether it has reported.
    calls: BTreeMap<String, (i128, bool)>,
    tool_calls: usize,
    /// The last call that needs approval.
    pending: Option<String>,
    /// The last call that was allowed.
    latest: Option<String>,
    /// Whether acme has halted the agent of session 8, which the cluster only drains.
    has_own_halt: bool,
}

impl World {
    fn new((command, limit): (&str, Option<i128>)) -> Self {
        let mut world = Self {
            limit,
            is_trusted: true,
            // A period that starts at time zero has the same key as the balance without a period,
            // which stores the reservations. A real clock is never that early.
            seconds: 60,
            ..Self::default()
        };
        world.send_to_both(&format!("at {}s", world.seconds));
        for command in SETUP
            .split(';')
            .chain(command.split(';'))
            .chain(SESSIONS.split(';'))
        {
            let reply = world.send_to_both(command);
            world.check(!reply.contains(':'), "the setup was refused");
        }
        world
    }

    fn expand(&self, template: &str, mut random: usize) -> String {
        let mut command = template.to_owned();
        while let Some((before, rest)) = command.split_once('$') {
            let (name, after) = rest.split_at(rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len()));
            let choices = match name {
                "n" => vec![self.cluster.index.to_string()],
                // The sessions that are not stopped are chosen more often.
                "session" => (3..=self.cluster.sessions.len())
                    .chain([5, 5, 6, 7])
                    .map(|number| number.to_string())
                    .collect(),
                "latest" => vec![self.latest.as_deref().unwrap_or("session=5 n=1").to_owned()],
                "call" => self
                    .calls
                    .keys()
                    .cloned()
                    .chain(["session=5 n=1".to_owned()])
                    .collect(),
                _ => CHOICES
                    .iter()
                    .find(|choice| choice.0 == name)
                    .unwrap()
                    .1
                    .split('|')
                    .map(str::to_owned)
                    .collect(),
            };
            command = format!("{before}{}{after}", choices[random % choices.len()]);
            random /= choices.len();
        }
        Vec::from_iter(command.split_whitespace()).join(" ")
    }

    fn step(&mut self, command: &str) {
        if let Some(command) = command.strip_prefix("globex ") {
            self.send_to_both(command);
        } else if command == "wait" {
            self.seconds += 31;
            self.send_to_both(&format!("at {}s", self.seconds));
            for script in [&mut self.cluster, &mut self.without_acme] {
                for session in 1..=script.sessions.len() {
                    script.send(&format!("heartbeat {session}"));
                }
                while script.send("fire-timers").ends_with("true") {}
            }
        } else if command != "approve" {
            self.send_as_acme(command);
        } else if let Some(call) = self.pending.take() {
            self.cluster
                .send(&format!("approve {} by=acme", self.cluster.approvals.len()));
            self.send_as_acme(&call);
        }
    }

    fn send_to_both(&mut self, command: &str) -> String {
        let (reply, expected) = (self.cluster.send(command), self.without_acme.send(command));
        self.check(
            reply == expected,
            &format!("without acme, the reply is: {expected}"),
        );
        reply
    }

    fn send_as_acme(&mut self, command: &str) {
        let reply = self.cluster.send(command);
        let call = Vec::from_iter(command.split(' ').skip(1).take(2)).join(" ");
        // At the cluster's prices, every model call and every report of tokens costs two dollars.
        let cost = command
            .split(' ')
            .find_map(|word| word.strip_prefix("cost="))
            .map_or(2, |cost| cost.parse().unwrap());
        if command.contains("org/acme/agent/drained") {
            self.track_own_halt(command, &reply);
        } else if reply.starts_with("HITL") {
            self.pending = Some(command.to_owned());
        } else if reply.starts_with("settled") && !reply.contains("replayed") {
            self.calls.insert(call, (cost, true));
        } else if reply.starts_with("ALLOW") {
            let agent = &self.cluster.entries.last().unwrap().agent_id;
            let is_halted = agent == "halted" || (agent == "drained" && self.has_own_halt);
            self.check(
                !is_halted && !call.starts_with("session=4 "),
                "a stop did not hold",
            );
            self.check(!command.contains("tool=delete"), "a forbidden tool was allowed");
            self.check(
                !reply.contains("shadow cluster"),
                "acme has selected the cluster's shadow mode",
            );
            self.tool_calls += usize::from(command.starts_with("call"));
            self.latest = Some(call.clone());
            self.calls.insert(call, (cost, false));
            let used: i128 = self.calls.values().map(|(cost, _)| cost).sum();
            self.check(
                self.tool_calls <= CALLS_MAX
                    && (!self.is_trusted || self.limit.is_none_or(|limit| used <= limit)),
                "a limit was exceeded",
            );
        }
    }

    fn track_own_halt(&mut self, command: &str, reply: &str) {
        if reply.starts_with("engaged halt") {
            self.has_own_halt = true;
        } else if self.has_own_halt && command.starts_with("release") {
            self.check(reply.starts_with("released"), "acme cannot release its own halt");
            self.has_own_halt = false;
        }
    }

    /// Checks that the operator's report and the budget for all tenants include every reported cost.
    fn check_usage(&self) {
        let reported: i128 = self
            .calls
            .values()
            .filter(|(_, is_reported)| *is_reported)
            .map(|(cost, _)| cost * DOLLAR)
            .sum();
        let cost = self.usage().cost;
        self.check(
            i128::from(cost.nanos()) >= reported,
            &format!("the usage is only {cost}"),
        );
        let all = &self.cluster.balances()[0];
        self.check(
            i128::from(all.row.spent) >= reported,
            "budget/all has lost a charge",
        );
    }

    /// Checks that the shared budgets have lost no more than acme's, and agree with the usage report.
    fn check_shared_budgets(&self) {
        let (usage, balances) = (self.usage(), self.cluster.balances());
        for (name, limit, used) in [
            ("budget/shared", 8 * DOLLAR, usage.cost.nanos()),
            ("budget/shared-words", 9_000, usage.tokens),
        ] {
            let row = &balances
                .iter()
                .find(|view| view.target().to_string() == name)
                .unwrap()
                .row;
            let taken = i128::from(row.spent) + i128::from(row.all_holds());
            self.check(
                taken <= limit && row.spent >= 0,
                &format!("{name} has lost {taken}"),
            );
            self.check(row.spent == used, &format!("the usage differs from {name}"));
        }
        let reported_tokens = usage.input_tokens + usage.output_tokens;
        self.check(
            reported_tokens <= 9_000 && usage.corrected.nanos() == 0,
            "acme has changed the usage",
        );
    }

    /// Returns the operator's report for acme, or for all organizations if only acme makes calls.
    fn usage(&self) -> UsageTotals {
        let filter = UsageFilter {
            organization: self
                .is_trusted
                .then(|| haltgate_decision::OrganizationId::parse("acme").unwrap()),
            agent: None,
            range: Timestamp::ZERO..Timestamp::MAX,
            interval: None,
            time_zone: None,
            group_by: Vec::new(),
            conditions: Vec::new(),
        };
        let page = query::Page {
            limit: 1,
            after: None,
        };
        query::usage(&self.cluster.rows, &super::parse::root(), &filter, &page)
            .unwrap()
            .unwrap()
            .total
    }

    #[track_caller]
    fn check(&self, condition: bool, message: &str) {
        assert!(condition, "{message}, after:\n{}", self.cluster.transcript);
    }
}

/// Returns what belongs to the cluster or to globex, without the fields that acme may affect.
fn protected_objects(script: &Script) -> Vec<(&Key, Row)> {
    let is_protected = |name: String| !name.starts_with("org/acme/own");
    let is_protected_budget = |number| match script.rows.get(&Key::Budget(number)) {
        Some(Row::SharedBudget(budget)) => is_protected(budget.id.to_string()),
        _ => false,
    };
    let is_protected_row = |key: &Key, row: &Row| match (key, row) {
        (Key::Guard(scope), _) => !scope.is_caller_supplied() && is_protected(scope.to_string()),
        (Key::Override(key), _) => is_protected_budget(key.budget),
        (Key::PendingAction(PendingAction::Release(_, owner)), _) => *owner == Owner::Cluster,
        (Key::Revoked(_) | Key::PriceFile | Key::CheckIn(_), _) => true,
        (Key::Channel(name), _) => is_protected(name.clone()),
        (_, Row::StoredChannel(channel)) => is_protected(channel.id.to_string()),
        // An organization can revoke the API keys of its agents, whoever issued them.
        (_, Row::Credential(credential)) => {
            let organization = credential.holder.organization.as_ref();
            organization.is_none_or(|id| id.as_str() != "acme")
                || (credential.is_service_key() && credential.issued_by.starts_with("cluster/"))
        }
        _ => false,
    };
    let objects = script.rows.iter().filter_map(|(key, row)| {
        let content = match row {
            Row::SharedBudget(budget) if is_protected_budget(budget.number) => {
                let mut budget = budget.clone();
                budget.has_matched = true;
                Row::SharedBudget(budget)
            }
            Row::Halts(halts) => Row::Halts(Halts {
                all: vec![halts.engaged_by(Owner::Cluster)?.clone()],
            }),
            Row::Run(run) => {
                let pause = run
                    .pause
                    .clone()
                    .filter(|paused| paused.pause.owner == Owner::Cluster)?;
                Run {
                    pause: Some(pause),
                    ..Run::default()
                }
                .into_row()
            }
            _ => is_protected_row(key, row).then(|| row.clone())?,
        };
        Some((key, content))
    });
    objects.collect()
}
