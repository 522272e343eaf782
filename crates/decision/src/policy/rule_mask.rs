//! A set of a guard's policy rules, which are identified by their positions.

use minicbor::data::Type;
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use super::RULES_MAX;

const WORDS: usize = RULES_MAX / 64;

/// A set of rule positions below [`RULES_MAX`], stored as a bit mask.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RuleMask([u64; WORDS]);

impl RuleMask {
    /// Returns whether the set has no rules.
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// Returns whether the set has the rule at `index`.
    pub fn contains(self, index: usize) -> bool {
        self.0
            .get(index / 64)
            .is_some_and(|word| word >> (index % 64) & 1 == 1)
    }

    /// Adds the rule at `index`.
    pub fn insert(&mut self, index: usize) {
        if let Some(word) = self.0.get_mut(index / 64) {
            *word |= 1 << (index % 64);
        }
    }

    /// Returns the rules that are in either set.
    pub(super) fn union(self, other: Self) -> Self {
        self.combine(other, |one, other| one | other)
    }

    /// Returns the rules that are not in `other`.
    pub(super) fn without(self, other: Self) -> Self {
        self.combine(other, |one, other| one & !other)
    }

    fn combine(mut self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        for (word, other) in self.0.iter_mut().zip(other.0) {
            *word = operation(*word, other);
        }
        self
    }
}

/// Every verdict stores its masks, so a mask with only the first 64 rules is a single integer.
impl<C> Encode<C> for RuleMask {
    fn encode<W: encode::Write>(
        &self,
        e: &mut Encoder<W>,
        ctx: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        match self.0 {
            [first, 0, 0, 0] => e.u64(first)?.ok(),
            words => words.encode(e, ctx),
        }
    }
}

impl<'b, C> Decode<'b, C> for RuleMask {
    fn decode(d: &mut Decoder<'b>, ctx: &mut C) -> Result<Self, decode::Error> {
        match d.datatype()? {
            Type::Array => Decode::decode(d, ctx).map(Self),
            _ => Ok(Self([d.u64()?, 0, 0, 0])),
        }
    }
}
