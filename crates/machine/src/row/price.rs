//! What calls and tokens cost where nobody says it. Nothing is free because it is not listed.

use decision::{NanoUsd, Pattern, ToolName, ToolPattern};

decision::stored! {
    /// Price tables of a guard.
    pub struct Prices {
        /// What a call of a tool is held at when it names no cost; the dearest that matches counts.
        0 tools: Vec<ToolPrice>,
        1 models: Vec<ModelPrice>,
        /// Of models that are not listed.
        2 other_models: TokenPrice,
    }

    pub struct ToolPrice {
        0 tool: ToolPattern,
        1 cost: NanoUsd,
    }

    pub struct ModelPrice {
        0 model: Pattern,
        1 price: TokenPrice,
    }

    /// For a million tokens.
    #[derive(Copy)]
    pub struct TokenPrice {
        0 input: NanoUsd,
        1 output: NanoUsd,
        /// Unset: as other input.
        2 cached_input: Option<NanoUsd>,
    }
}

/// What a report counts.
#[derive(Clone, Copy)]
pub(crate) struct Tokens {
    pub input: u64,
    /// A part of the input.
    pub cached: u64,
    pub output: u64,
}

/// Tokens that a price is for.
const PRICED_TOKENS: i128 = 1_000_000;

impl Default for Prices {
    /// Unlisted models are priced like the dearest in wide use: too dear shows at once, too cheap on the bill.
    fn default() -> Self {
        Self {
            tools: Vec::new(),
            models: Vec::new(),
            other_models: TokenPrice {
                input: NanoUsd::new(15_000_000_000),
                output: NanoUsd::new(75_000_000_000),
                cached_input: None,
            },
        }
    }
}

impl Prices {
    /// What a call of this tool costs by the table.
    pub fn of_tool(&self, tool: &ToolName) -> Option<NanoUsd> {
        let matching = self.tools.iter().filter(|price| price.tool.matches_ignore_case(tool));
        matching.map(|price| price.cost).max()
    }

    /// What tokens of this model cost by the table: the dearest row that matches.
    fn of_tokens(&self, model: &str, tokens: Tokens) -> Option<NanoUsd> {
        let matching = self.models.iter().filter(|row| row.model.matches(model));
        matching.map(|row| row.price.of(tokens)).max()
    }
}

/// What tokens cost under several guards: the dearest that lists the model, else the dearest of other models.
pub(crate) fn of_tokens<'g>(
    guards: impl Iterator<Item = &'g Prices> + Clone,
    model: &str,
    tokens: Tokens,
) -> Option<NanoUsd> {
    let listed = guards
        .clone()
        .filter_map(|prices| prices.of_tokens(model, tokens));
    let others = guards.map(|prices| prices.other_models.of(tokens));
    listed.max().or_else(|| others.max())
}

impl TokenPrice {
    /// Rounded up: a token is never free where its price is not.
    fn of(self, tokens: Tokens) -> NanoUsd {
        let cost = |price: NanoUsd, tokens: u64| i128::from(price.nanos()).saturating_mul(i128::from(tokens));
        let sum = cost(self.input, tokens.input.saturating_sub(tokens.cached))
            .saturating_add(cost(self.cached_input.unwrap_or(self.input), tokens.cached))
            .saturating_add(cost(self.output, tokens.output));
        let nanos = sum.saturating_add(PRICED_TOKENS - 1) / PRICED_TOKENS;
        NanoUsd::new(i64::try_from(nanos).unwrap_or(i64::MAX))
    }
}
