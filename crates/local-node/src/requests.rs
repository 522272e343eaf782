//! Requests that are part of setting up a node, and that `cli` also offers as commands.

use std::path::Path;
use std::time::Duration;

use haltgate_client::remote::{Remote, RequestError};
use haltgate_client::{Credentials, request_id};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_server::Config;
use haltgate_terminal::CliError;

use crate::config_error;

/// Bootstraps the cluster through the configured node, authenticating with that node's certificate.
pub async fn bootstrap(config: &Path, timeout: Duration) -> Result<admin::ClusterInitResponse, CliError> {
    let config = Config::load(config).map_err(config_error)?;
    let credentials = Credentials {
        ca: config.tls.ca.clone(),
        cert: config.tls.cert.clone(),
        key: config.tls.key.clone(),
    };
    let remote = Remote::new(&[config.member().client], &credentials, timeout)?;
    let request = admin::ClusterInitRequest {
        request_id: request_id(),
        // An empty list selects the members in the node's configuration.
        members: Vec::new(),
    };
    Ok(remote.call(request).await?)
}

/// Creates a single-use link with which the current user signs in to a node's console.
pub async fn open_console(remote: &Remote) -> Result<admin::CredentialsOpenConsoleResponse, RequestError> {
    remote.call(admin::CredentialsOpenConsoleRequest {}).await
}
