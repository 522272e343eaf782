//! Guards in the form in which they are stored and shared.
//!
//! Every call needs the digests of its guards, and the effective guard that results from combining
//! them. Guards change rarely, so each one caches these values. A changed guard is a new object with
//! empty caches, so nothing has to be invalidated, and the caches never affect a result.

use std::ops::Deref;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use haltgate_decision::Digest;
use haltgate_decision::facts::Mode;
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use crate::row::guard::{Guard, SettingSet, SharedBy};
use crate::row::steps::GuardSteps;
use crate::scope::GuardScope;

/// A reference-counted guard that caches the values that are derived from it. Guards are stored in
/// this form.
#[derive(Debug, Clone)]
pub struct SharedGuard(Arc<CachingGuard>);

#[derive(Debug)]
struct CachingGuard {
    guard: Guard,
    /// The mode that the author set. It differs from that of `guard` in the two copies below.
    stored_mode: Mode,
    suspended: OnceLock<SharedGuard>,
    enforced: OnceLock<SharedGuard>,
    digest: OnceLock<Digest>,
    steps: OnceLock<GuardSteps>,
    explicit_settings: OnceLock<SettingSet>,
    /// The combinations of the guard paths that end with this guard, oldest first.
    combinations: Mutex<Vec<(CombinationKey, Combination)>>,
}

/// The number of combinations that a guard caches. A named guard has one path for each agent with a
/// separate guard, and the other guards have few.
const COMBINATIONS_MAX: usize = 8;

/// The result of combining the guards of a path. The methods of `GuardPath` describe the fields.
#[derive(Debug, Clone)]
pub(crate) struct Combination {
    pub effective: SharedGuard,
    pub observed: Option<SharedGuard>,
    pub digest: Digest,
    pub is_shared: bool,
    /// Whether a guard above the one that permits a shared session latches the agent on a trip.
    pub is_latch_retained: bool,
}

/// The inputs of a combination. Guards are immutable, so their addresses identify their contents.
/// The weak references keep those addresses from being reused.
#[derive(Debug)]
struct CombinationKey {
    guards: Vec<(GuardScope, Weak<CachingGuard>)>,
    variant: CombinationVariant,
}

/// The properties of a session that affect how its guards are combined.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CombinationVariant {
    /// What permitted the session to be shared, if it is.
    pub shared_by: Option<SharedBy>,
    /// The number of guards at the end of the path that are the limits of a run or a delegation.
    pub limit_layers: usize,
    /// Whether the guards are combined for one conversation of a shared session.
    pub in_conversation: bool,
}

impl SharedGuard {
    /// Returns the guard's digest, which is computed on first use.
    pub fn digest(&self) -> Digest {
        *self.0.digest.get_or_init(|| self.0.guard.digest())
    }

    /// Returns what the guard adds to the cost of a command, which is computed on first use.
    pub(crate) fn steps(&self) -> &GuardSteps {
        self.0
            .steps
            .get_or_init(|| GuardSteps::new(self, self.body().len()))
    }

    /// Returns the settings that the guard's author set, which are determined on first use.
    pub fn explicit_settings(&self) -> SettingSet {
        *self
            .0
            .explicit_settings
            .get_or_init(|| self.0.guard.explicit_settings())
    }

    /// Returns whether [shadow mode](crate::guard::shadow) has put this guard in observe mode.
    pub fn is_suspended(&self) -> bool {
        self.mode == Mode::Observe && self.0.stored_mode != Mode::Observe
    }

    /// Returns whether this guard sets shadow mode, and that mode is in effect on its path.
    pub(crate) fn sets_shadow_mode(&self) -> bool {
        self.is_suspended() && self.0.stored_mode == Mode::Shadow
    }

    /// Returns whether the guard is enforced or suspended. The settings that are not limits, such
    /// as its prices, then apply.
    pub fn is_configured(&self) -> bool {
        self.0.stored_mode != Mode::Observe
    }

    /// Returns the copy of this guard for a path that is in its owner's shadow mode.
    pub(crate) fn to_suspended(&self) -> Self {
        self.0
            .suspended
            .get_or_init(|| self.copy_with(Mode::Observe))
            .clone()
    }

    /// Returns the copy of this guard for a path to which its shadow mode does not apply.
    pub(crate) fn to_enforced(&self) -> Self {
        self.0
            .enforced
            .get_or_init(|| self.copy_with(Mode::Enforce))
            .clone()
    }

    /// The copy keeps the digest, because the audit log contains only the stored guard.
    fn copy_with(&self, mode: Mode) -> Self {
        Self(Arc::new(CachingGuard {
            guard: Guard {
                mode,
                ..self.0.guard.clone()
            },
            stored_mode: self.0.stored_mode,
            suspended: OnceLock::new(),
            enforced: OnceLock::new(),
            digest: self.digest().into(),
            steps: OnceLock::new(),
            explicit_settings: self.explicit_settings().into(),
            combinations: Mutex::default(),
        }))
    }

    /// Returns the cached combination of `guards`, or calls `combine` and caches its result.
    pub(crate) fn cached_combination(
        &self,
        guards: &[(GuardScope, SharedGuard)],
        variant: CombinationVariant,
        combine: impl FnOnce() -> Combination,
    ) -> Combination {
        let matches = |key: &CombinationKey| {
            let mut pairs = key.guards.iter().zip(guards);
            key.variant == variant
                && key.guards.len() == guards.len()
                && pairs.all(|(cached, given)| {
                    cached.0 == given.0 && cached.1.as_ptr() == Arc::as_ptr(&given.1.0)
                })
        };
        let mut cache = self.0.combinations.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, combination)) = cache.iter().find(|(key, _)| matches(key)) {
            return combination.clone();
        }
        let combination = combine();
        // A single guard is its own effective guard. Caching it would create a reference cycle.
        if Arc::ptr_eq(&combination.effective.0, &self.0) {
            return combination;
        }
        let guards = guards
            .iter()
            .map(|(scope, guard)| (scope.clone(), Arc::downgrade(&guard.0)));
        let key = CombinationKey {
            guards: guards.collect(),
            variant,
        };
        // Drop the combinations of guards that have been replaced.
        cache.retain(|(key, _)| key.guards.iter().all(|(_, guard)| guard.strong_count() > 0));
        if cache.len() >= COMBINATIONS_MAX {
            cache.remove(0);
        }
        cache.push((key, combination.clone()));
        combination
    }
}

impl From<Guard> for SharedGuard {
    fn from(guard: Guard) -> Self {
        Self(Arc::new(CachingGuard {
            stored_mode: guard.mode,
            suspended: OnceLock::new(),
            enforced: OnceLock::new(),
            guard,
            digest: OnceLock::new(),
            steps: OnceLock::new(),
            explicit_settings: OnceLock::new(),
            combinations: Mutex::default(),
        }))
    }
}

impl Deref for SharedGuard {
    type Target = Guard;

    fn deref(&self) -> &Guard {
        &self.0.guard
    }
}

impl PartialEq for SharedGuard {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for SharedGuard {}

impl<C> Encode<C> for SharedGuard {
    fn encode<W: encode::Write>(
        &self,
        e: &mut Encoder<W>,
        ctx: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        (**self).encode(e, ctx)
    }
}

impl<'b, C> Decode<'b, C> for SharedGuard {
    fn decode(d: &mut Decoder<'b>, _: &mut C) -> Result<Self, decode::Error> {
        let (guard, bytes) = Guard::decode_with_size(d)?;
        let guard = Self::from(guard);
        guard.0.steps.get_or_init(|| GuardSteps::new(&guard, bytes));
        Ok(guard)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::{Combination, CombinationVariant, SharedBy, SharedGuard};
    use crate::row::guard::Guard;
    use crate::scope::GuardScope;

    #[test]
    fn combination_is_reused_only_for_the_same_guards_scopes_and_variant() {
        let new_guard = || SharedGuard::from(Guard::default());
        let (outer, inner, computed) = (new_guard(), new_guard(), Cell::new(0));
        let count_after = |scope: GuardScope, outer: &SharedGuard, shared_by| {
            let guards = [(scope, outer.clone()), (GuardScope::Ceiling, inner.clone())];
            let variant = CombinationVariant {
                shared_by,
                limit_layers: 0,
                in_conversation: false,
            };
            inner.cached_combination(&guards, variant, || {
                computed.set(computed.get() + 1);
                Combination {
                    effective: new_guard(),
                    observed: None,
                    digest: outer.digest(),
                    is_shared: false,
                    is_latch_retained: false,
                }
            });
            computed.get()
        };
        assert_eq!(count_after(GuardScope::Default, &outer, None), 1);
        assert_eq!(count_after(GuardScope::Default, &outer, None), 1);
        assert_eq!(count_after(GuardScope::Default, &outer, Some(SharedBy::Guard)), 2);
        assert_eq!(count_after(GuardScope::Ceiling, &outer, None), 3);
        // A replaced guard is dropped, and its successor must not be mistaken for it.
        for expected in 4..40 {
            assert_eq!(count_after(GuardScope::Default, &new_guard(), None), expected);
        }
        // Only the three combinations with `outer` and the newest one are still cached.
        assert_eq!(inner.0.combinations.lock().unwrap().len(), 4);
    }
}
