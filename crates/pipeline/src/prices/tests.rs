//! Tests the list prices of calls and reports. The expected amounts are computed by hand from the
//! providers' price lists.

use haltgate_state_machine::row::price::{Quote, Tokens};
use haltgate_wire::agent::report::PriceDetails;
use haltgate_wire::proto::shackle::v1::{CacheWrite, ModelCall};

use super::{BUILT_IN_VERSION, PriceTable};

type Pairs<'p, T> = &'p [(&'p str, T)];

fn table() -> PriceTable {
    PriceTable::load(None).unwrap()
}

fn details(context: Pairs<'_, &str>, units: Pairs<'_, u64>) -> PriceDetails {
    PriceDetails {
        provider: String::new(),
        context: context
            .iter()
            .map(|&(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        units: units
            .iter()
            .map(|&(key, count)| (key.to_owned(), count))
            .collect(),
    }
}

/// Returns the total of a quote in nano-USD, with `output` tokens at its output price.
fn total(quote: &Quote, output: i64) -> Option<i64> {
    let listed = quote.listed.as_ref()?;
    Some(listed.tokens.nanos() + quote.other_units.nanos() + listed.output_price.nanos() * output / 1_000_000)
}

/// Prices the counts of input, cache reads, cache writes, long cache writes and output.
fn cost(model: &str, counts: [u64; 5], details: &PriceDetails) -> Option<i64> {
    let [input, cached, cache_write, cache_write_long, output] = counts;
    let tokens = Tokens {
        input,
        cached,
        cache_write,
        cache_write_long,
        output,
    };
    total(&table().price_usage(model, tokens, details), 0)
}

#[test]
fn built_in_version_names_the_locked_crate() {
    let version = BUILT_IN_VERSION.strip_prefix("genai-prices-").unwrap();
    let (version, _supplement) = version.split_once('+').unwrap();
    let lock = std::fs::read_to_string("../../Cargo.lock").unwrap();
    assert!(lock.contains(&format!("name = \"genai-prices\"\nversion = \"{version}\"")));
}

#[test]
fn supplement_prices_the_default_models_of_coding_agents() {
    for (model, input, output) in [
        ("claude-opus-5-6", 4, 20),
        ("anthropic/claude-opus-5-6", 4, 20),
        ("gpt-6.3-astra", 8, 40),
    ] {
        let prices = table().describe(model, "", None);
        let tier = prices.tiers.first().unwrap();
        let expected = (input * 1_000_000_000, output * 1_000_000_000);
        assert_eq!((tier.input_nanos, tier.output_nanos), expected, "{model}");
    }
}

#[test]
fn misspelled_model_has_suggestions() {
    let table = table();
    assert_eq!(
        table.similar_models("claude-sonet-4-5").first(),
        Some(&"claude-sonnet-4-5")
    );
    assert!(table.similar_models("my-private-model").is_empty());
}

#[test]
fn usage_has_its_list_price() {
    let (plain, million) = ([1_000, 0, 0, 0, 100], 1_000_000);
    let none = || details(&[], &[]);
    let option = |key, value| details(&[(key, value)], &[]);
    let unit = |key, count| details(&[], &[(key, count)]);
    let rows = [
        (
            "claude-opus-5",
            [million, 0, 0, 0, 100_000],
            none(),
            7_500_000_000,
        ),
        ("claude-opus-5", [1_000, 400, 300, 100, 0], none(), 3_950_000),
        ("claude-opus-5", plain, unit("web_searches", 2), 27_500_000),
        ("claude-opus-5", plain, option("speed", "standard"), 7_500_000),
        ("claude-opus-5", plain, option("speed", "fast"), 15_000_000),
        ("claude-opus-4-6", plain, option("speed", "fast"), 45_000_000),
        (
            "claude-opus-5",
            plain,
            option("inference_geo", "not_available"),
            7_500_000,
        ),
        ("claude-opus-5", plain, option("inference_geo", "us"), 8_250_000),
        ("gpt-5.4", [272_000, 0, 0, 0, 100], none(), 681_500_000),
        ("gpt-5.4", [272_001, 0, 0, 0, 100], none(), 1_362_255_000),
        ("gpt-5.4", plain, option("service_tier", "flex"), 2_000_000),
        ("gpt-5.4", plain, option("service_tier", "priority"), 8_000_000),
        ("gpt-5.4", plain, option("service_tier", "ultrafast"), 8_000_000),
        ("gpt-5.4", plain, unit("input_tokens", 1), 4_000_000),
        (
            "gemini-2.5-flash",
            plain,
            unit("input_audio_tokens", 500),
            900_000,
        ),
        // It is unknown how many of the audio tokens were cached, so all of them cost extra.
        (
            "gemini-2.5-flash",
            [1_000, 500, 0, 0, 0],
            unit("input_audio_tokens", 500),
            515_000,
        ),
        // One token costs 37.5 nano-USD.
        ("command-r7b", [1, 0, 0, 0, 0], none(), 38),
    ];
    for (model, counts, details, expected) in rows {
        assert_eq!(
            cost(model, counts, &details),
            Some(expected),
            "{model} {counts:?} {details:?}"
        );
    }
}

#[test]
fn model_is_found_under_the_names_that_clients_use() {
    let id = |model: &str, provider: &str| {
        let prices = table().describe(model, provider, None);
        format!("{}/{}", prices.table_provider, prices.table_model)
    };
    for (model, provider, expected) in [
        ("gpt-4o-2024-08-06", "", "openai/gpt-4o"),
        ("openai:gpt-4o", "", "openai/gpt-4o"),
        ("anthropic/claude-opus-5", "openai", "anthropic/claude-opus-5"),
        ("claude-opus-5", "google", "google/claude-opus-5"),
        ("claude-opus-5", "no-such-provider", "anthropic/claude-opus-5"),
        ("models/gemini-2.5-flash", "", "google/gemini-2.5-flash"),
        ("text-embedding-3-small", "", "openai/text-embedding-3-small"),
        ("no-such-model", "openai", "/"),
    ] {
        assert_eq!(id(model, provider), expected, "{model}");
    }
}

#[test]
fn usage_without_a_price_is_free_only_for_a_free_model() {
    let none = details(&[], &[]);
    assert_eq!(cost("whisper-1", [10, 0, 0, 0, 10], &none), None);
    assert_eq!(cost("text-embedding-3-small", [0, 0, 0, 0, 10], &none), None);
    assert_eq!(cost("google/gemma-3", [10, 0, 0, 0, 10], &none), Some(0));
}

#[test]
fn quote_covers_every_usage_that_the_request_allows() {
    let units = [
        ("input_audio_tokens", 100),
        ("output_audio_tokens", 100),
        ("web_searches", 3),
    ];
    for model in [
        "claude-sonnet-4-5",
        "gpt-5.4",
        "gpt-5.6-sol",
        "gpt-audio",
        "gemini-2.5-flash",
        "gemini-2.5-pro",
    ] {
        for tier in ["default", "flex", "priority", "new"] {
            for input in [1_000, 300_000] {
                let requested = details(&[("service_tier", tier)], &units);
                let call = ModelCall {
                    input_tokens: input,
                    cache_write: CacheWrite::Long.into(),
                    price_context: requested.context.clone().into_iter().collect(),
                    usage_details: requested.units.clone().into_iter().collect(),
                    ..ModelCall::default()
                };
                let held = total(&table().quote(model, &call), 500).unwrap();
                for (cached, write, long) in [(0, 0, 0), (input, 0, 0), (0, input, 0), (0, input, input)] {
                    for reported in [&requested, &details(&[], &units)] {
                        let charged = cost(model, [input, cached, write, long, 500], reported).unwrap();
                        assert!(charged <= held, "{model} {tier} {input}: {charged} > {held}");
                    }
                }
            }
        }
    }
}

#[test]
fn quote_uses_the_cache_write_rate_of_the_request() {
    for (cache_write, expected) in [
        (CacheWrite::None, 7_500_000),
        (CacheWrite::Default, 8_750_000),
        (CacheWrite::Long, 12_500_000),
    ] {
        let call = ModelCall {
            input_tokens: 1_000,
            cache_write: cache_write.into(),
            ..ModelCall::default()
        };
        assert_eq!(total(&table().quote("claude-opus-5", &call), 100), Some(expected));
    }
}

#[test]
fn description_lists_the_long_context_tier() {
    let tiers = table().describe("claude-sonnet-4-5", "", None).tiers;
    let rows = Vec::from_iter(tiers.iter().map(|tier| {
        let prices = [
            tier.input_nanos,
            tier.cache_read_nanos,
            tier.cache_write_nanos,
            tier.cache_write_1h_nanos,
            tier.output_nanos,
        ];
        (tier.above_input_tokens, prices.map(|nanos| nanos / 10_000_000))
    }));
    assert_eq!(
        rows,
        [
            (0, [300, 30, 375, 600, 1_500]),
            (200_000, [600, 60, 750, 1_200, 2_250])
        ]
    );
}

#[test]
fn table_is_loaded_from_a_valid_file_only() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let load = |json: &str| {
        std::fs::write(file.path(), json).unwrap();
        PriceTable::load(Some(file.path()))
    };
    assert!(load("{").is_err());
    assert!(load("[]").unwrap_err().to_string().contains("lists no models"));
    let model = r#"{"id": "new", "match": {"equals": "new"}, "prices": {"input_mtok": 2}}"#;
    let table = load(&format!(
        r#"[{{"id": "openai", "name": "O", "api_pattern": "o", "models": [{model}]}}]"#
    ))
    .unwrap();
    let prices = table.describe("new", "", None);
    assert_eq!(prices.tiers[0].input_nanos, 2_000_000_000);
    assert!(prices.table.starts_with("sha256-"), "{prices:?}");
    assert_eq!(table.describe("gpt-4o", "", None).source, "fallback");
}
