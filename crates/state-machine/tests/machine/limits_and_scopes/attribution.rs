//! Tests teams, users and tags without the checks that a node makes before it proposes a command.

use haltgate_decision::{Attribution, CredentialId, Digest, DurationNs, SessionId, SessionKey, Timestamp};
use haltgate_state_machine::command::{IssueCredential, PreExec, Register};
use haltgate_state_machine::query;
use haltgate_state_machine::row::credential::LAST_USE_INTERVAL;
use haltgate_state_machine::{Command, Guard, Reply, Scope};

use super::fixture::{World, register, request, root};

fn values(text: &str) -> Option<Box<Attribution>> {
    text.parse::<Attribution>().unwrap().into_stored()
}

fn registration(credential: &str, session: &str) -> Register {
    let Command::Register(mut register) = register() else {
        unreachable!()
    };
    (register.by.attribution, register.attribution) = (values(credential), values(session));
    register.session_key = SessionKey::parse("job").ok();
    register
}

fn open(world: &mut World, register: Register) -> Option<SessionId> {
    match world.apply(Command::Register(register)) {
        Reply::Registered(registered) => Some(registered.session),
        _ => None,
    }
}

fn call(world: &World, number: u64, credential: &str, tags: &str) -> PreExec {
    let mut call = world.default_call(number);
    (call.by.attribution, call.attribution) = (values(credential), values(tags));
    call
}

/// Reports a call, and returns whether the report was accepted.
fn report(world: &mut World, number: u64, credential: &str) -> bool {
    let Command::PostExec(mut report) = world.report(number) else {
        unreachable!()
    };
    report.by.attribution = values(credential);
    matches!(world.apply(Command::PostExec(report)), Reply::Settled(_))
}

#[test]
fn only_a_key_with_the_same_tags_reports_a_call() {
    let keys = ["", "tag:center=a", "tag:center=b", "tag:center=a,tag:site=x"];
    for caller in keys {
        for reporter in keys {
            let mut world = World::with_guard(Guard::default());
            world.call(call(&world, 1, caller, "")).unwrap();
            assert_eq!(
                report(&mut world, 1, reporter),
                reporter == caller,
                "{reporter} for {caller}"
            );
        }
    }
}

#[test]
fn owners_share_no_session_run_or_request_id() {
    let owners = ["", "user=ada", "user=bob", "team=ada", "team=data,user=ada"];
    let mut world = World::with_guard(Guard::default());
    for owner in owners {
        let first = Register {
            request: Some(request("same")),
            ..registration(owner, owner)
        };
        world.session = open(&mut world, first).unwrap();
        for caller in owners {
            let resume = Register {
                resume: Some(world.session.clone()),
                session_key: None,
                ..registration(caller, caller)
            };
            let accepted = [
                open(&mut world, resume).is_some(),
                open(&mut world, registration(caller, owner)).is_some(),
                world.call(call(&world, 1, caller, "")).is_ok(),
            ];
            assert_eq!(accepted, [caller == owner; 3], "{caller} as {owner}");
        }
    }
}

#[test]
fn sidecar_supplies_only_what_its_credential_omits() {
    let mut world = World::with_guard(Guard::default());
    for (session, is_permitted) in [
        ("team=data,user=ada", true),
        ("team=ml,user=ada", false),
        ("", false),
    ] {
        let mut register = registration("team=data", session);
        register.by.name = "org/acme/sidecar/gateway".to_owned();
        assert_eq!(open(&mut world, register).is_some(), is_permitted, "{session}");
    }
}

#[test]
fn settlement_has_the_tags_of_its_verdict() {
    let mut world = World::with_guard(Guard::default());
    world.session = open(&mut world, registration("", "tag:a=session,tag:b=session")).unwrap();
    world
        .call(call(
            &world,
            1,
            "tag:a=key",
            "user=call,tag:a=call,tag:b=call,tag:c=call",
        ))
        .unwrap();
    open(&mut world, registration("", "tag:b=new")).unwrap();
    assert!(report(&mut world, 1, "tag:a=key"));
    world.call(call(&world, 2, "", "")).unwrap();
    let of_calls = world.entries.iter().filter(|entry| entry.call_number > 0);
    let first = "tag:a=key,tag:b=session,tag:c=call";
    assert_eq!(
        Vec::from_iter(of_calls.map(|entry| entry.attribution.clone().unwrap())),
        [first, first, "tag:b=new"]
    );
}

#[test]
fn last_use_of_a_key_is_written_once_per_interval() {
    let mut world = World::with_guard(Guard::default());
    let id = CredentialId::parse("k1").unwrap();
    world.apply(Command::IssueCredential(IssueCredential {
        by: root(),
        id: id.clone(),
        holder: Some(world.default_call(1).by),
        halts_only: false,
        secret: Digest::sha256(b"secret"),
        valid_for: DurationNs::from_secs(3_600),
        request: request("issue"),
        shared_sessions: false,
        label: None,
    }));
    let later = 5 + LAST_USE_INTERVAL.nanos();
    for (number, now, expected) in [(1, 5, 5), (2, later - 1, 5), (3, later, later)] {
        let mut call = world.default_call(number);
        (call.by.credential, world.now) = (Some(id.clone()), now);
        world.call(call).unwrap();
        let key = query::credential(&world.rows, &id).unwrap().unwrap();
        assert_eq!(key.last_used_at, Some(Timestamp::from_nanos(expected)));
    }
}

#[test]
fn scopes_with_a_team_or_a_user_round_trip() {
    for text in [
        "org/a/team/user",
        "org/a/user/ada@example.com",
        "org/a/user/agent/agent/b/run/c/d",
        "org/a/team/t/user/u/agent/b/run/c",
    ] {
        assert_eq!(text.parse::<Scope>().unwrap().to_string(), text);
    }
    for text in [
        "org/a/team/",
        "org/a/team/t/user/u",
        "org/a/user/*",
        "org/a/user/u/team/t/agent/b/run/c",
    ] {
        assert!(text.parse::<Scope>().is_err(), "{text}");
    }
}
