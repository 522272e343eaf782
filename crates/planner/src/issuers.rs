//! The issuers of a file or of a cluster.
//!
//! A file manages issuers only if it has an `issuers` table. Otherwise, pruning with a file of
//! budgets would lock out every user and workload.

use std::collections::BTreeMap;

use haltgate_conversions::admin::issuer;
use haltgate_decision::Keyword;
use haltgate_protocol::ValidationError;
use haltgate_protocol::admin::CHART_ISSUER;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_state_machine::GuardScope;
use serde::{Deserialize, Serialize};

use crate::state::{Issuers, State, invalid_at};
use crate::unique_keys::unique_keys;

/// The `issuers` table of a file.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct IssuerTables(#[serde(deserialize_with = "unique_keys")] BTreeMap<String, admin::Issuer>);

impl IssuerTables {
    /// Returns the tables for an export, or `None` if there is no issuer.
    pub(crate) fn new(state: &State) -> Option<Self> {
        let issuers = of(state).filter(|issuers| !issuers.is_empty())?;
        let tables = issuers
            .iter()
            .map(|(name, settings)| (name.clone(), issuer::to_message(settings.clone())));
        Some(Self(tables.collect()))
    }

    /// Validates the tables and makes them the issuers of `state`.
    pub(crate) fn add_to(self, state: &mut State) -> Result<(), ValidationError> {
        let (mut issuers, mut names) = (Issuers::new(), BTreeMap::new());
        for (name, table) in self.0 {
            let path = format!("issuers.{name}");
            Keyword::parse(&name).map_err(|error| invalid_at(path.clone(), error))?;
            if name == CHART_ISSUER {
                return Err(invalid_at(path, "the Helm chart uses this name; choose another"));
            }
            let parsed = issuer::parse(&table).map_err(|error| error.nested_in(&path))?;
            if let Some(other) = names.insert((parsed.url.clone(), parsed.audience.clone()), name.clone()) {
                let reason = format!("has the same URL and audience as {other}; change one of them");
                return Err(invalid_at(path, reason));
            }
            issuers.insert(name, parsed);
        }
        state.entry(GuardScope::Default).or_default().issuers = Some(issuers);
        Ok(())
    }
}

/// Returns whether a file manages issuers.
pub fn are_declared(declared: &State) -> bool {
    of(declared).is_some()
}

/// Adds the issuers that a cluster has listed to its state, except that of the Helm chart.
///
/// # Errors
/// Fails if an issuer is invalid.
pub fn add_listed(mut state: State, listed: Vec<admin::IssuerStatus>) -> Result<State, ValidationError> {
    let managed = listed.into_iter().filter(|status| status.name != CHART_ISSUER);
    let tables = managed.filter_map(|status| Some((status.name, status.issuer?)));
    IssuerTables(tables.collect()).add_to(&mut state)?;
    Ok(state)
}

pub(crate) fn of(state: &State) -> Option<&Issuers> {
    state.get(&GuardScope::Default)?.issuers.as_ref()
}
