//! Whose people sign orders (docs/internals/specification.md 23), as this node's files have it. The cluster's own row is what counts.

use std::collections::BTreeSet;

use audit::signed_command::TrustStore;

use crate::config::Config;
use crate::tls::read_certificates;

/// Those that a cluster begins with that this node founds, or restores.
pub fn initial(config: &Config) -> Result<TrustStore, String> {
    let known = read_certificates(&config.tls.ca).map_err(|error| error.to_string())?;
    let authorities = TrustStore {
        trust_domain: config.tls.trust_domain.clone(),
        certificates: known.iter().map(|der| der.to_vec().into()).collect(),
        required: config.cluster.require_signed_commands,
        signing_exempt: config.cluster.signing_exempt.clone(),
    };
    let checked = authorities.check_form().map(|()| authorities);
    checked.map_err(|reason| format!("tls.ca, cluster.signing_exempt: {reason}"))
}

/// Where they do, people of one authority come in and can only stop, or a node may order for those of one that is gone.
pub fn differs_from(config: &Config, row: &TrustStore) -> bool {
    read_certificates(&config.tls.ca).is_ok_and(|known| {
        BTreeSet::from_iter(known.iter().map(|der| &der[..]))
            != BTreeSet::from_iter(row.certificates.iter().map(|der| &der[..]))
    })
}
