//! A new cluster from a backup, in the data directory of a node that does not run (docs/internals/specification.md 24).

use std::time::Duration;

use audit::Signer;
use cluster::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use machine::command::{Principal, RegisterKey};
use machine::restore::Restore;
use rustix::fs::Mode;
use rustix::process::umask;
use store::{Backup, Restoring, StoreError};
use tokio::net::TcpStream;
use wire::admin;
use wire::proto::haltgate::admin::v1 as proto;

use crate::auth::signing_cas;
use crate::config::Config;
use crate::server::{RunError, create_private_dir};
use crate::tasks::signing_key;

/// How long a member's machine may take to show that its node runs.
const LISTENS: Duration = Duration::from_secs(2);

/// Makes the node's data directory; gives the new cluster's id. `revoked` are marks of certificates.
///
/// # Errors
/// A member runs, the directory is not empty, or the disk fails.
pub async fn restore(
    config: &Config,
    backup: &Backup,
    justification: String,
    revoked: &[String],
) -> Result<String, RunError> {
    let refused = |reason: &dyn std::fmt::Display| StoreError::Restore(reason.to_string());
    admin::justification(&justification).map_err(|invalid| refused(&invalid))?;
    // Two clusters would each spend the same budgets, and each have a kill switch.
    for member in config.members() {
        if let Ok(Ok(_)) = tokio::time::timeout(LISTENS, TcpStream::connect(&member.peer)).await {
            let reason = format!(
                "node {member} runs, and the old cluster must not go on beside the new one: stop every node. A single node \
                 that lost its data needs no restore, it comes back with an empty directory"
            );
            return Err(refused(&reason).into());
        }
    }
    let authorities = signing_cas::initial(config).map_err(|reason| refused(&reason))?;
    umask(Mode::RWXG | Mode::RWXO);
    create_private_dir(&config.node.data_dir);
    let restoring = Restoring::begin(&config.node.data_dir)?;
    let public = Signer::from_seed(&signing_key::load_or_create(&config.signing_key())?).public();
    let mut random = [0; 8];
    SystemEntropy.fill(&mut random);
    let chain_id = audit::crypto::signer::chain_id(&random, &public);
    let member = config.member();
    // No certificate has this name, and what it does no organization's admin undoes.
    let by = Principal::of_cluster(format!("cluster/restore/node-{}", member.name));
    let revocations = revoked.iter().enumerate().map(|(number, mark)| {
        let order = proto::IdentitiesRevokeRequest {
            request_id: format!("{chain_id}-{number}"),
            identity: mark.clone(),
            reason: justification.clone(),
            two_person: false,
        };
        admin::revoke(&order, by.clone()).map_err(|invalid| refused(&invalid))
    });
    let restore = Restore {
        revocations: revocations.collect::<Result<_, _>>()?,
        authorities: Some(authorities),
        chain_id,
        by,
        justification,
        founder: RegisterKey {
            node: member.name.clone(),
            public,
        },
        now: SystemClock::default().now(),
        backup: backup.digest(),
    };
    restoring.finish(backup, &restore, member)?;
    Ok(restore.chain_id)
}
