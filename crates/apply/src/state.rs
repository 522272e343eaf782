//! The validated form of a configuration, which comes from a file or from a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use haltgate_decision::{Limit, NanoUsd};
use haltgate_state_machine::row::meter::Meter;
use haltgate_state_machine::row::{Key, Row};
use haltgate_state_machine::{Guard, GuardScope};
use haltgate_wire::ValidationError;
use haltgate_wire::admin::meter;
use haltgate_wire::guard_config::{self, guard_config};
use haltgate_wire::proto::haltgate::admin::v1::{self as admin, account};
use haltgate_wire::proto::shackle::v1::GuardConfig;
use haltgate_wire::scope::parse_scope;

/// The settings of every scope. An account has the same name as the guard of its owner.
pub type State = BTreeMap<GuardScope, Settings>;

/// The budget, the meters and the guard of one scope.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    pub(crate) limit: Option<Limit>,
    /// Whether the account is an allocation. It then has no `limit`, because that cannot be set.
    pub(crate) is_allocation: bool,
    pub(crate) meters: BTreeMap<String, Meter>,
    /// The names of the meters that the tenant (the organization) set itself, and could therefore
    /// remove. It is empty unless a cluster-wide user has read the state.
    pub(crate) tenant_meters: BTreeSet<String>,
    pub(crate) guard: Option<Guard>,
}

impl Settings {
    /// Returns these settings without the tenant's meters that `new` replaces. The plan must write
    /// those even if they are unchanged, because the tenant can remove a meter until a cluster-wide
    /// user has written it.
    pub(crate) fn without_replaced_meters(&self, new: &Self) -> Self {
        let mut settings = self.clone();
        for name in self.tenant_meters.difference(&new.tenant_meters) {
            settings.meters.remove(name);
        }
        settings
    }

    /// Returns the guard without its version, for comparison and display.
    pub(crate) fn guard_config(&self) -> Option<GuardConfig> {
        self.guard.as_ref().map(|guard| GuardConfig {
            version: 0,
            ..guard_config(guard)
        })
    }
}

/// Converts the lists that a cluster returned. Accounts that are only observed are left out, because
/// they limit nothing until a limit is set.
///
/// # Errors
/// Fails if a scope, a meter or a guard is invalid.
pub fn from_messages(
    accounts: &[admin::Account],
    guards: &[admin::Guard],
    is_cluster_wide: bool,
) -> Result<State, ValidationError> {
    let mut state = State::new();
    for account in accounts {
        if account.observed || account.scope.starts_with("session/") {
            continue;
        }
        let scope = parse_scope(&account.scope)?;
        let tracks_tenant_meters = is_cluster_wide && matches!(scope, GuardScope::Organization(_));
        let settings = state.entry(scope).or_default();
        settings.is_allocation = !account.allocated_from.is_empty();
        settings.limit = (!settings.is_allocation).then_some(match account.limit {
            Some(account::Limit::AmountNanos(nanos)) => Limit::Amount(NanoUsd::new(nanos)),
            Some(account::Limit::Unlimited(())) => Limit::Unlimited,
            Some(account::Limit::Suspended(())) | None => Limit::Suspended,
        });
        for state in &account.meters {
            let Some(message) = &state.meter else { continue };
            if tracks_tenant_meters && !state.by_cluster_operator {
                settings.tenant_meters.insert(message.name.clone());
            }
            let meter = meter::read(message).map_err(|error| error.nested_in(&account.scope))?;
            settings.meters.insert(message.name.clone(), meter);
        }
    }
    for message in guards {
        let guard = message.config.as_ref().map(guard_config::guard).transpose();
        state.entry(parse_scope(&message.scope)?).or_default().guard =
            guard.map_err(|error| error.nested_in(&message.scope))?;
    }
    Ok(state)
}

/// Returns the guards as rows, so that the state machine's own code can validate and combine them.
pub(crate) fn guard_rows(state: &State) -> BTreeMap<Key, Row> {
    let guards = state
        .iter()
        .filter_map(|(scope, settings)| Some((scope.clone(), settings.guard.clone()?)));
    haltgate_state_machine::guard::tree::rows_of(
        [(GuardScope::Default, Guard::default())]
            .into_iter()
            .chain(guards),
    )
}

/// Returns a path such as `organizations.acme.budget`. An empty `key` gives the scope's table.
pub(crate) fn field_path(scope: &GuardScope, key: &str) -> String {
    let table = match scope {
        GuardScope::Organization(organization) => format!("organizations.{organization}"),
        GuardScope::Agent(organization, agent) => format!("organizations.{organization}.agents.{agent}"),
        GuardScope::Named(organization, guard) => format!("organizations.{organization}.guards.{guard}"),
        GuardScope::Default | GuardScope::Ceiling | GuardScope::Run(..) | GuardScope::Delegation(..) => {
            return scope.to_string();
        }
    };
    if key.is_empty() {
        table
    } else {
        format!("{table}.{key}")
    }
}

/// Returns an error about a key of a scope.
pub(crate) fn invalid(scope: &GuardScope, key: &str, reason: impl Display) -> ValidationError {
    invalid_at(field_path(scope, key), reason)
}

/// Returns an error about the field with this path.
pub(crate) fn invalid_at(path: String, reason: impl Display) -> ValidationError {
    ValidationError {
        field: path.into(),
        reason: reason.to_string(),
    }
}
