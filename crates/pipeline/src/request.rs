//! Parses calls, and adds price quotes to calls and reports.
//!
//! The state machine does not read the price table, so each command carries the quote that it needs.

use haltgate_conversions::agent::ParsedPreExec;
use haltgate_conversions::agent::report::PriceDetails;
use haltgate_decision::AttributeValue;
use haltgate_inspect::redact::has_secret;
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_state_machine::command::{PostExec, Principal};

use crate::prices::PriceTable;

/// Parses a request for a verdict. A model call gets a quote for its highest possible price.
///
/// # Errors
/// Fails if the parameters are too large or a field is invalid.
pub fn parse_call<'m>(
    message: &'m proto::PreExecRequest,
    caller: Principal,
    prices: &PriceTable,
) -> Result<ParsedPreExec<'m>, RpcError> {
    haltgate_protocol::agent::check_params_size(&message.params_json)?;
    let mut request = haltgate_conversions::agent::pre_exec(message, caller)?;
    // Nothing can be erased from the audit log, so it gets only the digest of an apparent secret.
    for (name, value) in request
        .call
        .attribution
        .iter_mut()
        .flat_map(|supplied| &mut supplied.tags)
    {
        if has_secret(name.as_str(), value.as_str())
            && let Some(hashed) = AttributeValue::hashed(value.as_str())
        {
            *value = hashed;
        }
    }
    if let (Some(parsed), Some(model_call)) = (&mut request.call.model_call, &message.model_call) {
        parsed.quote = prices.quote(&message.model, model_call);
        request.call.model_aliases = parsed.quote.aliases.clone();
    } else if let Some(model) = &request.call.model {
        request.call.model_aliases = prices.aliases(model, "");
    }
    Ok(request)
}

/// The result of looking up the model that a report names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum ReportedModel {
    /// The report has a list price, or needs none.
    Priced,
    /// The table does not list the model. Continue with [`quote_requested_model`].
    Unlisted,
}

/// Resolves the model of a report, and adds the list price if the report has usage but no cost.
pub fn quote_report(report: &mut PostExec, details: &PriceDetails, prices: &PriceTable) -> ReportedModel {
    if let Some(usage) = report.usage.as_mut().filter(|usage| !usage.model.is_empty()) {
        usage.model_aliases = prices.aliases(&usage.model, &details.provider);
    }
    let tokens = report.tokens();
    let has_usage = (tokens.input, tokens.output) != (0, 0) || !details.units.is_empty();
    let needs_price = has_usage && report.actual.is_none();
    let Some(model) = report.model.as_ref().filter(|_| needs_price) else {
        return ReportedModel::Priced;
    };
    let quote = prices.price_usage(model, tokens, details);
    let found = match quote.listed {
        Some(_) => ReportedModel::Priced,
        None => ReportedModel::Unlisted,
    };
    report.usage.get_or_insert_default().quote = Some(Box::new(quote));
    found
}

/// Replaces the quote of a report with one for the model that the call requested.
pub fn quote_requested_model(
    report: &mut PostExec,
    details: &PriceDetails,
    prices: &PriceTable,
    requested: Option<String>,
) {
    if let Some(requested) = requested {
        let mut quote = prices.price_usage(&requested, report.tokens(), details);
        quote.requested_model = Some(requested);
        report.usage.get_or_insert_default().quote = Some(Box::new(quote));
    }
}
