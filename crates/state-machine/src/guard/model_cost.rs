//! Computes the most that a model call can cost, as a function of its output limit.

use haltgate_decision::NanoUsd;

use crate::command::{ModelCall, PreExec};
use crate::guard::applicable_guards::GuardPath;
use crate::guard::model_price::ModelRate;
use crate::row::price::{PRICED_TOKENS, Tokens};

/// A model call together with its prices.
pub(crate) struct ModelCost<'c> {
    request: &'c ModelCall,
    pub rate: ModelRate,
}

impl<'c> ModelCost<'c> {
    pub fn new(path: &GuardPath, call: &PreExec, request: &'c ModelCall) -> Self {
        let input = request.input_tokens;
        let tokens = Tokens {
            input,
            cache_write: if request.writes_cache { input } else { 0 },
            cache_write_long: if request.writes_long_cache { input } else { 0 },
            ..Tokens::default()
        };
        let model = call.model.as_deref().unwrap_or_default();
        Self {
            request,
            rate: path.model_rate(model, tokens, &request.quote),
        }
    }

    /// Returns the cost, rounded up, if every candidate reaches the output limit.
    pub fn cost(&self, output_limit: u64) -> NanoUsd {
        let price = u128::try_from(self.rate.output_price.nanos()).unwrap_or(0);
        let nanos = price
            .saturating_mul(self.output_tokens(output_limit).into())
            .div_ceil(PRICED_TOKENS.into());
        self.rate
            .input
            .saturating_add(i64::try_from(nanos).map_or(NanoUsd::MAX, NanoUsd::new))
    }

    /// Returns the input and output tokens if every candidate reaches the output limit.
    pub fn tokens(&self, output_limit: u64) -> u64 {
        self.request
            .input_tokens
            .saturating_add(self.output_tokens(output_limit))
    }

    fn output_tokens(&self, output_limit: u64) -> u64 {
        output_limit.saturating_mul(self.request.candidates.into())
    }
}
