//! Commands that run and administer a cluster. This file implements `init`, `transfer-leader` and
//! `activate-version`.

pub mod backup;
pub mod doctor;
pub mod members;
pub mod server;
pub mod status;

use client::{Credentials, Pool, request_id};
use daemon::Config;
use serde_json::json;
use wire::proto::haltgate::admin::v1 as admin;

use crate::args::{ActivateVersion, Init, Output, TransferLeader};
use crate::connection::Remote;
use crate::error::CliError;
use crate::output;

pub async fn init(args: Init, output: Output) -> Result<(), CliError> {
    let answer = form(&args).await?;
    let members: Vec<String> = answer
        .members
        .iter()
        .map(|member| member.grpc_addr.clone())
        .collect();
    let words = match answer.created {
        true => format!("a cluster of {} members: {}", members.len(), members.join(", ")),
        false => format!("it was formed before, with the members {}", members.join(", ")),
    };
    let value = json!({ "cluster_id": answer.cluster_id, "created": answer.created, "members": members });
    output::done(output, &value, &words);
    Ok(())
}

/// Forms the cluster: asks the node of the configuration, with that node's own certificate.
pub async fn form(args: &Init) -> Result<admin::ClusterInitResponse, CliError> {
    let config = Config::load(&args.config)?;
    let credentials = Credentials {
        ca: config.tls.ca.clone(),
        cert: config.tls.cert.clone(),
        key: config.tls.key.clone(),
    };
    let pool = Pool::open(&[config.member().client], &credentials)?;
    let request = admin::ClusterInitRequest {
        request_id: request_id(),
        members: Vec::new(),
    };
    Ok(pool.call(&request, args.timeout).await?)
}

pub async fn transfer_leader(args: TransferLeader, output: Output) -> Result<(), CliError> {
    let request = admin::ClusterTransferLeaderRequest {
        request_id: request_id(),
        to_raft_id: args.to.unwrap_or(0),
    };
    let answer = Remote::open(&args.remote)?.call(request).await?;
    let words = format!("the member with the Raft id {} leads now", answer.leader_id);
    output::done(
        output,
        &json!({ "leader_id": answer.leader_id, "term": answer.term }),
        &words,
    );
    Ok(())
}

pub async fn activate_version(args: ActivateVersion, output: Output) -> Result<(), CliError> {
    let remote = Remote::open(&args.remote)?;
    // What is signed names the version.
    let version = match args.version {
        Some(version) => version,
        None => {
            remote
                .call(admin::ClusterStatusRequest::default())
                .await?
                .newest_version
        }
    };
    let request = admin::ClusterActivateVersionRequest {
        request_id: request_id(),
        version,
    };
    let answer = remote.call(request).await?;
    let words = format!(
        "version {} of the rules is active since log entry {}",
        answer.version, answer.log_index
    );
    output::done(
        output,
        &json!({ "version": answer.version, "log_index": answer.log_index }),
        &words,
    );
    Ok(())
}
