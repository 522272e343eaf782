//! A bound on work that is counted, not timed: every machine gives up at the same place.

/// For each of: the search of a call's strings, its inspections, its expressions. A step is about one byte read or one operator.
pub const CALL_STEPS_MAX: usize = 200_000;

/// The steps that are left.
#[derive(Debug)]
pub struct Fuel(Option<usize>);

impl Default for Fuel {
    fn default() -> Self {
        Self(Some(CALL_STEPS_MAX))
    }
}

impl Fuel {
    /// Takes some; none where there are too few, and ever after.
    #[must_use]
    pub(crate) fn take(&mut self, steps: usize) -> Option<()> {
        self.0 = self.0?.checked_sub(steps);
        self.0.map(drop)
    }
}
