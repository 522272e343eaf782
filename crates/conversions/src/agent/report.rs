//! Conversion of PostExec reports, in which an agent states the outcome and cost of a call.
//!
//! Other requests are rejected if a field is invalid. A report is different, because the tool has
//! already run: rejecting the report would only lose its cost. An invalid field is therefore
//! corrected or ignored, and the caller receives a warning. The exceptions are the fields that
//! identify the call, and those that keep a report from being applied twice or by another attempt.
//!
//! SP/1.0 defines the response as empty, so gRPC clients receive the warnings as metadata.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::breaker::session_limits::has_error_signal;
use haltgate_decision::{AttemptToken, Digest, Keyword, NanoUsd, RequestId};
use haltgate_protocol::agent::report::ERROR_MESSAGE_BYTES_MAX;
use haltgate_protocol::money;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::{ValidationError, is_visible, optional, parse_enum, reject};
use haltgate_state_machine::command::{Execution, PostExec, Principal, Usage};

use super::{LABEL_BYTES_MAX, above_zero, session_id};
use crate::request_fingerprint::{Fingerprint, optional_request};

/// The maximum number of distinct labels that are taken from one report. It is well above what a
/// session can store, so that labels which no guard defines do not displace the others.
pub const REPORT_LABELS_MAX: usize = 256;
/// The maximum number of `usage_details` that are taken from one report.
const USAGE_DETAILS_MAX: usize = 32;
/// The maximum number of `price_context` pairs that are taken from one report.
const PRICE_CONTEXT_MAX: usize = 8;
/// The maximum length in bytes of a provider, a usage key, and a key or value of a price context.
const PRICE_TEXT_BYTES_MAX: usize = 64;

/// A report, and a warning for each field that was corrected or ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedReport {
    /// The command for the state machine.
    pub report: PostExec,
    /// What the node needs to look up the price of the report's tokens.
    pub details: PriceDetails,
    /// The invalid fields, each with what was done about it.
    pub warnings: Vec<ValidationError>,
}

/// The parts of a report that affect its price, apart from the model and the token totals.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PriceDetails {
    /// The provider that served the call, or an empty string.
    pub provider: String,
    /// The options that select a price, such as `service_tier`.
    pub context: BTreeMap<String, String>,
    /// The positive counts of units that have their own price.
    pub units: BTreeMap<String, u64>,
}

impl PriceDetails {
    /// Returns each value as `KEY=VALUE`.
    fn pairs(&self) -> Vec<String> {
        let provider = (!self.provider.is_empty()).then(|| format!("provider={}", self.provider));
        let context = self.context.iter().map(|(key, value)| format!("{key}={value}"));
        let units = self.units.iter().map(|(key, count)| format!("{key}={count}"));
        provider.into_iter().chain(context).chain(units).collect()
    }
}

/// Parses a PostExec report.
///
/// # Errors
/// Fails if the report does not identify its session and call, if a partial report has no valid
/// request ID, or if a report that would release the hold has a malformed attempt token.
pub fn parse(
    message: &proto::PostExecNotification,
    caller: Principal,
) -> Result<ParsedReport, ValidationError> {
    let mut warnings = Warnings::default();
    let session = session_id(&message.session_id)?;
    // A report identifies its call either by the call's request ID or by its number.
    let call = optional("call_request_id", &message.call_request_id, RequestId::parse)?;
    if call.is_none() {
        above_zero("call_number", message.call_number)?;
    } else if message.call_number > 0 {
        warnings.add(
            "call_number",
            "ignored, because call_request_id identifies the call",
        );
    }
    let execution = execution(message, &mut warnings);
    let attempt = match optional("attempt", &message.attempt, AttemptToken::parse) {
        parsed if execution.has_run() => warnings.ignore_invalid(parsed).flatten(),
        parsed => parsed?,
    };
    let details = price_details(message, &mut warnings);
    let usage = usage(message, &details, &mut warnings);
    let (tokens_in, tokens_out) = token_totals(message, &usage, &details, &mut warnings);
    let (actual, is_priced) = cost(message, &mut warnings);
    let error_end = message.error_message.floor_char_boundary(ERROR_MESSAGE_BYTES_MAX);
    let mut report = PostExec {
        by: caller,
        session,
        call_number: if call.is_some() { 0 } else { message.call_number },
        actual,
        success: message.success && !matches!(execution, Execution::Aborted | Execution::Unknown),
        error_signal: has_error_signal(message.error_message.get(..error_end).unwrap_or_default()),
        partial: message.partial,
        request: None,
        tokens_in,
        tokens_out,
        model: is_priced.then(|| usage.model.clone()),
        result: result_hash(message, &mut warnings),
        call,
        labels: Some(labels(message, &mut warnings)).filter(|labels| !labels.is_empty()),
        usage: (usage != Usage::default()).then_some(usage),
        execution,
        attempt,
    };
    let request = optional_request(&message.request_id, || fingerprint(message, &report));
    report.request = match request {
        Ok(None) if message.partial => {
            let reason = "is required for a partial cost report, so that a retry is not charged twice";
            return reject("request_id", reason);
        }
        request if message.partial => request?,
        request => warnings.ignore_invalid(request).flatten(),
    };
    Ok(ParsedReport {
        report,
        details,
        warnings: warnings.0,
    })
}

#[derive(Default)]
struct Warnings(Vec<ValidationError>);

impl Warnings {
    fn add(&mut self, field: &'static str, reason: impl Into<String>) {
        self.0.push(ValidationError::new(field, reason));
    }

    /// Returns an amount that is 0 or more, and adds a warning for a negative one.
    fn ignore_negative(&mut self, field: &'static str, nanos: Option<i64>) -> Option<NanoUsd> {
        let mut amount = nanos.map(NanoUsd::new);
        if amount.take_if(|amount| amount.is_negative()).is_some() {
            self.add(field, "ignored, because it is negative");
        }
        amount
    }

    /// Returns a valid value, or adds a warning and returns `None`.
    fn ignore_invalid<T>(&mut self, parsed: Result<T, ValidationError>) -> Option<T> {
        let warn = |invalid: ValidationError| {
            self.0.push(ValidationError {
                reason: format!("ignored, because it {}", invalid.reason),
                field: invalid.field,
            });
        };
        parsed.map_err(warn).ok()
    }
}

fn execution(message: &proto::PostExecNotification, warnings: &mut Warnings) -> Execution {
    match warnings.ignore_invalid(parse_enum("execution", message.execution)) {
        // A report is never rejected, but an unknown value must not pass for a known outcome.
        None if !message.partial => Execution::Unknown,
        None | Some(proto::Execution::Completed) => Execution::Completed,
        Some(_) if message.partial => {
            warnings.add(
                "execution",
                "ignored, because a partial report leaves the call open",
            );
            Execution::Completed
        }
        Some(proto::Execution::NotStarted) => Execution::NotStarted,
        Some(proto::Execution::Paused) => Execution::Paused,
        Some(proto::Execution::Aborted) => Execution::Aborted,
        Some(proto::Execution::Unknown) => Execution::Unknown,
    }
}

/// Returns the reported cost, and whether the tokens are to be priced if there is none.
///
/// `cost_known` is a Haltgate extension, because SP/1.0 cannot distinguish an unknown cost from
/// zero. If it is absent and no cost is reported, the state machine computes the cost from the
/// token counts and the model's prices. Without token counts, it charges the amount that was
/// reserved. An invalid cost is unknown, and never zero.
fn cost(message: &proto::PostExecNotification, warnings: &mut Warnings) -> (Option<NanoUsd>, bool) {
    let warnings_before = warnings.0.len();
    let usd = message.actual_cost_usd;
    let rounded = match money::dollars("actual_cost_usd", usd) {
        Ok(amount) => Some(amount).filter(|amount| *amount != NanoUsd::ZERO),
        Err(_) if usd.is_finite() && usd > 1.0 => {
            warnings.add(
                "actual_cost_usd",
                "lowered to the largest amount that can be stored",
            );
            Some(NanoUsd::MAX)
        }
        Err(_) if usd.is_finite() && usd > 0.0 => {
            warnings.add("actual_cost_usd", "rounded up to 0.000000001 USD");
            Some(NanoUsd::new(1))
        }
        invalid => warnings.ignore_invalid(invalid),
    };
    let exact = warnings.ignore_negative("actual_cost_nanos", message.actual_cost_nanos);
    if rounded
        .zip(exact)
        .is_some_and(|(rounded, exact)| rounded != exact)
    {
        let reason = "differs from actual_cost_usd, so the higher amount was used";
        warnings.add("actual_cost_nanos", reason);
    }
    match (message.cost_known, rounded.max(exact)) {
        (Some(false), _) => (None, false),
        (Some(true), None) if warnings.0.len() > warnings_before || message.stated_cost_nanos.is_some() => {
            (None, true)
        }
        (Some(true), reported) => (Some(reported.unwrap_or(NanoUsd::ZERO)), false),
        (None, reported) => (reported, true),
    }
}

/// Returns the numbers of input and output tokens, raised so that each includes its parts. Some
/// model providers count cached tokens separately, which is evident if they exceed the input.
fn token_totals(
    message: &proto::PostExecNotification,
    usage: &Usage,
    details: &PriceDetails,
    warnings: &mut Warnings,
) -> (u64, u64) {
    let (mut input, mut output) = (message.tokens_in, message.tokens_out);
    let cache = usage.tokens_cached.saturating_add(usage.tokens_cache_write);
    if cache > input {
        let field = match usage.tokens_cached {
            0 => "tokens_cache_write",
            _ => "tokens_cached",
        };
        let reason = "added to tokens_in, which is too low; it should include cache reads and writes";
        warnings.add(field, reason);
        input = input.saturating_add(cache);
    }
    let before = (input, output);
    for (key, count) in details.units.iter().filter(|(key, _)| key.ends_with("_tokens")) {
        if key.starts_with("output_") {
            output = output.max(*count);
        } else if key.starts_with("input_") || key.starts_with("cache_") {
            input = input.max(*count);
        }
    }
    if (input, output) != before {
        let reason = "tokens_in or tokens_out was raised, because it should include these tokens";
        warnings.add("usage_details", reason);
    }
    (input, output)
}

/// Reads the provider, the price context and the usage details, within their limits.
fn price_details(message: &proto::PostExecNotification, warnings: &mut Warnings) -> PriceDetails {
    let is_name = |text: &str| {
        (1..=PRICE_TEXT_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
    };
    let mut details = PriceDetails::default();
    if message.provider.is_empty() || is_name(&message.provider) {
        details.provider.clone_from(&message.provider);
    } else {
        warnings.add(
            "provider",
            "ignored, because it is not 1 to 64 visible ASCII characters",
        );
    }
    let mut is_altered = false;
    let mut context = Vec::from_iter(
        message
            .price_context
            .iter()
            .filter(|(_, value)| !value.is_empty()),
    );
    // The options that can raise the price come first, so that others cannot displace them.
    context.sort_by_key(|&(key, _)| {
        (
            !["service_tier", "speed", "inference_geo"].contains(&key.as_str()),
            key,
        )
    });
    for (key, value) in context {
        if !is_name(key) || details.context.len() >= PRICE_CONTEXT_MAX {
            is_altered = true;
            continue;
        }
        // An unknown value has the highest price, whereas an absent one has the standard price.
        let value = if is_name(value) {
            value.as_str()
        } else {
            is_altered = true;
            "invalid"
        };
        details.context.insert(key.clone(), value.to_ascii_lowercase());
    }
    if is_altered {
        let reason = "some pairs were not used; the limit is 8 pairs of 1 to 64 visible ASCII characters";
        warnings.add("price_context", reason);
    }
    let units = BTreeMap::from_iter(message.usage_details.iter().filter(|(_, count)| **count > 0));
    let valid = units
        .iter()
        .filter(|(key, _)| is_name(key))
        .take(USAGE_DETAILS_MAX);
    details.units = valid.map(|(&key, &&count)| (key.clone(), count)).collect();
    if details.units.len() < units.len() {
        let reason = "some were ignored; the limit is 32 keys of 1 to 64 visible ASCII characters";
        warnings.add("usage_details", reason);
    }
    details
}

fn usage(message: &proto::PostExecNotification, details: &PriceDetails, warnings: &mut Warnings) -> Usage {
    let visible = message.model_used.chars().filter(|c| is_visible(*c));
    let mut model: String = visible.take(LABEL_BYTES_MAX).collect();
    model.truncate(model.floor_char_boundary(LABEL_BYTES_MAX));
    if model != message.model_used {
        let reason = format!("shortened to its visible characters and to at most {LABEL_BYTES_MAX} bytes");
        warnings.add("model_used", reason);
    }
    let duration_ms = u64::try_from(message.duration_ms);
    let duration_ms = duration_ms.map_err(|_| ValidationError::new("duration_ms", "is negative"));
    let unit = |key: &str| details.units.get(key).copied().unwrap_or(0);
    let long_writes = unit("cache_write_1h_tokens");
    let writes = long_writes.saturating_add(unit("cache_write_5m_tokens"));
    Usage {
        model,
        duration_ms: warnings.ignore_invalid(duration_ms).unwrap_or(0),
        tokens_cached: message.tokens_cached,
        tokens_cache_write: message
            .tokens_cache_write
            .max(writes)
            .max(unit("cache_write_tokens")),
        tokens_cache_write_long: long_writes,
        is_estimated: message.usage_estimated,
        details: details.pairs(),
        fee: warnings.ignore_negative("fee_nanos", Some(message.fee_nanos).filter(|fee| *fee != 0)),
        stated_cost: warnings.ignore_negative("stated_cost_nanos", message.stated_cost_nanos),
        ..Usage::default()
    }
}

fn result_hash(message: &proto::PostExecNotification, warnings: &mut Warnings) -> Option<Digest> {
    let result = Digest::from_slice(&message.result_hash);
    if result.is_none() && !message.result_hash.is_empty() {
        warnings.add(
            "result_hash",
            "ignored, because it is not a SHA-256 digest of 32 bytes",
        );
    }
    result
}

/// Returns the well-formed labels. A malformed label does not affect the others.
fn labels(message: &proto::PostExecNotification, warnings: &mut Warnings) -> BTreeSet<Keyword> {
    let (mut labels, mut malformed, mut has_excess) = (BTreeSet::new(), None, false);
    for text in &message.labels {
        match Keyword::parse(text) {
            Ok(label) if labels.len() < REPORT_LABELS_MAX => {
                labels.insert(label);
            }
            Ok(label) => has_excess |= !labels.contains(&label),
            Err(error) => malformed = Some(error.rule),
        }
    }
    if let Some(rule) = malformed {
        warnings.add(
            "labels",
            format!("some were ignored, because each label must be {rule}"),
        );
    }
    if has_excess {
        warnings.add("labels", format!("only the first {REPORT_LABELS_MAX} were used"));
    }
    labels
}

/// Computes the fingerprint that a retry of a report must match.
fn fingerprint(message: &proto::PostExecNotification, report: &PostExec) -> Fingerprint {
    let mut fingerprint = Fingerprint::new("post_exec")
        .number(message.call_number)
        .amount(report.actual)
        .flag(message.success)
        .flag(report.error_signal)
        .flag(message.partial)
        .number(message.tokens_in)
        .number(message.tokens_out)
        .text(&message.model_used)
        .bytes(&message.result_hash)
        .optional_text("labels", &message.labels.join(" "))
        .optional_text("attempt", &message.attempt);
    if message.tokens_cached > 0 {
        fingerprint = fingerprint.text("tokens_cached").number(message.tokens_cached);
    }
    if message.tokens_cache_write > 0 {
        fingerprint = fingerprint
            .text("tokens_cache_write")
            .number(message.tokens_cache_write);
    }
    if message.usage_estimated {
        fingerprint = fingerprint.text("usage_estimated");
    }
    if let Some(usage) = &report.usage {
        fingerprint = fingerprint.optional_text("details", &usage.details.join(" "));
        for (field, amount) in [("fee", usage.fee), ("stated_cost", usage.stated_cost)] {
            if amount.is_some() {
                fingerprint = fingerprint.text(field).amount(amount);
            }
        }
    }
    if report.execution != Execution::Completed {
        fingerprint = fingerprint.text("execution").text(report.execution.as_str());
    }
    // The cost is `None` in two cases: it must be computed from the token counts, or the agent
    // declared it unknown. The two are charged differently, so their fingerprints must differ.
    if message.cost_known == Some(false) && (message.tokens_in, message.tokens_out) != (0, 0) {
        fingerprint = fingerprint.text("unpriced");
    }
    match &report.call {
        Some(call) => fingerprint.text(call.as_str()),
        None => fingerprint,
    }
}
