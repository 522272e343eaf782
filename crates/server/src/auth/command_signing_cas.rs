//! Reads the command-signing CAs from this node's configuration (docs/internals/specification.md,
//! section 23).
//!
//! Users sign sensitive admin commands with their certificates, and these CAs determine whose
//! signatures are accepted. The configuration is used only to bootstrap or restore a cluster.
//! Afterward, the cluster uses the list in its replicated state, the trust store.

use std::collections::BTreeSet;

use haltgate_audit::signed_command::TrustStore;

use crate::config::{Config, ConfigError};
use crate::tls::read_certificates;

/// Returns the trust store for a cluster that this node bootstraps or restores.
pub fn initial(config: &Config) -> Result<TrustStore, ConfigError> {
    let certificates =
        read_certificates(&config.tls.ca).map_err(|error| ConfigError::invalid("tls.ca", error))?;
    let authorities = TrustStore {
        trust_domain: config.tls.trust_domain.clone(),
        certificates: certificates.iter().map(|der| der.to_vec().into()).collect(),
        required: config.cluster.require_signed_commands,
        signing_exempt: config.cluster.signing_exempt.clone(),
    };
    let checked = authorities.check_well_formed().map(|()| authorities);
    checked.map_err(|error| ConfigError::invalid("tls.ca or cluster.signing_exempt", error.to_string()))
}

/// Returns whether `tls.ca` and the replicated trust store contain different CAs.
///
/// If a CA is only in `tls.ca`, its users can connect and stop agents, which needs no signature,
/// but their signed commands are rejected. If a CA is only in the trust store, signatures of its
/// users are still accepted.
pub fn differs_from(config: &Config, replicated: &TrustStore) -> bool {
    read_certificates(&config.tls.ca).is_ok_and(|certificates| {
        BTreeSet::from_iter(certificates.iter().map(|der| &der[..]))
            != BTreeSet::from_iter(replicated.certificates.iter().map(|der| &der[..]))
    })
}
