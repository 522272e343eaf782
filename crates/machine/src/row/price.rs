//! Price tables for calls whose cost is not given. An unlisted tool or model has a default price,
//! so it is never free by omission.
//!
//! The tables are part of a guard, which is a set of limits and policy rules. To hold an amount is
//! to reserve it for a call until the actual cost is reported. `NanoUsd` counts billionths of a US
//! dollar.

use decision::{NanoUsd, Pattern, ToolName, ToolPattern};

decision::stored! {
    /// The price tables of a guard.
    pub struct Prices {
        /// The minimum amounts to hold for calls. The highest matching price applies.
        0 tools: Vec<ToolPrice>,
        /// The token prices of models. The highest matching price applies.
        1 models: Vec<ModelPrice>,
        /// The token price of unlisted models.
        2 other_models: TokenPrice,
    }

    /// The price of one call to a tool.
    pub struct ToolPrice {
        /// The tools that the price applies to, ignoring ASCII case.
        0 tool: ToolPattern,
        /// The cost of one call.
        1 cost: NanoUsd,
    }

    /// The token price of a model.
    pub struct ModelPrice {
        /// The models that the price applies to, ignoring ASCII case.
        0 model: Pattern,
        /// The price per million tokens.
        1 price: TokenPrice,
    }

    /// Prices per million tokens.
    #[derive(Copy)]
    pub struct TokenPrice {
        /// The price of input tokens.
        0 input: NanoUsd,
        /// The price of output tokens.
        1 output: NanoUsd,
        /// The price of cached input tokens. If it is `None`, `input` applies.
        2 cached_input: Option<NanoUsd>,
    }
}

/// The token counts of a report.
#[derive(Clone, Copy)]
pub(crate) struct Tokens {
    pub input: u64,
    /// The part of `input` that was served from a cache.
    pub cached: u64,
    pub output: u64,
}

/// The number of tokens that a price refers to.
const PRICED_TOKENS: i128 = 1_000_000;

impl Default for Prices {
    /// Prices unlisted models like the most expensive widely used ones. A price that is too high is
    /// noticed immediately, whereas one that is too low is noticed only on the invoice.
    fn default() -> Self {
        Self {
            tools: Vec::new(),
            models: Vec::new(),
            other_models: TokenPrice {
                // These are 15 and 75 USD per million tokens.
                input: NanoUsd::new(15_000_000_000),
                output: NanoUsd::new(75_000_000_000),
                cached_input: None,
            },
        }
    }
}

impl Prices {
    /// Returns the highest price that matches the tool.
    pub fn tool_cost(&self, tool: &ToolName) -> Option<NanoUsd> {
        let matching = self
            .tools
            .iter()
            .filter(|price| price.tool.matches_ignore_case(tool));
        matching.map(|price| price.cost).max()
    }

    /// Returns the cost of the tokens at the highest price that matches the model.
    pub(crate) fn token_cost(&self, model: &str, tokens: Tokens) -> Option<NanoUsd> {
        let matching = self
            .models
            .iter()
            .filter(|row| row.model.matches_ignore_case(model));
        matching.map(|row| row.price.cost(tokens)).max()
    }
}

impl TokenPrice {
    /// Returns the cost of the tokens, rounded up so that tokens with a price are never free.
    pub(crate) fn cost(self, tokens: Tokens) -> NanoUsd {
        let cost = |price: NanoUsd, tokens: u64| i128::from(price.nanos()).saturating_mul(i128::from(tokens));
        let sum = cost(self.input, tokens.input.saturating_sub(tokens.cached))
            .saturating_add(cost(self.cached_input.unwrap_or(self.input), tokens.cached))
            .saturating_add(cost(self.output, tokens.output));
        let nanos = sum.saturating_add(PRICED_TOKENS - 1) / PRICED_TOKENS;
        NanoUsd::new(i64::try_from(nanos).unwrap_or(i64::MAX))
    }
}
