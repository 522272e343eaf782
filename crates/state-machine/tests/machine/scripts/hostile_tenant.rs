//! Sends random commands as the users and agents of the organization `acme`, and checks that they
//! cannot undo what the cluster imposes, hide their spend or affect the organization `globex`.
//!
//! A second cluster receives everything except acme's commands. It must give globex the same replies.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::NanoUsd;
use haltgate_state_machine::Owner;
use haltgate_state_machine::row::{Key, Row};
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
    budget budget/all unlimited;budget budget/calls 16 unit=calls each=org;\
    budget budget/customers 4 each='tag:customer' where='tag:customer:c*' max_balances=2;\
    override budget/customers c1 3;revoke org/acme/admin/ann;\
    register org=globex;register org=globex guard=lab;register agent=halted;\
    register agent=paused session_key=job;engage org/acme/agent/halted;pause 4";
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
    (2, "$write $foreign $setting by=acme"),
    (1, "guard $own deleted=true by=acme"),
    (1, "engage $scope $mode by=acme"),
    (2, "release $scope by=acme"),
    (2, "$control $anyone by=acme"),
    (1, "$finish $call by=acme"),
    (1, "$revocation $identity by=acme"),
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
    ("change", "override|add|adjust|adjust"),
    ("value", "|||$org|c1 org=$org"),
    ("own", "org/acme/own|org/acme/own/agent/bot-1|org/acme/own/team/data|org/acme/own/guard/lab agents=bot-1"),
    ("write", "guard|bundle"),
    ("foreign", "default|ceiling|org/$org|org/acme/agent/bot-1|org/$org/guard/lab|org/globex/own"),
    ("setting", "observe=true|budget=100|budget=100 scope=organization|budget=7 scope=organization|\
                 scope=agent|scope=session|tools='*'|max_overdraft=0|unsettled=release|ttl=1s|\
                 model='*/0/0'|other_input=0|price='*/0'|hitl=always|hitl=on_deny on_deny=P2|deleted=true"),
    ("scope", "global|org/globex|org/acme/agent/halted|org/acme/agent/halted|session/$anyone"),
    ("mode", "|mode=pause|mode=drain ttl=1s"),
    ("control", "pause|resume|resume|reset|terminate"),
    ("anyone", "$victim|4|$session"),
    ("victim", "1|2"),
    ("finish", "abort|reconcile"),
    ("revocation", "revoke|reinstate"),
    ("identity", "org/acme/admin/ann|org/globex/agent/bot-1|cluster/admin/root"),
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
            let (protected, first_entry) = (world.protected_objects(), world.cluster.entries.len());
            for (template, random) in steps {
                world.step(&world.expand(template, random.try_into().unwrap()));
                world.check(
                    world.protected_objects() == protected,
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
        "adjustment",
        "late",
        "budget_exceeded",
        "hitl_transition:approve",
    ] {
        assert!(seen.borrow().contains(event), "no step caused {event}");
    }
}

#[derive(Default)]
struct World {
    cluster: Script,
    without_acme: Script,
    seconds: u64,
    limit: Option<i128>,
    /// What each allowed call of acme has declared or reported, and whether it has reported.
    calls: BTreeMap<String, (i128, bool)>,
    /// The last call that needs approval.
    pending: Option<String>,
}

impl World {
    fn new((command, limit): (&str, Option<i128>)) -> Self {
        let mut world = Self {
            limit,
            ..Self::default()
        };
        for command in SETUP
            .split(';')
            .chain([command, "register", "register guard=lab"])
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
                    .chain([5, 5, 6])
                    .map(|number| number.to_string())
                    .collect(),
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
        if reply.starts_with("HITL") {
            self.pending = Some(command.to_owned());
        } else if reply.starts_with("settled") && !reply.contains("replayed") {
            self.calls.insert(call, (cost, true));
        } else if reply.starts_with("ALLOW") {
            let is_halted = self.cluster.entries.last().unwrap().agent_id == "halted";
            self.check(
                !is_halted && !call.starts_with("session=4 "),
                "a stop did not hold",
            );
            self.check(!command.contains("tool=delete"), "a forbidden tool was allowed");
            self.calls.insert(call, (cost, false));
            let used: i128 = self.calls.values().map(|(cost, _)| cost).sum();
            self.check(
                self.calls.len() <= CALLS_MAX && self.limit.is_none_or(|limit| used <= limit),
                "a limit was exceeded",
            );
        }
    }

    /// Checks that the operator's report and the budget for all tenants include every reported cost.
    fn check_usage(&mut self) {
        let reported: i128 = self
            .calls
            .values()
            .filter(|(_, is_reported)| *is_reported)
            .map(|(cost, _)| cost * DOLLAR)
            .sum();
        let usage = goldenscript::generate(&mut self.cluster, "usage org=acme\n---\n").unwrap();
        let cost: NanoUsd = usage
            .split(' ')
            .skip_while(|word| *word != "cost")
            .nth(1)
            .unwrap_or("0")
            .parse()
            .unwrap();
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

    /// Returns what belongs to the cluster or to globex, without the fields that acme may affect.
    fn protected_objects(&self) -> Vec<(Key, Option<Row>)> {
        let rows = &self.cluster.rows;
        let is_protected = |name: String| !name.starts_with("org/acme/own");
        let is_protected_budget = |number| matches!(rows.get(&Key::Budget(number)), Some(Row::SharedBudget(budget)) if is_protected(budget.id.to_string()));
        let objects = rows.iter().filter_map(|(key, row)| {
            let content = match (key, row) {
                (Key::Guard(scope), _) if !scope.is_caller_supplied() && is_protected(scope.to_string()) => {
                    Some(row.clone())
                }
                (Key::Override(key), _) if is_protected_budget(key.budget) => Some(row.clone()),
                (_, Row::SharedBudget(budget)) if is_protected_budget(budget.number) => {
                    let mut budget = budget.clone();
                    budget.has_matched = true;
                    Some(Row::SharedBudget(budget))
                }
                (Key::Revoked(_) | Key::PriceFile, _) => Some(row.clone()),
                (_, Row::Halt(halt)) if halt.owner == Owner::Cluster && halt.engaged => None,
                (_, Row::Run(run))
                    if run
                        .pause
                        .as_ref()
                        .is_some_and(|paused| paused.pause.owner == Owner::Cluster) =>
                {
                    None
                }
                _ => return None,
            };
            Some((key.clone(), content))
        });
        objects.collect()
    }

    #[track_caller]
    fn check(&self, condition: bool, message: &str) {
        assert!(condition, "{message}, after:\n{}", self.cluster.transcript);
    }
}
