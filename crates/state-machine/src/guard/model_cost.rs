//! Computes the most that a model call can cost, as a function of its output limit.

use haltgate_decision::NanoUsd;

use crate::command::{ModelCall, PreExec};
use crate::guard::applicable_guards::GuardPath;
use crate::guard::model_price::ModelRate;
use crate::row::price::{ListPrice, PRICED_TOKENS, Tokens};

/// A model call together with its prices.
pub(crate) struct ModelCost<'c> {
    model: &'c str,
    request: &'c ModelCall,
    input_tokens: u64,
    /// The prices for `input_tokens`.
    rate: ModelRate,
}

impl<'c> ModelCost<'c> {
    pub fn new(path: &GuardPath, call: &'c PreExec, request: &'c ModelCall) -> Self {
        let model = call.model.as_deref().unwrap_or_default();
        Self::with_input(
            path,
            model,
            request,
            request.input_tokens,
            request.quote.listed.as_ref(),
        )
    }

    /// Returns the same call with the most input that it can have, or `None` if its input is
    /// already an upper bound.
    pub fn worst_case(&self, path: &GuardPath) -> Option<Self> {
        let reads = self.request.context_reads.max(1);
        let max = self.request.quote.max_input.as_deref()?;
        let mut worst = Self::with_input(path, self.model, self.request, max.tokens, max.listed.as_ref());
        // A guard has prices only for tokens, but with several reads the list price also covers
        // the provider's tools.
        if let Some(listed) = max.listed.as_ref().filter(|_| reads > 1) {
            worst.rate.input = worst.rate.input.max(listed.tokens);
        }
        if max.has_unlimited_reasoning {
            worst.rate.input = worst.rate.input.max(worst.output_cost(max.tokens));
        }
        worst.input_tokens = max.tokens.saturating_mul(reads.into());
        worst.rate.input = NanoUsd::new(worst.rate.input.nanos().saturating_mul(reads.into()));
        Some(worst)
    }

    fn with_input(
        path: &GuardPath,
        model: &'c str,
        request: &'c ModelCall,
        input: u64,
        listed: Option<&ListPrice>,
    ) -> Self {
        let tokens = Tokens {
            input,
            cache_write: if request.writes_cache { input } else { 0 },
            cache_write_long: if request.writes_long_cache { input } else { 0 },
            ..Tokens::default()
        };
        Self {
            model,
            request,
            input_tokens: input,
            rate: path.model_rate(model, tokens, listed, &request.quote),
        }
    }

    /// Returns whether the fallback price applies. It does not apply to a call that has only a fee.
    pub fn is_fallback(&self) -> bool {
        let request = self.request;
        let has_usage = self.tokens(request.max_output_tokens) > 0
            || request.context_reads > 0
            || request.quote.other_units > NanoUsd::ZERO;
        self.rate.is_fallback && has_usage
    }

    /// Returns the cost, rounded up, if every candidate reaches the output limit.
    pub fn cost(&self, output_limit: u64) -> NanoUsd {
        self.rate
            .input
            .saturating_add(self.cost_without_input(output_limit))
    }

    /// Returns the input and output tokens if every candidate reaches the output limit.
    pub fn tokens(&self, output_limit: u64) -> u64 {
        self.input_tokens.saturating_add(self.output_tokens(output_limit))
    }

    /// Returns how many input tokens `amount` pays for after all other costs, and at least 1.
    pub fn covered_input_tokens(&self, amount: NanoUsd, output_limit: u64) -> u64 {
        let left = unsigned(amount.saturating_sub(self.cost_without_input(output_limit)));
        let tokens = left
            .saturating_mul(self.input_tokens.into())
            .checked_div(unsigned(self.rate.input));
        let tokens = tokens.and_then(|tokens| u64::try_from(tokens).ok());
        tokens.unwrap_or(self.input_tokens).max(1)
    }

    fn cost_without_input(&self, output_limit: u64) -> NanoUsd {
        let fee = self.request.fee.max(NanoUsd::ZERO);
        self.output_cost(output_limit)
            .saturating_add(self.request.quote.other_units)
            .saturating_add(fee)
    }

    fn output_cost(&self, output_limit: u64) -> NanoUsd {
        let nanos = unsigned(self.rate.output_price)
            .saturating_mul(self.output_tokens(output_limit).into())
            .div_ceil(PRICED_TOKENS.into());
        i64::try_from(nanos).map_or(NanoUsd::MAX, NanoUsd::new)
    }

    fn output_tokens(&self, output_limit: u64) -> u64 {
        output_limit.saturating_mul(self.request.candidates.into())
    }
}

fn unsigned(amount: NanoUsd) -> u128 {
    u128::try_from(amount.nanos()).unwrap_or(0)
}
