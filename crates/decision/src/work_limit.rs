//! A deterministic limit on the work spent on one call.
//!
//! Arguments are untrusted input, so inspecting them must take bounded time. The limit counts steps
//! instead of measuring time, so that every machine stops at the same point and computes the same
//! result.

/// The number of steps available to each of the three phases of a call: scanning all strings,
/// running the inspectors, and evaluating expressions. A step is roughly one byte read or one
/// operator applied.
pub const CALL_STEPS_MAX: usize = 200_000;

/// The number of remaining steps, or `None` once they have run out. The default is
/// [`CALL_STEPS_MAX`].
#[derive(Debug)]
pub struct Fuel(Option<usize>);

impl Default for Fuel {
    fn default() -> Self {
        Self(Some(CALL_STEPS_MAX))
    }
}

impl Fuel {
    /// Consumes `steps`. Returns `None` if too few remain, and on every later call.
    #[must_use]
    pub(crate) fn take(&mut self, steps: usize) -> Option<()> {
        self.0 = self.0?.checked_sub(steps);
        self.0.map(drop)
    }
}
