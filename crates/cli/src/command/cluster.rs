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
    let response = bootstrap(&args).await?;
    let members: Vec<String> = response
        .members
        .iter()
        .map(|member| member.grpc_addr.clone())
        .collect();
    let message = match response.created {
        true => format!(
            "initialized a cluster with {} members: {}",
            members.len(),
            members.join(", ")
        ),
        false => format!(
            "the cluster is already initialized, with members {}",
            members.join(", ")
        ),
    };
    let value = json!({ "cluster_id": response.cluster_id, "created": response.created, "members": members });
    output::summary(output, &value, &message);
    Ok(())
}

/// Bootstraps the cluster through the configured node, authenticating with that node's certificate.
pub async fn bootstrap(args: &Init) -> Result<admin::ClusterInitResponse, CliError> {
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
    let response = Remote::open(&args.remote)?.call(request).await?;
    let message = format!(
        "leadership transferred to the member with Raft ID {}",
        response.leader_id
    );
    output::summary(
        output,
        &json!({ "leader_id": response.leader_id, "term": response.term }),
        &message,
    );
    Ok(())
}

pub async fn activate_version(args: ActivateVersion, output: Output) -> Result<(), CliError> {
    let remote = Remote::open(&args.remote)?;
    // Resolve the default here, because the signed command must state the version.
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
    let response = remote.call(request).await?;
    let message = format!(
        "state machine version {} is active (log index {})",
        response.version, response.log_index
    );
    output::summary(
        output,
        &json!({ "version": response.version, "log_index": response.log_index }),
        &message,
    );
    Ok(())
}
