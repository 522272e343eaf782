//! `haltgate members`, `haltgate join`: who belongs to the cluster, and votes.

use std::time::Duration;

use client::request_id;
use daemon::Config;
use serde_json::{Value, json};
use tokio::time::Instant;
use wire::proto::haltgate::admin::v1 as admin;

use crate::args::{Join, Members, MemberAction, Output, RemoteArgs};
use crate::connection::Remote;
use crate::error::{CliError, ExitStatus};
use crate::output;

const COLUMNS: &str = "node role reachable matched_index grpc peer http raft_id";
/// How often a node that joins is looked after.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

pub async fn run(args: Members, output: Output) -> Result<(), CliError> {
    let remote = Remote::open(&args.remote)?;
    let answer = remote.call(admin::ClusterMembersRequest {}).await?;
    let named = || match args.member {
        Some(id) => raft_id(&answer.members, id),
        None => Err(CliError::usage("name the member, by its node id or its Raft id")),
    };
    match args.action {
        MemberAction::List if answer.members.is_empty() => Err(CliError::failure(
            "the node that was asked is in no cluster: name others with --endpoints",
        )),
        MemberAction::List => {
            match output {
                Output::Json => output::outln!("{}", Value::from(rows(&answer.members, answer.leader_id))),
                Output::Table => table(&answer.members, answer.leader_id),
            }
            Ok(())
        }
        MemberAction::Promote => {
            let raft_id = named()?;
            let request = admin::ClusterPromoteRequest {
                request_id: request_id(),
                raft_id,
            };
            let log_index = remote.call(request).await?.log_index;
            let words = format!("the member with the Raft id {raft_id} votes (log index {log_index})");
            let value = json!({ "raft_id": raft_id, "voter": true, "log_index": log_index });
            output::done(output, &value, &words);
            Ok(())
        }
        MemberAction::Remove => {
            let is_it = |member: &admin::Member| args.member.is_some_and(|id| is_named(member, id));
            if args.ignore_not_found && !answer.members.iter().any(is_it) {
                output::done(output, &json!({ "removed": false }), "there is no such member");
                return Ok(());
            }
            let raft_id = named()?;
            let why = args
                .justification
                .ok_or_else(|| CliError::usage("remove needs a --justification"))?;
            let request = admin::ClusterRemoveRequest {
                request_id: request_id(),
                raft_id,
                justification: why,
                force: args.force,
            };
            let log_index = remote.call(request).await?.log_index;
            let words = format!(
                "the member with the Raft id {raft_id} is removed for good (log index {log_index}); its node comes back \
                 with an empty data directory and `haltgate join`"
            );
            let value = json!({ "raft_id": raft_id, "removed": true, "log_index": log_index });
            output::done(output, &value, &words);
            Ok(())
        }
    }
}

fn is_named(member: &admin::Member, id: u64) -> bool {
    member.raft_id == id || member.node_id == id
}

/// Finds a member by either of its ids. A node that lost its data may be listed twice under one node id.
fn raft_id(members: &[admin::Member], id: u64) -> Result<u64, CliError> {
    let named: Vec<u64> = members
        .iter()
        .filter(|member| is_named(member, id))
        .map(|member| member.raft_id)
        .collect();
    match named.as_slice() {
        [one] => Ok(*one),
        [] => Err(CliError::failure(format!(
            "there is no member {id}: see `haltgate members`"
        ))),
        several => Err(CliError::usage(format!(
            "node {id} is there with the Raft ids {several:?}: name one of them"
        ))),
    }
}

pub fn table(members: &[admin::Member], leader_id: u64) {
    output::table(&rows(members, leader_id), COLUMNS);
}

fn rows(members: &[admin::Member], leader_id: u64) -> Vec<Value> {
    members.iter().map(|member| row(member, leader_id)).collect()
}

pub fn row(member: &admin::Member, leader_id: u64) -> Value {
    let leads = member.raft_id == leader_id;
    let role = match (leads, member.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "learner",
    };
    json!({
        "node": member.node_id, "raft_id": member.raft_id, "grpc": member.grpc_addr, "peer": member.peer_addr,
        "http": member.http_addr, "voter": member.voter, "leader": leads, "role": role,
        "reachable": member.reachable,
        // Only the leader knows.
        "matched_index": (member.matched_index > 0).then_some(member.matched_index),
    })
}

/// Takes a running, pristine node in, and waits until it votes. What was begun goes on by itself where this ends early.
pub async fn join(args: Join, output: Output) -> Result<(), CliError> {
    let config = Config::load(&args.config)?;
    let own = Remote::open(&RemoteArgs {
        endpoints: vec![config.member().client],
        ..args.remote.clone()
    })?;
    let addresses = config.member();
    let pristine = own.call(admin::ClusterStatusRequest::default()).await?;
    let member = admin::Member {
        node_id: pristine.node_id,
        raft_id: pristine.raft_id,
        grpc_addr: addresses.client,
        peer_addr: addresses.peer,
        http_addr: addresses.http,
        ..admin::Member::default()
    };
    let log_index = voting(&Remote::open(&args.remote)?, &member, args.wait).await?;
    // An old data directory has the id of a member that was removed for good.
    let status = own.call(admin::ClusterStatusRequest::default()).await;
    if let Ok(status) = status
        && !status.not_ready.is_empty()
    {
        output::note(&format!(
            "node {}: NOT READY yet: {}",
            member.node_id,
            status.not_ready.join(", ")
        ));
    }
    let words = format!("node {} is in, and votes", member.node_id);
    let value = json!({ "raft_id": member.raft_id, "voter": true, "log_index": log_index });
    output::done(output, &value, &words);
    Ok(())
}

/// Asks for the next step until the node votes, and says what it waits for. A step may take longer than its request: then
/// the list of members says how it ended.
async fn voting(remote: &Remote, joining: &admin::Member, within: Duration) -> Result<u64, CliError> {
    let until = Instant::now() + within;
    let mut told = String::new();
    loop {
        let listed = remote.call(admin::ClusterMembersRequest {}).await;
        let waits = match listed {
            Ok(listed) => {
                let found = listed
                    .members
                    .iter()
                    .find(|member| member.raft_id == joining.raft_id);
                let step = match found {
                    Some(member) if member.voter => return Ok(listed.log_index),
                    Some(_) => promote(remote, joining).await,
                    None => add(remote, joining).await,
                };
                let waits = match found {
                    Some(_) => "it receives the log, and votes once it has caught up",
                    None => "the cluster takes it in",
                };
                step.map(|()| waits.to_owned())
            }
            Err(failed) => Err(failed),
        };
        let waits = match waits {
            Ok(waits) => waits,
            // A node that is busy or away, or another change of members that is under way.
            Err(failed) if failed.status() == ExitStatus::Unavailable => format!("waits: {failed}"),
            // The node asks to be let in itself: what it has reached meanwhile is looked at before this counts.
            Err(failed) if !told.ends_with(&failed.to_string()) => format!("refused: {failed}"),
            Err(failed) => return Err(failed),
        };
        if waits != told {
            output::note(&format!("node {}: {waits}", joining.node_id));
            told = waits;
        }
        if Instant::now() >= until {
            let words = format!(
                "node {} does not vote yet ({told}); what was begun goes on",
                joining.node_id
            );
            return Err(CliError::new(ExitStatus::Unavailable, words));
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

async fn add(remote: &Remote, joining: &admin::Member) -> Result<(), CliError> {
    let request = admin::ClusterAddLearnerRequest {
        request_id: request_id(),
        member: Some(joining.clone()),
    };
    remote.call(request).await.map(drop)
}

async fn promote(remote: &Remote, joining: &admin::Member) -> Result<(), CliError> {
    let request = admin::ClusterPromoteRequest {
        request_id: request_id(),
        raft_id: joining.raft_id,
    };
    remote.call(request).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::{admin, raft_id};

    #[test]
    fn a_member_is_found_by_either_id_and_never_guessed() {
        let member = |node_id, raft_id| admin::Member {
            node_id,
            raft_id,
            ..Default::default()
        };
        let members = [member(1, 901), member(2, 902), member(3, 903), member(3, 904)];
        assert_eq!(raft_id(&members, 1).unwrap(), 901);
        assert_eq!(raft_id(&members, 904).unwrap(), 904);
        for id in [3, 4] {
            assert!(raft_id(&members, id).is_err(), "{id}");
        }
    }
}
