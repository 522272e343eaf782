//! Shadow mode, in which one [`Owner`]'s limits and the built-in defaults only record what they
//! would have blocked (section 9 of the specification).
//!
//! A guard with [`Mode::Shadow`] *suspends* the enforced guards and the budgets of its owner. When a
//! [guard path](GuardPath) is loaded, each of those guards is replaced by a copy in observe mode, so
//! rules and facts need no third case. Unlike a guard that was written in observe mode, a suspended
//! guard keeps the settings that are not [limits](SUSPENDED_SETTINGS). Calls are therefore priced,
//! labeled and recorded as they would be under enforcement.
//!
//! INVARIANT: no guard on a path has [`Mode::Shadow`], and shadow mode never changes the guards of
//! the other owner or the limits that a caller supplied.

use haltgate_decision::facts::Mode;

use crate::guard::applicable_guards::{GuardPath, configured, enforced};
use crate::guard::inheritance::{combine, limits_loops};
use crate::owner::Owner;
use crate::row::guard::{Setting, SettingSet};
use crate::row::{Guard, SharedGuard};
use crate::scope::GuardScope;

/// The limits that apply even if no guard sets them.
const DEFAULT_LIMITS: SettingSet = SettingSet::of(&[
    Setting::max_repeat_calls,
    Setting::repeats,
    Setting::max_repeats_same_result,
    Setting::max_repeats_any_result,
    Setting::max_polling_repeats,
    Setting::failure_excess_threshold,
]);

/// The settings that a suspended guard does not enforce. All others still apply.
pub const SUSPENDED_SETTINGS: SettingSet = DEFAULT_LIMITS.union(SettingSet::of(&[
    Setting::budget,
    Setting::max_call,
    Setting::max_cost,
    Setting::max_tokens,
    Setting::max_total_calls,
    Setting::timeout,
    Setting::call_deadline,
    Setting::window,
    Setting::rate,
    Setting::probabilistic,
    Setting::hitl,
    Setting::on_deny_rules,
    Setting::levels,
    Setting::max_level,
    Setting::rules,
    Setting::require_params,
    Setting::allowed_tools,
    Setting::allowed_models,
    Setting::allowed_types,
    Setting::types,
    Setting::unresolved,
    Setting::trip_policy,
    Setting::latch_scope,
    Setting::name_streak,
    Setting::error_rate,
    Setting::denials,
]));

impl GuardPath {
    /// Returns the highest owner whose limits are suspended, or `None` outside shadow mode.
    pub fn shadow_owner(&self) -> Option<Owner> {
        Owner::HIGHEST_FIRST
            .into_iter()
            .find(|owner| self.suspends(*owner))
    }

    /// Returns whether the guards and budgets of `owner` are suspended.
    pub fn suspends(&self, owner: Owner) -> bool {
        self.guards()
            .iter()
            .any(|(scope, guard)| guard.is_suspended() && scope.owner() == owner)
    }

    /// Returns the guard that has suspended the limits of `owner`.
    pub fn shadow_guard(&self, owner: Owner) -> Option<&GuardScope> {
        let mut guards = self.guards().iter();
        let (scope, _) = guards.find(|(scope, guard)| guard.sets_shadow_mode() && scope.owner() == owner)?;
        Some(scope)
    }

    /// Returns whether an owner has set shadow mode only for the path's agent.
    pub(crate) fn is_in_shadow_mode_of_agent(&self) -> bool {
        let is_for_agent = |owner| matches!(self.shadow_guard(owner), Some(GuardScope::Agent(..)));
        Owner::HIGHEST_FIRST.into_iter().any(is_for_agent)
    }

    /// Returns whether an opaque context requires approval (R9). The cluster's rules rely on this
    /// built-in default, so a tenant cannot suspend it while they apply.
    pub(crate) fn checks_opaque_context(&self) -> bool {
        self.shadow_owner().is_none()
            || self.enforced().any(|(scope, guard)| {
                scope.owner() == Owner::Cluster && (guard.require_params || !guard.rules.is_empty())
            })
    }

    /// Returns the mode whose settings determine how a call is added to its session's history. The
    /// history serves the suspended loop detectors, unless an enforced one needs it.
    pub(crate) fn history_mode(&self) -> Mode {
        match self.shadow_owner().is_some() && !detects_loops(self.guards()) {
            true => Mode::Observe,
            false => Mode::Enforce,
        }
    }
}

/// Suspends the guards of each owner that has set shadow mode. `is_agent_chosen` is whether the
/// caller could have named another agent, in which case an agent's guard does not count.
pub(super) fn suspend(guards: &mut [(GuardScope, SharedGuard)], is_agent_chosen: bool) {
    if guards.iter().all(|(_, guard)| guard.mode != Mode::Shadow) {
        return;
    }
    for owner in Owner::HIGHEST_FIRST {
        let own = Vec::from_iter(guards.iter().filter(|(scope, _)| scope.owner() == owner));
        let is_suspended = own.iter().any(|(scope, guard)| {
            guard.mode == Mode::Shadow
                && !(is_agent_chosen && matches!(scope, GuardScope::Agent(..)))
                && !bypasses_policy_keys(&own, scope)
        });
        for (_, guard) in guards.iter_mut().filter(|(scope, _)| scope.owner() == owner) {
            match guard.mode {
                Mode::Enforce | Mode::Shadow if is_suspended => *guard = guard.to_suspended(),
                Mode::Shadow => *guard = guard.to_enforced(),
                Mode::Enforce | Mode::Observe => {}
            }
        }
    }
}

/// Returns whether one of an owner's guards requires signed changes, but none of its keys had to
/// sign the guard of `shadow`.
fn bypasses_policy_keys(guards: &[&(GuardScope, SharedGuard)], shadow: &GuardScope) -> bool {
    let mut parents = Vec::new();
    // A parent precedes its children, so the reverse order finds all ancestors.
    for (scope, guard) in guards.iter().rev() {
        let has_signed = scope == shadow
            || matches!(
                scope,
                GuardScope::Ceiling | GuardScope::Default | GuardScope::Organization(..)
            )
            || scope.named().is_some_and(|id| parents.contains(&id));
        if has_signed {
            parents.extend(guard.parent.as_ref());
        } else if guard.policy_keys.is_some() {
            return true;
        }
    }
    false
}

/// Returns the effective guard of a path that has suspended guards.
pub(super) fn effective(guards: &[(GuardScope, SharedGuard)]) -> Guard {
    let mut effective = combine(configured(guards));
    let (limits, unlimited) = (combine(enforced(guards)), Guard::unlimited());
    let unset_defaults = enforced(guards).fold(DEFAULT_LIMITS, |unset, (_, guard)| {
        unset.without(guard.explicit_settings())
    });
    for setting in SUSPENDED_SETTINGS.iter() {
        setting.copy(
            &mut effective,
            if unset_defaults.contains(setting) {
                &unlimited
            } else {
                &limits
            },
        );
    }
    effective
}

fn detects_loops(guards: &[(GuardScope, SharedGuard)]) -> bool {
    enforced(guards)
        .any(|(_, guard)| limits_loops(guard) || guard.explicit_settings().intersects(DEFAULT_LIMITS))
}
