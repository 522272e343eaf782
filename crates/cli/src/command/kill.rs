//! `haltgate kill`: stop, release, and what each node has applied.

use std::time::Duration;

use client::{error_detail, request_id};
use serde_json::{Value, json};
use tonic::Status;
use wire::admin::halt_text::{
    engaged_words, has, mode_word, no_answer, not_confirmed, released_words, says, words_of,
};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::HaltMode;

use crate::args::{Kill, KillMode, Output};
use crate::connection::{Listed as _, Remote};
use crate::error::{CliError, ExitStatus};
use crate::output::{self, Style};

/// What a drill may take: a node that hangs is waited for.
const DRILL: Duration = Duration::from_secs(30);

pub async fn run(command: Kill, output: Output) -> Result<(), CliError> {
    match command {
        Kill::Engage {
            remote,
            scope,
            reason,
            incident,
            mode,
            ttl,
            two_person,
        } => {
            let request = admin::HaltsEngageRequest {
                request_id: request_id(),
                scope,
                mode: match mode {
                    KillMode::Halt => HaltMode::Halt,
                    KillMode::Pause => HaltMode::Pause,
                    KillMode::Drain => HaltMode::Drain,
                }
                .into(),
                reason,
                incident_id: incident,
                ttl_seconds: ttl.map_or(0, |ttl| u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX)),
                two_person,
            };
            engage(&Remote::open(&remote)?, request, output).await
        }
        Kill::Release {
            remote,
            scope,
            justification,
            incident,
        } => {
            let request = admin::HaltsReleaseRequest {
                request_id: request_id(),
                scope,
                justification,
                incident_id: incident,
            };
            release(&Remote::open(&remote)?, request, output).await
        }
        Kill::Drill { remote } => drill(&Remote::open(&remote)?, output).await,
        Kill::List { remote } => list(&Remote::open(&remote)?, output).await,
    }
}

async fn engage(remote: &Remote, request: admin::HaltsEngageRequest, output: Output) -> Result<(), CliError> {
    let scope = request.scope.clone();
    let asked = request.mode();
    let answer = remote.pool.call(&request, remote.timeout).await;
    let answer = answer.map_err(not_engaged)?;
    if answer.scope_not_found {
        output::note(&format!(
            "there is nothing of {scope}, no session, account or guard: is the name right?"
        ));
    }
    let (in_force, until_ns) = match &answer.halt {
        Some(halt) => (halt.mode(), halt.until_ns),
        None => (asked, 0),
    };
    report(
        output,
        &Done {
            scope: &scope,
            engaged: true,
            words: engaged_words(in_force, asked, &until(until_ns)),
            log_index: answer.log_index,
            epoch: answer.halt_epoch,
            waits: false,
            more: json!({
                "mode": mode_word(in_force), "mode_asked": mode_word(asked), "until_ns": until_ns,
                "already_engaged": answer.already_engaged, "scope_not_found": answer.scope_not_found,
            }),
        },
        &answer.nodes,
    );
    if answer.scope_not_found {
        let words = format!("nothing of {scope} is there: if the name is wrong, what you meant goes on");
        return Err(CliError::new(ExitStatus::ScopeNotFound, words));
    }
    Ok(())
}

fn until(nanos: i64) -> String {
    match nanos {
        0 => String::new(),
        nanos => output::utc(i128::from(nanos)),
    }
}

/// First that it goes on, then why, then what to do.
fn not_engaged(status: Status) -> CliError {
    let answered = error_detail(&status).is_some();
    let failed = CliError::from(status);
    let then = match (failed.status(), answered) {
        (ExitStatus::Unavailable, true) => {
            "; nothing is decided while there is no quorum, but agents go on when a node returns: repeat this"
        }
        (ExitStatus::Unavailable, false) => "; no node could be asked, and agents may go on: repeat this",
        _ => "",
    };
    CliError::new(failed.status(), format!("NOT stopped: {failed}{then}"))
}

async fn release(
    remote: &Remote,
    request: admin::HaltsReleaseRequest,
    output: Output,
) -> Result<(), CliError> {
    let scope = request.scope.clone();
    let answer = remote.call(request).await?;
    let needs_second_approver = answer.needs_second_approver;
    let words = released_words(needs_second_approver).map(str::to_owned);
    report(
        output,
        &Done {
            scope: &scope,
            engaged: needs_second_approver,
            words,
            log_index: answer.log_index,
            epoch: answer.halt_epoch,
            waits: needs_second_approver,
            more: json!({ "needs_second_approver": needs_second_approver }),
        },
        &answer.nodes,
    );
    if needs_second_approver {
        let waits = format!("{scope} waits for the release of another person");
        return Err(CliError::new(ExitStatus::NeedsApproval, waits));
    }
    Ok(())
}

/// The halts in force, outermost scope first.
pub async fn in_force(remote: &Remote) -> Result<Vec<admin::Halt>, CliError> {
    remote.list(admin::HaltsListRequest::default()).await
}

/// Such as `org/acme is stopped`.
pub fn in_words(halt: &admin::Halt) -> String {
    let [_, state, _] = words_of(halt.mode());
    format!("{} is {state}", halt.scope)
}

async fn list(remote: &Remote, output: Output) -> Result<(), CliError> {
    let page = |token| admin::HaltsListRequest::default().page(token);
    // Every page tells anew what the nodes have applied: a halt is on a node that has reached its epoch.
    let rows = |answer: admin::HaltsListResponse| {
        let rows = answer.halts.iter().map(|row| halt(row, &answer.nodes));
        (rows.collect(), answer.next_page_token)
    };
    let rows: Vec<Value> = remote.pages(page, rows).await?;
    if output == Output::Table && rows.is_empty() {
        output::headline(Style::Good, "nothing is stopped");
        return Ok(());
    }
    let columns =
        "scope state not_confirmed_by reason incident_id engaged_by engaged_at until two_person release_requested_by";
    output::list(output, &rows, columns);
    Ok(())
}

async fn drill(remote: &Remote, output: Output) -> Result<(), CliError> {
    let request = admin::HaltsDrillRequest {
        request_id: request_id(),
    };
    // Finds a node that answers; the drill, which waits for those that do not, is asked there.
    let members = remote.call(admin::ClusterMembersRequest {}).await?.members;
    let answer = remote.pool.call(&request, remote.timeout.max(DRILL)).await;
    let mut answer = answer.map_err(|status| not_drilled(status, &members))?;
    answer.nodes.sort_by_key(|node| node.node_id);
    let rows: Vec<Value> = answer
        .nodes
        .iter()
        .map(|node| {
            json!({
                "node": node.node_id,
                "reachable": node.reachable,
                "denied_after_ms": (node.denied_after_us > 0).then(|| millis(node.denied_after_us)),
                "answer": node.answer,
            })
        })
        .collect();
    let engaged = millis(answer.engaged_after_us);
    let (passed, words) = drill_words(&answer);
    match output {
        Output::Json => output::outln!(
            "{}",
            json!({
                "passed": passed, "engaged_after_ms": engaged, "log_index": answer.log_index, "nodes": rows,
            })
        ),
        Output::Table => {
            output::headline(if passed { Style::Good } else { Style::Bad }, &words);
            output::table(&rows, "node reachable denied_after_ms answer");
            output::outln!("the order was answered after {engaged} ms");
        }
    }
    if passed {
        Ok(())
    } else {
        Err(CliError::failure(words))
    }
}

fn not_drilled(status: Status, members: &[admin::Member]) -> CliError {
    let failed = CliError::from(status);
    let silent = members.iter().filter(|member| !member.reachable);
    let silent: Vec<String> = silent.map(|member| member.node_id.to_string()).collect();
    let who = match silent.as_slice() {
        [] => String::new(),
        silent => format!("; {}", no_answer(silent)),
    };
    CliError::new(failed.status(), format!("the drill did not end: {failed}{who}"))
}

/// What a drill has shown. Where a wider halt was in force already, every node denied, and how fast is not known.
fn drill_words(answer: &admin::HaltsDrillResponse) -> (bool, String) {
    let own = format!("run_halted:{}", decision::HaltScope::Session);
    let halted = |node: &&admin::NodeDrill| node.denied_after_us > 0;
    let wider = answer
        .nodes
        .iter()
        .filter(halted)
        .find(|node| !node.answer.ends_with(&own));
    let silent: Vec<String> = answer
        .nodes
        .iter()
        .filter(|node| !node.reachable)
        .map(|node| node.node_id.to_string())
        .collect();
    let failed = answer
        .nodes
        .iter()
        .filter(|node| node.reachable && node.denied_after_us == 0);
    let failed: Vec<String> = failed.map(|node| node.node_id.to_string()).collect();
    let mut words = match (answer.passed, wider) {
        (true, None) => "passed: every node that answers denied".to_owned(),
        (true, Some(node)) => format!(
            "passed: every node that answers denies already ({}), so the times say nothing of a new halt",
            node.answer
        ),
        (false, _) if failed.is_empty() => "failed: no node answers".to_owned(),
        (false, _) => format!("FAILED: node {} did not deny", failed.join(", ")),
    };
    if !silent.is_empty() && silent.len() < answer.nodes.len() {
        words.push_str(&format!("; {}", no_answer(&silent)));
    }
    (answer.passed, words)
}

/// Microseconds as milliseconds, to the hundredth.
fn millis(micros: u64) -> f64 {
    (Duration::from_micros(micros).as_secs_f64() * 1e5).round() / 100.0
}

/// What was ordered, and how that is said where every node has confirmed and where not.
struct Done<'a> {
    scope: &'a str,
    engaged: bool,
    words: [String; 2],
    log_index: u64,
    epoch: u64,
    /// Nothing was done yet that a node could confirm.
    waits: bool,
    /// Further fields in JSON.
    more: Value,
}

/// Says which nodes have it already; "stopped" only where every node has confirmed.
fn report(output: Output, done: &Done<'_>, nodes: &[admin::NodeHaltEpoch]) {
    let Done {
        scope,
        engaged,
        words: [everywhere, so_far],
        log_index,
        epoch,
        waits,
        more,
    } = done;
    let confirmed = |node: &admin::NodeHaltEpoch| !waits && has(node, *epoch);
    let all = nodes.iter().all(confirmed) && !waits;
    let words = if all { everywhere } else { so_far };
    match output {
        Output::Json => {
            let mut value = json!({
                "scope": scope, "engaged": engaged, "log_index": log_index, "halt_epoch": epoch,
                "confirmed_by_all": all,
                "nodes": nodes.iter().map(|node| json!({
                    "node": node.node_id, "applied_epoch": node.applied_epoch, "reachable": node.reachable,
                    "confirmed": confirmed(node),
                })).collect::<Vec<_>>(),
            });
            if let (Some(fields), Some(more)) = (value.as_object_mut(), more.as_object()) {
                fields.extend(more.clone());
            }
            output::outln!("{value}");
        }
        Output::Table => {
            let look = if *engaged && !all { Style::Bad } else { Style::Good };
            let line = format!("{scope}: {words} (log index {log_index}, halt epoch {epoch})");
            output::headline(look, &line);
            for node in nodes.iter().filter(|_| !waits) {
                output::outln!("  node {}: {}", node.node_id, says(node, *epoch));
            }
        }
    }
}

/// One engaged scope and how far it has come: `stopped` only once every node that answers has applied it, and with
/// the names of those that did not.
fn halt(halt: &admin::Halt, nodes: &[admin::NodeHaltEpoch]) -> Value {
    let told: Vec<String> = nodes
        .iter()
        .map(|node| match (node.reachable, has(node, halt.epoch)) {
            (true, true) => format!("{}: {}", node.node_id, node.applied_epoch),
            (true, false) => format!("{}: {} (behind)", node.node_id, node.applied_epoch),
            (false, _) => format!("{}: does not answer", node.node_id),
        })
        .collect();
    let missing = not_confirmed(nodes, halt.epoch);
    let behind = nodes.iter().any(|node| node.reachable && !has(node, halt.epoch));
    let state = match (halt.mode(), behind, missing.as_slice()) {
        (_, true, _) => "engaged, not confirmed by every node",
        (HaltMode::Halt | HaltMode::Unspecified, false, [_, ..]) => "stopped on every node that answers",
        (mode, false, _) => words_of(mode)[1],
    };
    json!({
        "state": state, "not_confirmed_by": missing, "nodes": told.join(", "),
        "node_epochs": nodes.iter().map(|node| json!({
            "node": node.node_id, "applied_epoch": node.applied_epoch, "reachable": node.reachable,
        })).collect::<Vec<_>>(),
        "until_ns": halt.until_ns, "two_person": halt.two_person, "release_requested_by": halt.release_requested_by,
        "scope": halt.scope, "mode": mode_word(halt.mode()),
        "reason": halt.reason, "incident_id": halt.incident_id, "engaged_by": halt.engaged_by,
        "engaged_at_ns": halt.engaged_at_ns, "epoch": halt.epoch,
        "history": halt.history.iter().map(|event| json!({
            "engaged": event.engaged, "reason": event.reason, "by": event.by, "at_ns": event.at_ns,
            "epoch": event.epoch, "incident_id": event.incident_id,
        })).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::{ExitStatus, Status, admin, drill_words, not_engaged};

    #[test]
    fn what_is_not_stopped_is_said_first() {
        for (status, end, last) in [
            (
                Status::unavailable("no route"),
                ExitStatus::Unavailable,
                "agents may go on: repeat this",
            ),
            (
                Status::permission_denied("an agent"),
                ExitStatus::Failure,
                "an agent",
            ),
        ] {
            let failed = not_engaged(status);
            assert_eq!(failed.status(), end);
            let words = failed.to_string();
            assert!(
                words.starts_with("NOT stopped: ") && words.ends_with(last),
                "{words}"
            );
        }
    }

    fn drill(passed: bool, nodes: &[(bool, u64, &str)]) -> (bool, String) {
        let nodes =
            nodes.iter().zip(1..).map(
                |((reachable, denied_after_us, answer), node_id)| admin::NodeDrill {
                    node_id,
                    reachable: *reachable,
                    denied_after_us: *denied_after_us,
                    answer: (*answer).to_owned(),
                },
            );
        drill_words(&admin::HaltsDrillResponse {
            passed,
            nodes: nodes.collect(),
            ..Default::default()
        })
    }

    #[test]
    fn a_drill_says_what_it_has_shown() {
        let (own, global) = (
            (true, 9, "DENY run_halted:session"),
            (true, 1, "DENY run_halted:global"),
        );
        let rows = [
            (true, vec![own, own], "passed: every node that answers denied"),
            (
                true,
                vec![own, (false, 0, "timed out")],
                "passed: every node that answers denied; node 2 does not answer",
            ),
            (
                true,
                vec![global, global],
                "passed: every node that answers denies already (DENY run_halted:global), so the times say nothing of a \
                 new halt",
            ),
            (
                false,
                vec![own, (true, 0, "ALLOW ")],
                "FAILED: node 2 did not deny",
            ),
            (false, vec![(false, 0, "")], "failed: no node answers"),
        ];
        for (passed, nodes, words) in rows {
            assert_eq!(drill(passed, &nodes), (passed, words.to_owned()));
        }
    }
}
