//! `haltgate audit key`: which node signs with what, and the end of a key that was lost.

use std::time::Duration;

use audit::PublicKey;
use client::request_id;
use serde_json::json;
use tokio::time::Instant;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::audit::v1 as proto;

use crate::args::{AuditKey, Output};
use crate::command::audit::{malformed, to_json};
use crate::connection::Remote;
use crate::error::CliError;
use crate::export::KeyLine;
use crate::output;

/// How long a node may take to make a new key: it looks each second whether it must.
const NEW_KEY: Duration = Duration::from_secs(10);

pub async fn run(command: AuditKey, output: Output) -> Result<(), CliError> {
    match command {
        AuditKey::List { remote } => {
            let keys = keys(&Remote::open(&remote)?).await?;
            let rows = keys.iter().map(|key| to_json(&KeyLine::from(key)));
            let rows = rows.collect::<Result<Vec<_>, _>>()?;
            let columns = "key_id node registered_sequence retired_sequence public_key";
            output::list(output, &rows, columns);
            Ok(())
        }
        AuditKey::Retire {
            remote,
            key_id,
            justification,
        } => {
            let log_index = retire(&Remote::open(&remote)?, &key_id, justification).await?;
            let words = format!("key {key_id} signs nothing after log index {log_index}");
            let value = json!({ "key_id": key_id, "retired": true, "log_index": log_index });
            output::done(output, &value, &words);
            Ok(())
        }
        AuditKey::Rotate {
            remote,
            node,
            justification,
        } => rotate(&Remote::open(&remote)?, &node.to_string(), justification, output).await,
    }
}

async fn retire(remote: &Remote, key_id: &str, justification: String) -> Result<u64, CliError> {
    let request = admin::ClusterRetireKeyRequest {
        request_id: request_id(),
        key_id: key_id.to_owned(),
        justification,
    };
    Ok(remote.call(request).await?.log_index)
}

/// Retires every key that a node may sign with, that of a lost disk too, and waits for the one that it makes in their place.
async fn rotate(remote: &Remote, node: &str, justification: String, output: Output) -> Result<(), CliError> {
    let known = keys(remote).await?;
    let of_node = |key: &&PublicKey| key.node == node && key.retired_at.is_none();
    if !known.iter().any(|key| key.node == node) {
        return Err(CliError::failure(format!("no node {node} has ever had a key")));
    }
    let mut retired = Vec::new();
    // Without one it is about to make another: its key was retired a moment ago.
    for old in known.iter().filter(of_node) {
        retire(remote, &old.key_id, justification.clone()).await?;
        retired.push(&old.key_id);
    }
    let deadline = Instant::now() + NEW_KEY;
    let new = loop {
        let new = keys(remote).await?.iter().find(of_node).cloned();
        let sealed_to = remote
            .call(admin::ClusterStatusRequest::default())
            .await?
            .sealed_to;
        // Once another key has signed that this one came, the next node's may be changed.
        let is_vouched_for = new.as_ref().is_some_and(|key| key.registered_at <= sealed_to);
        if is_vouched_for || Instant::now() >= deadline {
            break new.map(|key| key.key_id);
        }
        tokio::time::sleep(NEW_KEY / 40).await;
    };
    let words = match &new {
        Some(new) => format!("node {node} signs with key {new} now; keep the new list elsewhere"),
        None => format!("node {node} does not answer: it makes a new key when it starts"),
    };
    let value = json!({ "node": node, "retired": retired, "key_id": new });
    output::done(output, &value, &words);
    Ok(())
}

/// The public keys that have signed the chain or may do so.
pub async fn keys(remote: &Remote) -> Result<Vec<PublicKey>, CliError> {
    let answer = remote.call(proto::AuditListKeysRequest {}).await?;
    let keys = answer.keys.iter().map(wire::audit::key);
    keys.collect::<Result<_, _>>().map_err(malformed)
}
