//! Conversion of a guard's price tables.
//!
//! A guard's price tables give the cost of tools and of model tokens. In the `Setting` trait,
//! `read` parses message fields and `write` produces them.

use haltgate_protocol::guard_config::{check_length, parse_list, pattern, tool};
use haltgate_protocol::money;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::ValidationError;
use haltgate_state_machine::row::price::{ModelPrice, Prices, TokenPrice, ToolPrice};

use super::setting::Setting;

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
