//! Describes the prices of a model for `haltgate budget prices show`.
//!
//! Each price is measured by pricing sample usage in the same way as a report, so that the
//! description cannot differ from what is charged.

use haltgate_conversions::agent::report::PriceDetails;
use haltgate_decision::NanoUsd;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1::ModelCall;
use haltgate_state_machine::row::price::{Prices, Quote, Tokens};
use haltgate_state_machine::{GuardPath, PriceSource};

use super::PriceTable;

/// The number of tokens in a sample. It is below the start of every long-context tier.
const SAMPLE: u64 = 1_000;
/// The number of samples in the million tokens that a price refers to.
const SAMPLES_PER_MILLION: i64 = 1_000;
/// The longest input for which tiers are listed.
const INPUT_MAX: u64 = 10_000_000;

impl PriceTable {
    /// Returns the prices of a model at the standard service tier. Without a guard path, only the
    /// table and the default fallback price apply.
    pub fn describe(&self, model: &str, provider: &str, path: Option<&GuardPath>) -> admin::PriceList {
        let details = PriceDetails {
            provider: provider.to_owned(),
            ..PriceDetails::default()
        };
        let price = |tokens| {
            let quote = self.price_usage(model, tokens, &details);
            let (cost, source) = match path {
                Some(path) => path.usage_cost(model, tokens, None, &quote),
                None => cost_without_guards(tokens, &quote),
            };
            (cost, source, quote)
        };
        let (_, source, quote) = price(Tokens {
            input: SAMPLE,
            output: SAMPLE,
            ..Tokens::default()
        });
        let mut tiers = Vec::new();
        let mut start = Some(0);
        while let Some(above) = start {
            let tier = measure_tier(above, |tokens| price(tokens).0);
            // A guard's prices are the same in every tier of the table.
            let is_repeated = |last: &admin::PriceTier| {
                admin::PriceTier {
                    above_input_tokens: above,
                    ..*last
                } == tier
            };
            if !tiers.last().is_some_and(is_repeated) {
                tiers.push(tier);
            }
            start = self.next_tier(model, provider, above);
        }
        let listed = quote.listed.unwrap_or_default();
        admin::PriceList {
            source: source.as_str().to_owned(),
            guard: match source {
                PriceSource::Guard(scope) => scope.to_string(),
                PriceSource::Table | PriceSource::Fallback | PriceSource::Provider | PriceSource::Fee => {
                    String::new()
                }
            },
            table: quote.table,
            table_provider: listed.provider,
            table_model: listed.model,
            tiers,
        }
    }

    /// Returns the input length above which the table's output price changes next.
    fn next_tier(&self, model: &str, provider: &str, above: u64) -> Option<u64> {
        let output_price = |input_tokens| {
            let call = ModelCall {
                input_tokens,
                provider: provider.to_owned(),
                ..ModelCall::default()
            };
            self.quote(model, &call).listed.map(|listed| listed.output_price)
        };
        let (mut same, mut different) = (above + 1, INPUT_MAX);
        let current = output_price(same);
        if output_price(different) == current {
            return None;
        }
        while same + 1 < different {
            let middle = same.midpoint(different);
            match output_price(middle) == current {
                true => same = middle,
                false => different = middle,
            }
        }
        Some(same)
    }
}

fn cost_without_guards(tokens: Tokens, quote: &Quote) -> (NanoUsd, PriceSource<'static>) {
    match &quote.listed {
        Some(listed) => (listed.tokens, PriceSource::Table),
        None => (
            Prices::default().other_models.cost(tokens, 0),
            PriceSource::Fallback,
        ),
    }
}

/// Measures the prices of a tier, as what a sample of each kind of token adds to a request.
fn measure_tier(above: u64, cost: impl Fn(Tokens) -> NanoUsd) -> admin::PriceTier {
    let base = Tokens {
        input: above + SAMPLE,
        ..Tokens::default()
    };
    let price = |tokens| {
        cost(tokens)
            .saturating_sub(cost(base))
            .nanos()
            .saturating_mul(SAMPLES_PER_MILLION)
    };
    let input = Tokens {
        input: base.input + SAMPLE,
        ..base
    };
    let written = Tokens {
        cache_write: SAMPLE,
        ..input
    };
    admin::PriceTier {
        above_input_tokens: above,
        input_nanos: price(input),
        cache_read_nanos: price(Tokens {
            cached: SAMPLE,
            ..input
        }),
        cache_write_nanos: price(written),
        cache_write_1h_nanos: price(Tokens {
            cache_write_long: SAMPLE,
            ..written
        }),
        output_nanos: price(Tokens {
            output: SAMPLE,
            ..base
        }),
    }
}
