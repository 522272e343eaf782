//! Chooses the price of a model's tokens from the [guards](crate::Guard) and the price table.
//!
//! The state machine does not read the price table, so a command carries what the table of the
//! proposing node says, as a [`Quote`].
//!
//! The operator's price is the one in the cluster's guards, and otherwise the cost that the provider
//! states, the table's price or the fallback price. An organization's own guards can only raise it,
//! because the organization could otherwise spend more than the operator has given it.

use haltgate_decision::NanoUsd;

use crate::guard::applicable_guards::GuardPath;
use crate::guard::inheritance::combine;
use crate::owner::Owner;
use crate::row::Guard;
use crate::row::guard::Setting;
use crate::row::price::{ListPrice, PRICED_TOKENS, Quote, TokenPrice, Tokens};
use crate::scope::GuardScope;

/// The highest prices that a model call can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ModelRate {
    /// The cost of the input tokens.
    pub input: NanoUsd,
    /// The price of a million output tokens.
    pub output_price: NanoUsd,
    /// Whether the model has no known price, so that the fallback price was used.
    pub is_fallback: bool,
}

/// Where the price of a model comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PriceSource<'p> {
    /// The price table.
    Table,
    /// The `model_prices` of this guard.
    Guard(&'p GuardScope),
    /// The `other_models` setting.
    Fallback,
    /// The cost that the provider stated in its response.
    Provider,
    /// Nothing had to be priced, because the report has only a fee.
    Fee,
}

impl PriceSource<'_> {
    /// Returns the name of the source in audit entries and in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Table => "table",
            Self::Guard(_) => "guard",
            Self::Fallback => "fallback",
            Self::Provider => "provider",
            Self::Fee => "fee",
        }
    }
}

/// The prices that one guard lists for a model.
struct GuardPrices<'p> {
    scope: &'p GuardScope,
    prices: Vec<TokenPrice>,
    /// Whether these are the operator's prices, which may be lower than those of the table.
    replaces_table: bool,
}

impl GuardPath {
    /// Returns the highest prices that a model call can have. `input` has the input tokens, and
    /// the most of them that may be written to a cache. Its other counts are ignored. `listed` is the
    /// table's price for that input.
    pub fn model_rate(
        &self,
        model: &str,
        input: Tokens,
        listed: Option<&ListPrice>,
        quote: &Quote,
    ) -> ModelRate {
        let prices = self.matching_prices(model, quote);
        let cost = |tokens, listed| self.token_cost(&prices, tokens, listed, quote);
        // The provider decides whether it writes to its cache, and that can be the cheaper case.
        let writes = [
            (0, 0),
            (input.cache_write, 0),
            (input.cache_write, input.cache_write_long),
        ];
        let costs = writes.map(|(cache_write, cache_write_long)| {
            let tokens = Tokens {
                input: input.input,
                cache_write,
                cache_write_long,
                ..Tokens::default()
            };
            cost(tokens, listed.map(|listed| listed.tokens)).0
        });
        let output = Tokens {
            output: PRICED_TOKENS,
            ..Tokens::default()
        };
        let (output_price, source) = cost(output, listed.map(|listed| listed.output_price));
        ModelRate {
            input: costs.into_iter().max().unwrap_or_default(),
            output_price,
            is_fallback: source == PriceSource::Fallback,
        }
    }

    /// Returns the cost of reported usage, and where its price comes from. `stated` is the cost that
    /// the provider stated, which takes the place of the price table. It is the real bill, so a
    /// guard's price can only raise it.
    pub fn usage_cost(
        &self,
        model: &str,
        tokens: Tokens,
        stated: Option<NanoUsd>,
        quote: &Quote,
    ) -> (NanoUsd, PriceSource<'_>) {
        let listed = stated.or(quote.listed.as_ref().map(|listed| listed.tokens));
        let (cost, source) = self.token_cost(&self.matching_prices(model, quote), tokens, listed, quote);
        // A guard has prices only for tokens, so it cannot replace the cost of a call without any.
        let is_guard_price =
            matches!(source, PriceSource::Guard(_)) && (tokens.input, tokens.output) != (0, 0);
        let cost = cost.saturating_add(quote.other_units);
        match stated {
            Some(stated) if !is_guard_price || stated > cost => (stated, PriceSource::Provider),
            Some(_) | None => (cost, source),
        }
    }

    /// Returns the prices of the enforced and suspended guards that list the model under any of its names.
    fn matching_prices(&self, model: &str, quote: &Quote) -> Vec<GuardPrices<'_>> {
        // A response often names a dated version of the model that a guard lists.
        let id = quote.listed.as_ref().map(|listed| listed.model.as_str());
        let names = [
            Some(model),
            id,
            quote.requested_model.as_deref(),
            quote.aliases.unprefixed.as_deref(),
        ];
        let mut names = Vec::from_iter(names.into_iter().flatten().map(str::to_ascii_lowercase));
        names.dedup();
        let matching = self.configured().map(|(scope, guard)| {
            let (mut prices, mut is_named) = (Vec::new(), false);
            for row in &guard.prices.models {
                let matches = |names: &[String]| names.iter().any(|name| row.model.matches_lowercase(name));
                let matches_name = matches(&names);
                is_named |= matches_name;
                // The other aliases can raise the price of the table, but do not replace it.
                if matches_name || matches(&quote.aliases.others) {
                    prices.push(row.price);
                }
            }
            let replaces_table = is_named && scope.owner() == Owner::Cluster;
            GuardPrices {
                scope,
                prices,
                replaces_table,
            }
        });
        matching.filter(|found| !found.prices.is_empty()).collect()
    }

    /// Returns the fallback price that would apply without the organization's own guards.
    fn cluster_fallback_price(&self) -> TokenPrice {
        let setters = self.configured().filter(|(scope, guard)| {
            scope.owner() == Owner::Cluster && guard.explicit_settings().contains(&Setting::other_models)
        });
        combine(setters).prices.other_models
    }

    /// Returns the cost of tokens whose cost in the price table is `in_table`.
    fn token_cost<'p>(
        &self,
        prices: &[GuardPrices<'p>],
        tokens: Tokens,
        in_table: Option<NanoUsd>,
        quote: &Quote,
    ) -> (NanoUsd, PriceSource<'p>) {
        let cost = |price: TokenPrice| price.cost(tokens, quote.surcharge_percent);
        let costs = prices
            .iter()
            .filter_map(|found| Some((found.prices.iter().copied().map(cost).max()?, found.scope)));
        let costs = Vec::from_iter(costs);
        let in_guard =
            |scope: &GuardScope, _: &Guard| Some(costs.iter().find(|(_, other)| *other == scope)?.0);
        let has_operator_price = prices.iter().any(|found| found.replaces_table);
        let highest = costs.iter().copied().max_by_key(|(cost, _)| *cost);
        let fallback = |guard: &Guard| cost(guard.prices.other_models);
        match (highest, in_table) {
            (Some((cost, scope)), Some(in_table)) if has_operator_price || cost >= in_table => {
                (cost, PriceSource::Guard(scope))
            }
            (_, Some(in_table)) => (in_table, PriceSource::Table),
            (Some((cost, scope)), None) => {
                let is_tenant_price = prices
                    .iter()
                    .all(|found| found.scope.owner() == Owner::Organization);
                let floor = is_tenant_price.then(|| {
                    self.cluster_fallback_price()
                        .cost(tokens, quote.surcharge_percent)
                });
                match self
                    .listed_price(in_guard, &Setting::other_models, fallback)
                    .max(floor)
                {
                    Some(minimum) if minimum > cost => (minimum, PriceSource::Fallback),
                    _ => (cost, PriceSource::Guard(scope)),
                }
            }
            (None, None) => (fallback(self.effective()), PriceSource::Fallback),
        }
    }
}
