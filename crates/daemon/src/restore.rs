//! Creates a new cluster from a backup, in the data directory of a stopped node
//! (docs/internals/specification.md, section 24).

use std::time::Duration;

use audit::Signer;
use cluster::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use machine::command::{Principal, RegisterKey};
use machine::restore::Restore;
use rustix::fs::Mode;
use rustix::process::umask;
use store::{Backup, RestoreTarget, StoreError};
use tokio::net::TcpStream;
use wire::admin;
use wire::proto::haltgate::admin::v1 as proto;

use crate::auth::command_signing_cas;
use crate::config::Config;
use crate::server::{RunError, create_private_dir};
use crate::tasks::audit_signing_key;

/// The timeout of the connection attempt that checks whether a member is still running.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Restores `backup` into the node's data directory and returns the ID of the new cluster. The
/// identities and certificates in `revoked` are revoked as part of the restore. `on_progress`
/// receives the number of chunks that have been loaded, and their total number.
///
/// # Errors
/// Fails if a member is still running, if the data directory is not empty, or if the disk fails.
pub async fn restore(
    config: &Config,
    backup: &Backup,
    justification: String,
    revoked: &[String],
    on_progress: impl Fn(u64, u64),
) -> Result<String, RunError> {
    let restore_error = |reason: &dyn std::fmt::Display| StoreError::Restore(reason.to_string());
    admin::justification(&justification).map_err(|invalid| restore_error(&invalid))?;
    // Prevent split brain: two clusters would each spend the same budgets and have separate kill
    // switches.
    for member in config.members() {
        if let Ok(Ok(_)) = tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(&member.peer)).await {
            let reason = format!(
                "node {member} is still running; stop every node of the old cluster before restoring. If only one node \
                 lost its data, do not restore: start that node with an empty data directory"
            );
            return Err(restore_error(&reason).into());
        }
    }
    let authorities = command_signing_cas::initial(config).map_err(|reason| restore_error(&reason))?;
    // Make the files that the restore creates private to this user.
    umask(Mode::RWXG | Mode::RWXO);
    create_private_dir(&config.node.data_dir);
    let restoring = RestoreTarget::begin(&config.node.data_dir)?;
    // The restored cluster gets a new ID, the chain ID, which is derived from random bytes and this
    // node's public audit signing key.
    let public = Signer::from_seed(&audit_signing_key::load_or_create(&config.signing_key())?).public();
    let mut random = [0; 8];
    SystemEntropy.fill(&mut random);
    let chain_id = audit::crypto::signer::chain_id(&random, &public);
    let member = config.member();
    // The audit log attributes the restore to this name, which no certificate can have. The name
    // belongs to no organization, so organization admins cannot undo these revocations.
    let by = Principal::cluster_wide(format!("cluster/restore/node-{}", member.name));
    let revocations = revoked.iter().enumerate().map(|(number, key)| {
        let request = proto::IdentitiesRevokeRequest {
            request_id: format!("{chain_id}-{number}"),
            identity: key.clone(),
            reason: justification.clone(),
            two_person: false,
        };
        admin::revoke(&request, by.clone()).map_err(|invalid| restore_error(&invalid))
    });
    let restore = Restore {
        revocations: revocations.collect::<Result<_, _>>()?,
        authorities: Some(authorities),
        chain_id,
        by,
        justification,
        node: RegisterKey {
            node: member.name.clone(),
            public,
        },
        now: SystemClock::default().now(),
        backup: backup.digest(),
    };
    restoring.finish(backup, &restore, member, on_progress)?;
    Ok(restore.chain_id)
}
