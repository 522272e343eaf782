//! `haltgate prices`: shows the price of a language model and the source of that price.

use haltgate_decision::NanoUsd;
use haltgate_local_node::local_node;
use haltgate_pipeline::prices::PriceTable;
use haltgate_state_machine::GuardScope;
use haltgate_terminal::output::{self, outln};
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use serde_json::{Value, json};

use crate::args::{Output, Prices, ShowPrices};
use crate::error::CliError;
use crate::results;

const COLUMNS: &str = "above_input_tokens input cache_read cache_write cache_write_1h output";

pub async fn run(Prices::Show(args): Prices, output: Output) -> Result<(), CliError> {
    let prices = fetch(&args).await?;
    let tiers = Vec::from_iter(prices.tiers.iter().map(tier_json));
    let mut value = json!({
        "model": args.model,
        "source": prices.source,
        "guard": prices.guard,
        "table": prices.table,
        "table_provider": prices.table_provider,
        "table_model": prices.table_model,
    });
    if output == Output::Json {
        output::add_fields(&mut value, json!({ "tiers": tiers }));
        outln!("{value}");
        return Ok(());
    }
    if prices.source == "fallback" {
        output::warning(&format!(
            "the price table {} has no token prices for {}",
            prices.table, args.model
        ));
        let table = PriceTable::load(args.table.as_deref()).map_err(CliError::usage)?;
        let similar = table.similar_models(&args.model);
        if !similar.is_empty() {
            output::hint(&format!("did you mean {}?", similar.join(" or ")));
        }
        output::hint("check the name, give --provider, or add the model to model_prices in a guard");
    }
    let source = match prices.source.as_str() {
        "table" => format!(
            "the price table {}, as {}/{}",
            prices.table, prices.table_provider, prices.table_model
        ),
        "guard" => format!("model_prices of the guard {}", prices.guard),
        _ => "the fallback price (other_models)".to_owned(),
    };
    output.object(&json!({ "model": args.model, "source": source }), "model source");
    outln!("\nUSD per million tokens:");
    results::table(&tiers, COLUMNS);
    Ok(())
}

async fn fetch(args: &ShowPrices) -> Result<admin::PriceList, CliError> {
    let provider = args.provider.clone().unwrap_or_default();
    let Some(remote) = args.remote() else {
        if args.agent.is_some() {
            let hint = "set HALTGATE_ENDPOINTS, HALTGATE_CA, HALTGATE_CERT and HALTGATE_KEY";
            return Err(CliError::usage("--agent requires a cluster").with_hint(hint));
        }
        let table = PriceTable::load(args.table.as_deref()).map_err(CliError::usage)?;
        return Ok(table.describe(&args.model, &provider, None));
    };
    let default_scope = if local_node::is_admin_certificate(&remote.cert) {
        local_node::AGENT_SCOPE.to_owned()
    } else {
        GuardScope::Default.to_string()
    };
    let request = admin::GuardsGetRequest {
        scope: args.agent.clone().unwrap_or(default_scope),
        effective: true,
        model: args.model.clone(),
        provider,
        ..Default::default()
    };
    let response = remote.connect()?.call(request).await;
    if response.is_err() && args.agent.is_none() {
        output::note("to see the list price without the cluster, add --built-in");
    }
    Ok(response?.prices.unwrap_or_default())
}

fn tier_json(tier: &admin::PriceTier) -> Value {
    let usd = |nanos| NanoUsd::new(nanos).to_string();
    json!({
        "above_input_tokens": tier.above_input_tokens,
        "input": usd(tier.input_nanos),
        "cache_read": usd(tier.cache_read_nanos),
        "cache_write": usd(tier.cache_write_nanos),
        "cache_write_1h": usd(tier.cache_write_1h_nanos),
        "output": usd(tier.output_nanos),
    })
}
