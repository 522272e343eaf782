//! Conversion of a guard's price tables and per-tool overrides.
//!
//! A guard's price tables give the cost of tools and of model tokens, and an override sets limits
//! for particular tools. In the `Setting` trait, `read` parses message fields and `write` produces
//! them.

use haltgate_state_machine::ToolLimit;
use haltgate_state_machine::row::price::{ModelPrice, Prices, TokenPrice, ToolPrice};

use super::setting::Setting;
use super::{above_zero, check_length, parse_list, pattern, tool};
use crate::money;
use crate::proto::shackle::v1 as proto;
use crate::validate::ValidationError;

/// The `tool_prices`, `model_prices` and `other_models` fields of a `GuardConfig`.
type Tables = (
    Vec<proto::ToolPrice>,
    Vec<proto::ModelPrice>,
    Option<proto::TokenPrice>,
);

impl Setting<Tables> for Prices {
    fn read(
        _: &'static str,
        (tools, models, other_models): Tables,
        default: Self,
    ) -> Result<Self, ValidationError> {
        check_length("tool_prices", tools.len())?;
        check_length("model_prices", models.len())?;
        Ok(Self {
            tools: parse_list("tool_prices", &tools, |row| {
                Ok(ToolPrice {
                    tool: tool("tool", &row.tool)?,
                    cost: money::dollars("cost_usd", row.cost_usd)?,
                })
            })?,
            models: parse_list("model_prices", &models, |row| {
                let price = row
                    .price
                    .ok_or_else(|| ValidationError::new("price", "is required"))?;
                Ok(ModelPrice {
                    model: pattern("model", &row.model)?,
                    price: token_price(price).map_err(|invalid| invalid.nested_in("price"))?,
                })
            })?,
            other_models: match other_models {
                Some(price) => token_price(price).map_err(|invalid| invalid.nested_in("other_models"))?,
                None => default.other_models,
            },
        })
    }

    fn write(&self) -> Tables {
        let tool = |row: &ToolPrice| proto::ToolPrice {
            tool: row.tool.as_str().to_owned(),
            cost_usd: money::to_dollars(row.cost),
        };
        let model = |row: &ModelPrice| proto::ModelPrice {
            model: row.model.as_str().to_owned(),
            price: Some(to_token_price(row.price)),
        };
        (
            self.tools.iter().map(tool).collect(),
            self.models.iter().map(model).collect(),
            Some(to_token_price(self.other_models)),
        )
    }
}

fn token_price(price: proto::TokenPrice) -> Result<TokenPrice, ValidationError> {
    let optional = |field, usd: Option<f64>| usd.map(|usd| money::dollars(field, usd)).transpose();
    Ok(TokenPrice {
        input: money::dollars("input_usd", price.input_usd)?,
        output: money::dollars("output_usd", price.output_usd)?,
        cached_input: optional("cached_input_usd", price.cached_input_usd)?,
        cache_write: optional("cache_write_usd", price.cache_write_usd)?,
        cache_write_long: optional("cache_write_1h_usd", price.cache_write_1h_usd)?,
    })
}

fn to_token_price(price: TokenPrice) -> proto::TokenPrice {
    proto::TokenPrice {
        input_usd: money::to_dollars(price.input),
        output_usd: money::to_dollars(price.output),
        cached_input_usd: price.cached_input.map(money::to_dollars),
        cache_write_usd: price.cache_write.map(money::to_dollars),
        cache_write_1h_usd: price.cache_write_long.map(money::to_dollars),
    }
}

impl Setting<Vec<proto::ToolOverride>> for Vec<ToolLimit> {
    fn read(field: &'static str, wire: Vec<proto::ToolOverride>, _: Self) -> Result<Self, ValidationError> {
        check_length(field, wire.len())?;
        parse_list(field, &wire, |row| {
            let window = (row.window_duration_s, row.window_max_calls);
            Ok(ToolLimit {
                tool: tool("tool", &row.tool)?,
                max_repeat_calls: above_zero(row.max_repeat_calls),
                window: Setting::read("window_duration_s", window, None)?,
                // `ask` means that every call to the tool requires approval.
                ask: row.ask,
            })
        })
    }

    fn write(&self) -> Vec<proto::ToolOverride> {
        let row = |limit: &ToolLimit| {
            let (window_duration_s, window_max_calls) = limit.window.write();
            proto::ToolOverride {
                tool: limit.tool.as_str().to_owned(),
                max_repeat_calls: limit.max_repeat_calls.unwrap_or(0),
                window_duration_s,
                window_max_calls,
                ask: limit.ask,
            }
        };
        self.iter().map(row).collect()
    }
}
