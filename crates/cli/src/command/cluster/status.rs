//! `haltgate init`, `status`, `drain`, `activate-version`: the cluster itself.

use std::time::Duration;

use client::Pool;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use wire::proto::haltgate::admin::v1 as admin;

use crate::args::{self, Output, Status};
use crate::command::agent::session;
use crate::command::cluster::members;
use crate::command::kill;
use crate::connection::{Remote, credentials};
use crate::error::CliError;
use crate::export::hex;
use crate::output::{self, Style};

/// What may be told besides by others is not waited for longer.
const BESIDES: Duration = Duration::from_secs(1);
/// Halts that the first line of a status has room for.
const HALTS_SHOWN: usize = 3;
/// Seconds that log time may be ahead before anybody has to know: clocks differ.
const AHEAD_SHOWN: u64 = 5;
/// Audit entries without a signature that are nothing to speak of: a leader signs all there are several times a second.
const UNSIGNED_MAX: u64 = 5_000;

pub async fn run(args: Status, output: Output) -> Result<(), CliError> {
    let (answer, mut wrong) = ask(&args.remote, args.state_hash).await?;
    if !args.local {
        wrong.extend(beside(&args.remote, &answer).await?);
    }
    match output {
        Output::Json => output::outln!("{}", status_json(&answer, &wrong)),
        Output::Table => {
            let (look, words) = match wrong.as_slice() {
                [] if answer.members.len() == 1 => (
                    Style::Good,
                    "it is ready, and decides alone: what it loses is lost".to_owned(),
                ),
                [] => (
                    Style::Good,
                    "nothing is wrong: it is ready, and every member answers".to_owned(),
                ),
                wrong => (Style::Bad, wrong.join("; ")),
            };
            output::headline(
                look,
                &output::one_line(&format!("node {}: {words}", answer.node_id)),
            );
            output::outln!("");
            for (name, value) in status_lines(&answer) {
                output::outln!("{name:15}  {}", output::one_line(&value));
            }
            output::outln!("");
            members::table(&answer.members, answer.leader_id);
        }
    }
    Ok(())
}

/// What an operator has to see to, whichever node knows it.
pub async fn examine(args: &args::RemoteArgs) -> Result<Vec<String>, CliError> {
    let (answer, mut wrong) = ask(args, false).await?;
    wrong.extend(beside(args, &answer).await?);
    Ok(wrong)
}

/// One node's word about itself, and what is wrong by it.
async fn ask(
    args: &args::RemoteArgs,
    with_state_hash: bool,
) -> Result<(admin::ClusterStatusResponse, Vec<String>), CliError> {
    let remote = Remote::open(args)?;
    let answer = remote
        .call(admin::ClusterStatusRequest { with_state_hash })
        .await?;
    let revoked = revoked_nodes(&brief(remote), &answer).await;
    let wrong = wrong_with(&answer, &revoked);
    Ok((answer, wrong))
}

/// What the other nodes say, and what is stopped.
async fn beside(args: &args::RemoteArgs, answer: &admin::ClusterStatusResponse) -> Result<Vec<String>, CliError> {
    let mut told = Vec::new();
    if answer.ready {
        told.extend(others_say(args, answer).await);
    } else {
        told.extend(who_decides(args, answer).await);
    }
    if answer.leader_id != 0 {
        let remote = brief(Remote::open(args)?);
        let (halts, latched) = tokio::join!(kill::in_force(&remote), session::latched(&remote));
        match (halts, latched) {
            (Ok(halts), Ok(latched)) => {
                told.extend(stopped(&halts));
                told.extend(latched_words(&latched));
            }
            (Err(_), _) | (_, Err(_)) => {
                told.push("what is stopped could not be read in time: `haltgate kill list`".to_owned());
            }
        }
    }
    Ok(told)
}

/// The nodes that decide while this one does not: it may be the only one that was asked, and not even a member.
async fn who_decides(args: &args::RemoteArgs, status: &admin::ClusterStatusResponse) -> Option<String> {
    let (mut asking, own) = (JoinSet::new(), status.node_id);
    for endpoint in args.endpoints.clone() {
        let pool = Pool::open(std::slice::from_ref(&endpoint), &credentials(args)).ok()?;
        asking.spawn(async move {
            let said = pool.call(&admin::ClusterStatusRequest::default(), BESIDES).await;
            let said = said.ok().filter(|said| said.ready && said.node_id != own)?;
            Some(format!("node {} ({endpoint})", said.node_id))
        });
    }
    let mut deciding: Vec<String> = asking.join_all().await.into_iter().flatten().collect();
    deciding.sort();
    match deciding.as_slice() {
        [] => None,
        [one] => Some(format!("{one} decides: ask it about the cluster")),
        several => Some(format!(
            "{} decide: ask them about the cluster",
            several.join(", ")
        )),
    }
}

fn brief(remote: Remote) -> Remote {
    Remote {
        timeout: remote.timeout.min(BESIDES),
        ..remote
    }
}

/// The members that were shut out, where one of them does not answer: nobody need start those.
async fn revoked_nodes(remote: &Remote, status: &admin::ClusterStatusResponse) -> Vec<u64> {
    if status.leader_id == 0 || status.members.iter().all(|member| member.reachable) {
        return Vec::new();
    }
    let listed = remote.list(admin::IdentitiesListRequest::default()).await;
    let revoked = listed.unwrap_or_default();
    let nodes = revoked
        .iter()
        .filter_map(|one| one.identity.strip_prefix("node/"));
    nodes.filter_map(|id| id.parse().ok()).collect()
}

/// What the other nodes say of themselves, such as that somebody pulled their emergency stop, or that their clock is off.
async fn others_say(args: &args::RemoteArgs, status: &admin::ClusterStatusResponse) -> Vec<String> {
    let mut asking = JoinSet::new();
    let others = status.members.iter().filter(|member| member.reachable);
    for member in others.filter(|member| member.raft_id != status.raft_id) {
        let Ok(pool) = Pool::open(std::slice::from_ref(&member.grpc_addr), &credentials(args)) else {
            continue;
        };
        let (node, release) = (member.node_id, release_of(status));
        asking.spawn(async move {
            let said = pool.call(&admin::ClusterStatusRequest::default(), BESIDES).await;
            match said {
                Ok(said) if said.ready => {
                    let warnings = said.warnings.iter();
                    let other = release_of(&said);
                    let other = (other != release)
                        .then(|| format!("node {node} runs {other}, this one {release}: finish the upgrade"));
                    warnings
                        .map(|said| format!("node {node}: {said}"))
                        .chain(other)
                        .collect()
                }
                Ok(said) => vec![format!("node {node} is NOT READY: {}", said.not_ready.join(", "))],
                Err(status) => vec![format!(
                    "node {node} answers the others, and not its clients: {}",
                    status.message()
                )],
            }
        });
    }
    let mut told: Vec<String> = asking.join_all().await.into_iter().flatten().collect();
    told.sort();
    told
}

/// Two builds of one release may know different rules.
fn release_of(status: &admin::ClusterStatusResponse) -> String {
    format!(
        "release {} with rules up to {}",
        status.version, status.newest_version
    )
}

/// What is halted: somebody wanted it so, and may have forgotten it.
fn stopped(halts: &[admin::Halt]) -> Option<String> {
    if halts.is_empty() {
        return None;
    }
    let shown: Vec<String> = halts.iter().take(HALTS_SHOWN).map(kill::in_words).collect();
    let more = match halts.len().saturating_sub(HALTS_SHOWN) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Some(format!("{}{more}: `haltgate kill list`", shown.join(", ")))
}

/// What a trip stops though its session is gone.
fn latched_words(scopes: &[String]) -> Option<String> {
    let (first, others) = scopes.split_first()?;
    let more = match others.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Some(format!(
        "an earlier trip still stops {first}{more}: `haltgate session list`"
    ))
}

/// How far log time is ahead, and when that is over: it falls by a tenth of the time that passes.
fn ahead(ahead_ms: u64) -> Option<String> {
    let seconds = ahead_ms.div_ceil(1_000);
    let minutes = seconds.saturating_mul(10).div_ceil(60);
    (seconds > AHEAD_SHOWN).then(|| {
        format!("log time is {seconds} s ahead of the clocks, for {minutes} min more: what expires does so up to a tenth later")
    })
}

/// What an operator has to see to, worst first.
fn wrong_with(status: &admin::ClusterStatusResponse, revoked: &[u64]) -> Vec<String> {
    let mut wrong = Vec::new();
    if !status.ready {
        wrong.push(match status.not_ready.as_slice() {
            [] => "NOT READY".to_owned(),
            why => format!("NOT READY: {}", why.join(", ")),
        });
    }
    let silent = status.members.iter().filter(|member| !member.reachable);
    let (shut_out, silent): (Vec<u64>, Vec<u64>) = silent
        .map(|member| member.node_id)
        .partition(|id| revoked.contains(id));
    wrong.extend(shut_out.iter().map(|id| {
        format!(
            "node {id} is revoked: `haltgate identity reinstate node/{id}`, or `haltgate members remove {id}`"
        )
    }));
    let silent: Vec<String> = silent.iter().map(u64::to_string).collect();
    if !silent.is_empty() {
        wrong.push(wire::admin::halt_text::no_answer(&silent));
    }
    let voters = status.members.iter().filter(|member| member.voter);
    let (all, answer) = voters.fold((0_usize, 0_usize), |(all, answer), member| {
        (
            all.saturating_add(1),
            answer.saturating_add(usize::from(member.reachable)),
        )
    });
    if all > 0 && answer <= all / 2 {
        wrong.push(format!(
            "{answer} of {all} voters answer, which is no quorum: nothing is allowed{}",
            start(&silent, " or ")
        ));
    } else if status.leader_id == 0 && all > 0 {
        wrong.push("no leader is known: nothing is allowed".to_owned());
    } else if answer < all && answer.saturating_sub(1) <= all / 2 {
        wrong.push(format!(
            "{answer} of {all} decide still, and not one fewer{}",
            start(&silent, ", ")
        ));
    } else if all == 2 {
        wrong
            .push("2 voters decide only together: add a third, or losing either stops everything".to_owned());
    }
    let fetching = status.members.iter().filter(|member| member.missing_entries > 0);
    wrong.extend(fetching.map(|member| {
        format!(
            "node {} still fetches {} old audit entries: remove and wipe no other meanwhile",
            member.node_id, member.missing_entries
        )
    }));
    let head = status.chain_head.as_ref().map_or(0, |head| head.sequence);
    let unsigned = head.saturating_sub(status.sealed_to);
    if unsigned > UNSIGNED_MAX {
        wrong.push(format!(
            "{unsigned} audit entries wait for a signature: `haltgate audit key list`"
        ));
    }
    if status.membership_changing {
        wrong.push(
            "a change of members is under way, and needs a majority of those before and of those after"
                .to_owned(),
        );
    }
    wrong.extend(ahead(status.log_time_ahead_ms));
    wrong.extend(status.warnings.iter().cloned());
    wrong
}

/// A process that hangs does not answer either.
fn start(silent: &[String], between: &str) -> String {
    match silent {
        [] => String::new(),
        silent => format!(": start or restart node {}", silent.join(between)),
    }
}

fn status_lines(status: &admin::ClusterStatusResponse) -> Vec<(&'static str, String)> {
    let head = status.chain_head.clone().unwrap_or_default();
    let leader = status
        .members
        .iter()
        .find(|member| member.raft_id == status.leader_id);
    let mut lines = vec![
        ("role", format!("{} in term {}", role_word(status), status.term)),
        (
            "leader",
            leader.map_or("none is known".to_owned(), |leader| {
                format!("node {}", leader.node_id)
            }),
        ),
        (
            "applied",
            format!(
                "{} of {} log entries",
                status.applied_index, status.last_log_index
            ),
        ),
        (
            "snapshot",
            match status.snapshot_index {
                0 => "none yet".to_owned(),
                index => format!(
                    "of {index} log entries; the log is kept from {} on",
                    status.purged_index
                ),
            },
        ),
        (
            "audit",
            format!("{} entries, signed up to {}", head.sequence, status.sealed_to),
        ),
        ("audit head", hex(&head.hash)),
        ("halt epoch", status.halt_epoch.to_string()),
        (
            "rules",
            match status.newest_version > status.active_version {
                true => format!(
                    "version {}; this node has {} too (`activate-version`, once all have)",
                    status.active_version, status.newest_version
                ),
                false => format!("version {}", status.active_version),
            },
        ),
        ("release", status.version.clone()),
        ("cluster", status.cluster_id.clone()),
    ];
    if !status.state_hash.is_empty() {
        let hash = hex(&status.state_hash);
        lines.push((
            "state hash",
            format!("{hash} at log entry {}", status.state_hash_index),
        ));
    }
    lines
}

fn role_word(status: &admin::ClusterStatusResponse) -> String {
    status
        .role()
        .as_str_name()
        .trim_start_matches("NODE_ROLE_")
        .to_lowercase()
}

fn status_json(answer: &admin::ClusterStatusResponse, wrong: &[String]) -> Value {
    let head = answer.chain_head.clone().unwrap_or_default();
    json!({
        "node": answer.node_id,
        "raft_id": answer.raft_id,
        "cluster_id": answer.cluster_id,
        "role": role_word(answer),
        "leader_id": answer.leader_id,
        "term": answer.term,
        "last_log_index": answer.last_log_index,
        "applied_index": answer.applied_index,
        "snapshot_index": answer.snapshot_index,
        "purged_index": answer.purged_index,
        "halt_epoch": answer.halt_epoch,
        "log_time_ahead_ms": answer.log_time_ahead_ms, "membership_changing": answer.membership_changing,
        "active_version": answer.active_version,
        "newest_version": answer.newest_version,
        "head_sequence": head.sequence,
        "head_hash": hex(&head.hash),
        "sealed_to": answer.sealed_to,
        "state_hash": hex(&answer.state_hash),
        "state_hash_index": answer.state_hash_index,
        "ready": answer.ready,
        "not_ready": answer.not_ready,
        "wrong": wrong,
        "version": answer.version,
        "members": answer.members.iter().map(|member| members::row(member, answer.leader_id)).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::{admin, latched_words, status_lines, stopped, wrong_with};

    #[test]
    fn what_is_halted_is_named() {
        let halt = |scope: &str, mode: admin::HaltMode| admin::Halt {
            scope: scope.to_owned(),
            mode: mode.into(),
            ..Default::default()
        };
        let mut halts = vec![halt("org/acme", admin::HaltMode::Halt)];
        assert_eq!(stopped(&[]), None);
        assert_eq!(
            stopped(&halts).unwrap(),
            "org/acme is stopped: `haltgate kill list`"
        );
        halts.extend(["org/b", "org/c", "org/d"].map(|scope| halt(scope, admin::HaltMode::Drain)));
        assert_eq!(
            stopped(&halts).unwrap(),
            "org/acme is stopped, org/b is drained, org/c is drained and 1 more: `haltgate kill list`"
        );
    }

    fn status(ready: bool, leader_id: u64, answering: &[bool]) -> admin::ClusterStatusResponse {
        let members = answering.iter().zip(1..).map(|(reachable, id)| admin::Member {
            node_id: id,
            raft_id: id,
            voter: true,
            reachable: *reachable,
            ..Default::default()
        });
        admin::ClusterStatusResponse {
            ready,
            leader_id,
            not_ready: if ready {
                Vec::new()
            } else {
                vec!["catching up".to_owned()]
            },
            members: members.collect(),
            ..Default::default()
        }
    }

    #[test]
    fn what_a_trip_has_left_stopped_is_named() {
        let scopes = ["org/acme/agent/bot-1", "org/acme/guard/team"].map(str::to_owned);
        assert_eq!(latched_words(&[]), None);
        assert_eq!(
            latched_words(&scopes).unwrap(),
            "an earlier trip still stops org/acme/agent/bot-1 and 1 more: `haltgate session list`"
        );
    }

    #[test]
    fn details_come_in_the_order_in_which_they_are_asked_for() {
        let mut known = status(true, 1, &[true; 3]);
        known.state_hash = vec![7; 32];
        let names: Vec<&str> = status_lines(&known).into_iter().map(|(name, _)| name).collect();
        let order =
            "role leader applied snapshot audit audit_head halt_epoch rules release cluster state_hash";
        assert_eq!(
            names
                .join(" ")
                .replace("audit head", "audit_head")
                .replace("halt epoch", "halt_epoch")
                .replace("state hash", "state_hash"),
            order
        );
    }

    #[test]
    fn what_is_wrong_is_said_first() {
        let unsigned = |sealed_to| admin::ClusterStatusResponse {
            chain_head: Some(admin::ChainHead {
                sequence: 9_000,
                hash: Vec::new(),
            }),
            sealed_to,
            ..status(true, 1, &[true])
        };
        let ahead = |log_time_ahead_ms| admin::ClusterStatusResponse {
            log_time_ahead_ms,
            ..status(true, 1, &[true])
        };
        for (status, wrong) in [
            (unsigned(8_000), ""),
            (ahead(4_000), ""),
            (
                ahead(3_600_000),
                "log time is 3600 s ahead of the clocks, for 600 min more: what expires does so up to a tenth later",
            ),
            (
                unsigned(1_000),
                "8000 audit entries wait for a signature: `haltgate audit key list`",
            ),
            (status(true, 1, &[true, true, true]), ""),
            (
                status(true, 1, &[true, true]),
                "2 voters decide only together: add a third, or losing either stops everything",
            ),
            (
                status(true, 1, &[true, true, false]),
                "node 3 does not answer; 2 of 3 decide still, and not one fewer: start or restart node 3",
            ),
            (
                status(true, 1, &[true, true, true, true, false]),
                "node 5 does not answer",
            ),
            (status(false, 1, &[true, true, true]), "NOT READY: catching up"),
            (status(false, 0, &[]), "NOT READY: catching up"),
            (
                status(false, 0, &[true, true, true]),
                "NOT READY: catching up; no leader is known: nothing is allowed",
            ),
            (
                status(false, 0, &[true, false, false]),
                "NOT READY: catching up; nodes 2, 3 do not answer; 1 of 3 voters answer, which is no quorum: nothing is \
                 allowed: start or restart node 2 or 3",
            ),
        ] {
            assert_eq!(wrong_with(&status, &[]).join("; "), wrong);
        }
        assert_eq!(
            wrong_with(&status(true, 1, &[true, true, false]), &[3]).join("; "),
            "node 3 is revoked: `haltgate identity reinstate node/3`, or `haltgate members remove 3`; 2 of 3 decide still, and \
             not one fewer"
        );
    }
}
