//! Gives a model one name for all providers, each of which has its own ID in the price table.

/// Suffixes that select a route or a release of the same model. Other text after a colon can name
/// a different model, as in `llama3:70b`.
const VARIANT_SUFFIXES: [&str; 9] = [
    "-latest",
    ":latest",
    ":batch",
    ":exacto",
    ":extended",
    ":floor",
    ":nitro",
    ":online",
    ":thinking",
];
/// The forms of a release date and of Amazon Bedrock's version. `#` matches a digit.
const RELEASE_SUFFIXES: [&str; 4] = ["-########", "-####-##-##", "-v#:#", "-#:#"];

/// Returns the name of a model's balance, which is in lowercase and has no provider, region,
/// release date or routing variant.
pub fn canonical_model(model: &str) -> String {
    let model = model.rsplit('/').next().unwrap_or_default();
    // In Bedrock's `deepseek.r1`, the vendor is part of the model's name and must be kept.
    let model = model.to_ascii_lowercase().replace("deepseek.", "deepseek-");
    let mut name = model.split('@').next().unwrap_or_default();
    while let Some(shorter) = without_prefix(name).or_else(|| without_suffix(name)) {
        name = shorter;
    }
    // Providers write the versions of Claude in different ways.
    match name.strip_prefix("claude-") {
        Some("4-opus") => "claude-opus-4".to_owned(),
        Some("4-sonnet") => "claude-sonnet-4".to_owned(),
        Some(_) => name.replace('.', "-").trim_end_matches("-0").to_owned(),
        None => name.to_owned(),
    }
}

/// Removes Bedrock's region or vendor. A dot after a digit belongs to a version, as in `gpt-4.1`.
fn without_prefix(name: &str) -> Option<&str> {
    let (prefix, rest) = name.split_once('.')?;
    (!prefix.ends_with(|last: char| last.is_ascii_digit())).then_some(rest)
}

fn without_suffix(name: &str) -> Option<&str> {
    VARIANT_SUFFIXES.iter().chain(&RELEASE_SUFFIXES).find_map(|form| {
        let (rest, suffix) = name.split_at_checked(name.len().checked_sub(form.len())?)?;
        let found = suffix
            .bytes()
            .map(|byte| if byte.is_ascii_digit() { b'#' } else { byte });
        found.eq(form.bytes()).then_some(rest)
    })
}
