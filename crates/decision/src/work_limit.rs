//! A deterministic limit on the work spent on one call.
//!
//! Arguments are untrusted input, so inspecting them must take bounded time. The limit counts steps
//! instead of measuring time, so that every machine stops at the same point and computes the same
//! result.

use crate::params::json::Value;

/// The number of steps available to each of the three phases of a call: scanning all strings,
/// running the inspectors, and evaluating expressions. A step is roughly one byte read or one
/// operator applied. Calls with large arguments get more ([`STEPS_PER_BYTE`]).
pub const CALL_STEPS_MAX: usize = 200_000;
/// The number of steps for each byte of the arguments, if that gives more than [`CALL_STEPS_MAX`].
/// It is enough to scan text in any language and long lists of URLs.
pub const STEPS_PER_BYTE: usize = 8;

/// How many times more steps the patterns of rules get than their expressions. They
/// have their own counter, so that an expensive expression does not make unrelated rules fail.
const CONDITION_FACTOR: usize = 4;

/// The number of remaining steps, or `None` once they have run out. The default is
/// [`CALL_STEPS_MAX`].
#[derive(Debug)]
pub struct Fuel {
    steps: Option<usize>,
    condition_steps: Option<usize>,
}

impl Default for Fuel {
    fn default() -> Self {
        Self::for_params(None)
    }
}

impl Fuel {
    /// Returns the fuel for one phase of a call with these arguments.
    pub fn for_params(params: Option<&Value<'_>>) -> Self {
        let steps = params.map_or(0, size).saturating_mul(STEPS_PER_BYTE);
        let steps = steps.max(CALL_STEPS_MAX);
        Self {
            steps: Some(steps),
            condition_steps: Some(steps.saturating_mul(CONDITION_FACTOR)),
        }
    }

    /// Consumes `steps`. Returns `None` if too few remain, and on every later call.
    #[must_use]
    #[inline]
    pub fn take(&mut self, steps: usize) -> Option<()> {
        self.steps = self.steps?.checked_sub(steps);
        self.steps.map(drop)
    }

    /// Consumes steps for a rule's patterns, in the same way as [`take`](Self::take).
    #[must_use]
    pub(crate) fn take_for_condition(&mut self, steps: usize) -> Option<()> {
        self.condition_steps = self.condition_steps?.checked_sub(steps);
        self.condition_steps.map(drop)
    }
}

/// Returns the approximate size of a value as JSON, in bytes. Whitespace and escape sequences do
/// not count, so that equal arguments always get the same fuel.
fn size(value: &Value<'_>) -> usize {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 2,
        Value::String(text) => text.len() + 3,
        Value::Array(items) => 2 + items.iter().map(size).sum::<usize>(),
        Value::Object(fields) => {
            let sizes = fields.iter().map(|(key, field)| key.len() + 3 + size(field));
            2 + sizes.sum::<usize>()
        }
    }
}
