//! The price table, which gives the list prices of language models.
//!
//! The table comes from the crate `genai-prices`, which computes with floating-point numbers and
//! can differ between nodes. The node that receives a request therefore looks up the price before
//! it proposes the command, and the command carries the result as a [`Quote`]. The state machine
//! combines the quote with the prices in the guards, using only integers.
//!
//! A retry is recognized by its usage and not by its quote, so it may reach a node with another
//! table.

mod price_list;
mod similar_models;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use genai_prices::{Calculator, PriceCalculation, PriceRequest, Usage};
use haltgate_decision::{Digest, ModelAliases, NanoUsd};
use haltgate_state_machine::row::price::{ListPrice, Quote, Tokens};
use haltgate_wire::agent::report::PriceDetails;
use haltgate_wire::proto::shackle::v1 as proto;

/// The version of the table that is compiled into the executable. It names the version of the
/// crate, and then that of the Python package from which the supplement was generated.
pub const BUILT_IN_VERSION: &str = "genai-prices-0.2.1+0.4.1";

/// The models that are newer than the crate. `scripts/generate/price-supplement` generates the file.
static SUPPLEMENT: LazyLock<Option<Calculator>> =
    LazyLock::new(|| Calculator::from_json(include_str!("prices/supplement.json")).ok());

/// The providers that are tried last, because the names of some of their models do not identify
/// them. Examples are `text-embedding-3-small` and `us.anthropic.claude-sonnet-4-6`.
const LAST_PROVIDERS: [&str; 2] = ["openai", "aws"];
/// The service tiers that cost the standard price unless the table lists another one.
const KNOWN_TIERS: [&str; 11] = [
    "",
    "auto",
    "batch",
    "default",
    "fast",
    "flex",
    "priority",
    "scale",
    "standard",
    "standard_only",
    "unspecified",
];
/// The cost of a web search by a model that is not in the table. It is the highest common price.
const FALLBACK_SEARCH_USD: f64 = 0.035;
const MILLION: u64 = 1_000_000;
/// The largest common context window in tokens, which the table often rounds down to a million.
const LARGE_CONTEXT_WINDOW: u64 = 1_050_000;

/// The list prices of language models.
#[derive(Debug)]
pub struct PriceTable {
    /// The table that was loaded from a file, or `None` for the built-in one.
    loaded: Option<Calculator>,
    version: String,
}

/// A price table file could not be loaded.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot load the price table {}: {reason}. The file must have the format of {}",
    path.display(),
    genai_prices::REMOTE_DATA_URL
)]
pub struct PriceTableError {
    path: PathBuf,
    reason: String,
}

impl PriceTable {
    /// Loads the table in a file, or the built-in table if there is no file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is not a valid table, or lists no models.
    pub fn load(file: Option<&Path>) -> Result<Self, PriceTableError> {
        let Some(path) = file else {
            return Ok(Self {
                loaded: None,
                version: BUILT_IN_VERSION.to_owned(),
            });
        };
        let error = |reason: String| PriceTableError {
            path: path.to_owned(),
            reason,
        };
        let json = std::fs::read(path).map_err(|cause| error(cause.to_string()))?;
        let loaded = Calculator::from_json(&json).map_err(|cause| error(cause.to_string()))?;
        if loaded
            .providers()
            .all(|provider| provider.models().next().is_none())
        {
            return Err(error("it lists no models".to_owned()));
        }
        let digest = Digest::sha256(&json);
        let hex: Vec<_> = digest
            .as_bytes()
            .iter()
            .take(8)
            .map(|byte| format!("{byte:02x}"))
            .collect();
        Ok(Self {
            loaded: Some(loaded),
            version: format!("sha256-{}", hex.concat()),
        })
    }

    /// Returns the highest list price that a model call can have. [`ListPrice::tokens`] is the cost
    /// of the input.
    pub fn quote(&self, model: &str, call: &proto::ModelCall) -> Quote {
        let options = Options::new(&call.price_context, &call.usage_details);
        let entry = self.find(model, &call.provider);
        let cost = entry.as_ref().and_then(|entry| {
            // A provider can answer a request for any tier at its standard tier.
            let mut contexts = options.contexts();
            if !contexts.contains(&Context::new()) {
                contexts.push(Context::new());
            }
            let costs = contexts
                .iter()
                .map(|context| entry.worst_case(call, &options, context));
            let cost = costs.flatten().reduce(Cost::max)?;
            (!cost.is_zero() || call.input_tokens == 0 || entry.is_free()).then_some(cost)
        });
        self.to_quote(model, entry.as_ref(), cost, &options)
    }

    /// Returns the list price of the usage in a report. [`ListPrice::tokens`] is the cost of all
    /// tokens.
    pub fn price_usage(&self, model: &str, tokens: Tokens, details: &PriceDetails) -> Quote {
        let options = Options::new(&details.context, &details.units);
        let entry = self.find(model, &details.provider);
        let cost = entry.as_ref().and_then(|entry| {
            let contexts = options.contexts();
            let costs = contexts
                .iter()
                .map(|context| entry.cost(tokens, &options, context));
            // If the table has no price for the reported units, the model counts as unlisted.
            let cost = costs.flatten().reduce(Cost::max)?;
            (!cost.is_zero() || entry.is_free()).then_some(cost)
        });
        self.to_quote(model, entry.as_ref(), cost, &options)
    }

    /// Returns the most input tokens that a model accepts. A model whose context window the table
    /// does not list is assumed to have a large one.
    pub fn context_window(&self, model: &str, provider: &str) -> u64 {
        // A request header can extend the listed window of Claude Sonnet 4.
        let entry = self
            .find(model, provider)
            .filter(|entry| !entry.id.contains("sonnet-4"));
        let listed = entry.and_then(|entry| {
            let provider = entry
                .calculator
                .providers()
                .find(|provider| provider.id() == entry.provider)?;
            provider
                .models()
                .find(|model| model.id() == entry.id)?
                .context_window()
        });
        listed
            .filter(|window| *window != MILLION)
            .unwrap_or(LARGE_CONTEXT_WINDOW)
    }

    /// Returns the other names of a model. There are none if the table does not list it.
    pub fn aliases(&self, model: &str, provider: &str) -> ModelAliases {
        self.find(model, provider)
            .map(|entry| entry.aliases(model))
            .unwrap_or_default()
    }

    fn to_quote(
        &self,
        model: &str,
        entry: Option<&Entry<'_>>,
        cost: Option<Cost>,
        options: &Options<'_>,
    ) -> Quote {
        let percent = options.surcharge_percent(model);
        let factor = 1.0 + f64::from(percent) / 100.0;
        let searches = options.details.get("web_searches").copied().unwrap_or(0);
        Quote {
            table: self.version.clone(),
            listed: entry.zip(cost).map(|(entry, cost)| ListPrice {
                provider: entry.provider.clone(),
                model: entry.id.clone(),
                tokens: round_up(cost.tokens * factor),
                output_price: round_up(cost.output_price * factor),
            }),
            other_units: round_up(
                cost.map_or(float(searches) * FALLBACK_SEARCH_USD, |cost| cost.other_units),
            ),
            surcharge_percent: percent,
            requested_model: None,
            aliases: entry.map(|entry| entry.aliases(model)).unwrap_or_default(),
        }
    }

    /// Returns the parts of the table, in the order in which they are searched.
    fn calculators(&self) -> impl Iterator<Item = &Calculator> {
        let main = self.loaded.as_ref().unwrap_or_else(|| Calculator::bundled());
        std::iter::once(main).chain(SUPPLEMENT.as_ref().filter(|_| self.loaded.is_none()))
    }

    fn find<'t>(&'t self, model: &'t str, provider: &str) -> Option<Entry<'t>> {
        self.calculators()
            .find_map(|calculator| Self::find_in(calculator, model, provider))
    }

    /// Finds a model. Gateways and frameworks add prefixes to its name, as in `openai/gpt-5`,
    /// `openai:gpt-5` and `models/gemini-2.5-pro`.
    fn find_in<'t>(calculator: &'t Calculator, model: &'t str, provider: &str) -> Option<Entry<'t>> {
        let lookup = |provider: Option<&str>, name: &'t str| {
            let usage = Usage::new();
            let mut request = PriceRequest::new(name, &usage);
            request.provider_id = provider;
            let found = calculator.calculate(&request).ok()?;
            Some(Entry {
                calculator,
                name,
                provider: found.provider_id,
                id: found.model_id,
            })
        };
        let provider = Some(provider).filter(|provider| !provider.is_empty());
        provider
            .and_then(|provider| lookup(Some(provider), model))
            .or_else(|| {
                let (prefix, name) = model.split_once(['/', ':'])?;
                lookup(Some(prefix), name)
            })
            .or_else(|| lookup(None, model))
            .or_else(|| lookup(None, model.rsplit_once(['/', ':'])?.1))
            .or_else(|| {
                LAST_PROVIDERS
                    .into_iter()
                    .find_map(|provider| lookup(Some(provider), model))
            })
    }
}

/// The options that select a variant of a model's prices in the table.
type Context<'r> = BTreeMap<&'r str, &'r str>;

/// The parts of a request or report that affect its price, apart from the token counts.
struct Options<'r> {
    context: Context<'r>,
    /// The units that have their own price. The counts are positive.
    details: BTreeMap<&'r str, u64>,
}

impl<'r> Options<'r> {
    fn new(
        context: impl IntoIterator<Item = (&'r String, &'r String)>,
        details: impl IntoIterator<Item = (&'r String, &'r u64)>,
    ) -> Self {
        let context = context
            .into_iter()
            .map(|(key, value)| (key.as_str(), value.as_str()));
        let details = details.into_iter().map(|(key, count)| (key.as_str(), *count));
        // The totals have their own fields, which a detail must not replace.
        let totals = [
            "input_tokens",
            "output_tokens",
            "cache_read_tokens",
            "cache_write_tokens",
        ];
        Self {
            context: context.collect(),
            details: details
                .filter(|(key, count)| *count > 0 && !totals.contains(key))
                .collect(),
        }
    }

    /// Returns the contexts whose highest price applies. The table gives an unknown service tier
    /// the standard price, but a new tier is usually a faster and more expensive one.
    fn contexts(&self) -> Vec<Context<'r>> {
        let mut given = self.context.clone();
        // A table that priced these options would charge for them a second time.
        given.retain(|key, _| !["speed", "inference_geo"].contains(key));
        let mut contexts = vec![given.clone()];
        if given
            .get("service_tier")
            .is_some_and(|tier| !KNOWN_TIERS.contains(tier))
        {
            for tier in ["default", "priority", "fast"] {
                given.insert("service_tier", tier);
                contexts.push(given.clone());
            }
        }
        contexts
    }

    /// Returns what Anthropic adds to token prices for its fast mode and for inference in a fixed
    /// region, neither of which is in the table. An unknown value counts as the expensive one.
    fn surcharge_percent(&self, model: &str) -> u32 {
        let is_set = |key, free: &[&str]| self.context.get(key).is_some_and(|value| !free.contains(value));
        let is_early_fast_model = || {
            let name = model.to_ascii_lowercase().replace('.', "-");
            name.contains("opus-4-6") || name.contains("opus-4-7")
        };
        let speed = match is_set("speed", &["", "standard"]) {
            true if is_early_fast_model() => 6,
            true => 2,
            false => 1,
        };
        let region = match is_set("inference_geo", &["", "global", "not_available"]) {
            true => 110,
            false => 100,
        };
        speed * region - 100
    }
}

/// A model that the table lists.
struct Entry<'t> {
    calculator: &'t Calculator,
    /// The name under which the model was found.
    name: &'t str,
    provider: String,
    id: String,
}

impl Entry<'_> {
    /// Returns the other names of this model, which the caller named `model`.
    fn aliases(&self, model: &str) -> ModelAliases {
        let prefixed = model
            .split_once(['/', ':'])
            .filter(|(prefix, _)| *prefix == self.provider);
        let unprefixed = prefixed.map(|(_, name)| name);
        // The IDs of a gateway have prefixes too, as in `anthropic/claude-sonnet-4.5`.
        let last_part = self.id.rsplit('/').next().unwrap_or_default();
        let qualified = format!("{}/{}", self.provider, self.id);
        let mut others =
            Vec::from([self.name.trim(), &self.id, last_part, &qualified].map(str::to_lowercase));
        others.retain(|name| name != model && Some(name.as_str()) != unprefixed);
        others.dedup();
        ModelAliases {
            unprefixed: unprefixed.map(str::to_owned),
            others,
        }
    }

    /// Returns the cost of a request's input, and the highest price that its output can have.
    fn worst_case(
        &self,
        call: &proto::ModelCall,
        options: &Options<'_>,
        context: &Context<'_>,
    ) -> Option<Cost> {
        // The length of the input selects the long-context tier of the output, too.
        let totals = [("input_tokens", call.input_tokens), ("output_tokens", MILLION)];
        let plain = self.calculate(totals, context)?;
        let with = |more: &[(&str, u64)]| self.calculate(totals.iter().chain(more).copied(), context);
        let writes = [
            ("cache_write_tokens", call.input_tokens),
            ("cache_write_1h_tokens", call.input_tokens),
        ];
        let lifetimes = match call.cache_write() {
            proto::CacheWrite::None => 0,
            proto::CacheWrite::Default => 1,
            proto::CacheWrite::Long => 2,
        };
        let written = (1..=lifetimes).filter_map(|count| with(writes.get(..count)?));
        let mut cost = Cost {
            tokens: written
                .map(|price| price.input_price)
                .fold(plain.input_price, f64::max),
            other_units: other_units(&plain),
            output_price: plain.output_price,
        };
        for (&key, &count) in &options.details {
            let count = match key.ends_with("_tokens") {
                // Any output token can be of the most expensive kind.
                true if key.starts_with("output_") => MILLION,
                true => count.min(call.input_tokens),
                false => count,
            };
            if let Some(price) = with(&[(key, count)]) {
                cost.tokens += (price.input_price - plain.input_price).max(0.0);
                cost.other_units += other_units(&price) - other_units(&plain);
                cost.output_price = cost.output_price.max(price.output_price);
            }
        }
        Some(cost)
    }

    /// Returns the cost of reported usage.
    fn cost(&self, tokens: Tokens, options: &Options<'_>, context: &Context<'_>) -> Option<Cost> {
        let totals = [("input_tokens", tokens.input), ("output_tokens", tokens.output)];
        let cache = [
            ("cache_read_tokens", tokens.cached),
            ("cache_write_tokens", tokens.cache_write),
            ("cache_write_1h_tokens", tokens.cache_write_long),
        ];
        let counts = totals.into_iter().chain(cache);
        let details = options.details.iter().map(|(key, count)| (*key, *count));
        if let Some(exact) = self.calculate(details.clone().chain(counts.clone()), context) {
            return Some(Cost::from(&exact));
        }
        // The details contradict each other, or do not say how they overlap. Each one then adds
        // what it costs more than plain tokens, and none is a discount.
        let plain = Cost::from(&self.calculate(totals, context)?);
        let mut cost = Cost::from(&self.calculate(counts, context)?);
        for detail in details.filter(|(key, _)| !key.starts_with("cache_write_")) {
            if let Some(price) = self.calculate(totals.into_iter().chain([detail]), context) {
                let price = Cost::from(&price);
                cost.tokens += (price.tokens - plain.tokens).max(0.0);
                cost.other_units += price.other_units - plain.other_units;
            }
        }
        Some(cost)
    }

    /// Returns whether the table has no price for any unit by which models are billed.
    fn is_free(&self) -> bool {
        let units = [
            "input_tokens",
            "output_tokens",
            "audio_seconds",
            "input_audio_seconds",
            "input_characters",
            "input_document_pages",
        ];
        let price = self.calculate(units.map(|unit| (unit, MILLION)), &Context::new());
        price.is_some_and(|price| price.total_price <= 0.0)
    }

    fn calculate<'k>(
        &self,
        counts: impl IntoIterator<Item = (&'k str, u64)>,
        context: &Context<'_>,
    ) -> Option<PriceCalculation> {
        let usage: Usage = counts
            .into_iter()
            .map(|(key, count)| (key, float(count)))
            .collect();
        let mut request = PriceRequest::new(self.name, &usage).with_provider_id(&self.provider);
        request.price_context = context.iter().map(|(key, value)| (*key, *value)).collect();
        self.calculator.calculate(&request).ok()
    }
}

/// Amounts in US dollars, before rounding.
#[derive(Clone, Copy)]
struct Cost {
    tokens: f64,
    other_units: f64,
    /// The price of a million output tokens that are not part of `tokens`.
    output_price: f64,
}

impl Cost {
    fn max(self, other: Self) -> Self {
        Self {
            tokens: self.tokens.max(other.tokens),
            other_units: self.other_units.max(other.other_units),
            output_price: self.output_price.max(other.output_price),
        }
    }

    fn is_zero(self) -> bool {
        self.tokens + self.other_units + self.output_price <= 0.0
    }
}

impl From<&PriceCalculation> for Cost {
    fn from(price: &PriceCalculation) -> Self {
        Self {
            tokens: price.input_price + price.output_price,
            other_units: other_units(price),
            output_price: 0.0,
        }
    }
}

/// Returns the cost of the units that are neither input nor output, such as web searches.
fn other_units(price: &PriceCalculation) -> f64 {
    (price.total_price - (price.input_price + price.output_price)).max(0.0)
}

#[expect(clippy::as_conversions, reason = "counts above 2^53 do not need to be exact")]
fn float(count: u64) -> f64 {
    count as f64
}

/// Rounds up to nano-USD. An excess of less than 0.0001 nano-USD is an error of floating-point
/// arithmetic, and is dropped so that a round price stays round.
#[expect(clippy::as_conversions, reason = "the conversion saturates")]
fn round_up(usd: f64) -> NanoUsd {
    NanoUsd::new((usd * 1e9 - 1e-4).ceil().max(0.0) as i64)
}

#[cfg(test)]
mod tests;
