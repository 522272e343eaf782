//! Conversion of the requests and responses of the `Budgets` service.

use haltgate_audit::Entry;
use haltgate_audit::facts::CallMetadata;
use haltgate_decision::{
    AgentId, Attribute, AttributeValue, BudgetName, DurationNs, GuardId, OrganizationId, Pattern, Period,
    SessionId, Timestamp, ToolName, Verdict,
};
use haltgate_protocol::agent::nanoseconds;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::validate::{
    ValidationError, bounded, id, max_items, optional, reject, text_or_empty, visible_name,
};
use haltgate_state_machine::budget::{BalanceView, normalized_value};
use haltgate_state_machine::command::{
    BalanceSelector, BudgetAction, BudgetSettings, ChangeBudget, Correction, Principal,
};
use haltgate_state_machine::query::BalanceFilter;
use haltgate_state_machine::row::budget::{Filter, Override, UNLIMITED, Unit};
use haltgate_state_machine::row::usage::Label;
use haltgate_state_machine::row::{BalanceKey, Budget, BudgetId, BudgetTarget};

use crate::admin::{REASON_BYTES_MAX, time_zone};
use crate::pagination::{self, Page};
use crate::request_fingerprint::Fingerprint;

/// The maximum length of a value, an amount or an argument's path.
const TEXT_BYTES_MAX: usize = 128;
/// The most items of a list. It bounds the size of a command, which the state machine validates.
const ITEMS_MAX: usize = 32;

/// Parses a `Budgets.Set` request.
pub fn set(message: &proto::BudgetsSetRequest, caller: Principal) -> Result<ChangeBudget, ValidationError> {
    let settings = message
        .settings
        .as_ref()
        .ok_or_else(|| ValidationError::new("settings", "is required"))?;
    let action = BudgetAction::Set(Box::new(parse_settings(settings)?));
    command(
        caller,
        &message.budget,
        action,
        &message.reason,
        &message.request_id,
    )
}

/// Parses a `Budgets.Delete` request.
pub fn delete(
    message: &proto::BudgetsDeleteRequest,
    caller: Principal,
) -> Result<ChangeBudget, ValidationError> {
    command(
        caller,
        &message.budget,
        BudgetAction::Delete,
        &message.reason,
        &message.request_id,
    )
}

/// Parses a `Budgets.Override` request.
pub fn set_override(
    message: &proto::BudgetsOverrideRequest,
    caller: Principal,
) -> Result<ChangeBudget, ValidationError> {
    if message.remove && (!message.amount.is_empty() || message.ttl_seconds > 0) {
        return reject("remove", "cannot be combined with `amount` or `ttl_seconds`");
    }
    if message.keep_temporary && message.ttl_seconds > 0 {
        return reject("keep_temporary", "cannot be combined with `ttl_seconds`");
    }
    let action = BudgetAction::Override {
        keeps_temporary: message.keep_temporary,
        balance: selector(&message.organization_id, &message.value)?,
        amount: (!message.remove).then(|| amount(&message.amount)).transpose()?,
        ttl: (message.ttl_seconds > 0).then(|| DurationNs::from_secs(message.ttl_seconds.into())),
    };
    command(
        caller,
        &message.budget,
        action,
        &message.reason,
        &message.request_id,
    )
}

/// Parses a `Budgets.Add` request.
pub fn add(message: &proto::BudgetsAddRequest, caller: Principal) -> Result<ChangeBudget, ValidationError> {
    let balance = selector(&message.organization_id, &message.value)?;
    let action = BudgetAction::Add(balance, amount(&message.amount)?);
    command(
        caller,
        &message.budget,
        action,
        &message.reason,
        &message.request_id,
    )
}

/// Parses a `Budgets.Correct` request. `verdict` is the audit entry that it names, if it names one.
pub fn correct(
    message: &proto::BudgetsCorrectRequest,
    verdict: Option<&Entry>,
    caller: Principal,
) -> Result<ChangeBudget, ValidationError> {
    super::required_reason(&message.reason)?;
    let mut correction = Correction {
        cost: (amount(&message.amount)?.parse())
            .or_else(|_| reject("amount", "must be a number of US dollars, such as -2.50"))?,
        tokens: message.tokens,
        releases_holds: message.release_holds,
        time: (message.time_ns != 0).then(|| Timestamp::from_nanos(message.time_ns.max(0).unsigned_abs())),
        ..Correction::default()
    };
    let organization = match verdict {
        Some(_) if correction.time.is_some() => {
            return reject("verdict_sequence", "cannot be combined with a time");
        }
        Some(entry) => describe_call(&mut correction, entry)?,
        None => organization(&message.organization_id)?
            .ok_or_else(|| ValidationError::new("organization_id", "is required unless a call is named"))?,
    };
    max_items("attributes", message.attributes.len(), ITEMS_MAX)?;
    for text in &message.attributes {
        set_attribute(&mut correction, text)?;
    }
    let action = BudgetAction::Correct(Box::new(correction));
    let target = format!("org/{organization}");
    command(caller, &target, action, &message.reason, &message.request_id)
}

/// Gives a correction the attributes and the time of a verdict, and returns its organization.
fn describe_call(correction: &mut Correction, entry: &Entry) -> Result<OrganizationId, ValidationError> {
    const FIELD: &str = "verdict_sequence";
    let Some(metadata) = CallMetadata::from_verdict(entry) else {
        let reason = "must be the number of a verdict; find it with `haltgate audit search --kind verdict`";
        return reject(FIELD, reason);
    };
    correction.tool = ToolName::parse(&entry.tool_name)
        .ok()
        .filter(|tool| !tool.is_model_call());
    // A denied model call can be charged, because an adapter may report it after sending it.
    let was_charged = entry.verdict == Some(Verdict::Allow) || correction.tool.is_none();
    if !was_charged && (correction.cost.nanos(), correction.tokens) != (0, 0) {
        return reject(FIELD, "names a call that was not allowed, and so was not charged");
    }
    correction.time = Some(entry.timestamp);
    correction.call = Some((id(FIELD, SessionId::parse(&entry.session_id))?, entry.call_number));
    correction.agent = Some(id(FIELD, AgentId::parse(&entry.agent_id))?);
    correction.attribution = entry
        .attribution
        .as_ref()
        .and_then(|text| text.parse().ok())
        .unwrap_or_default();
    correction.model = metadata.model.map(str::to_owned);
    id(FIELD, OrganizationId::parse(&entry.organization_id))
}

fn set_attribute(correction: &mut Correction, text: &str) -> Result<(), ValidationError> {
    const FIELD: &str = "attributes";
    let Some((name, value)) = text.split_once('=') else {
        return reject(FIELD, "must have the form ATTRIBUTE=VALUE, such as user=ada");
    };
    match attribute(FIELD, name)? {
        Attribute::Organization => return reject(FIELD, "cannot contain `org`; choose it with --org"),
        Attribute::Agent => correction.agent = Some(id(FIELD, AgentId::parse(value))?),
        Attribute::Guard => correction.guard = Some(id(FIELD, GuardId::parse(value))?),
        Attribute::Tool => correction.tool = Some(id(FIELD, ToolName::parse(value))?),
        Attribute::Model => correction.model = Some(short_text(FIELD, value)?),
        other => drop(
            correction
                .attribution
                .set(other, id(FIELD, AttributeValue::parse(value))?),
        ),
    }
    Ok(())
}

fn command(
    by: Principal,
    budget: &str,
    action: BudgetAction,
    reason: &str,
    request_id: &str,
) -> Result<ChangeBudget, ValidationError> {
    bounded("reason", reason, 0, REASON_BYTES_MAX)?;
    let fingerprint = Fingerprint::new("change_budget")
        .text(budget)
        .text(&action.to_string())
        .text(reason);
    Ok(ChangeBudget {
        by,
        target: target(budget)?,
        action,
        request: fingerprint.finish(request_id)?,
        reason: reason.to_owned(),
    })
}

/// Parses the field `budget` of a request.
pub fn target(text: &str) -> Result<BudgetTarget, ValidationError> {
    text.parse::<BudgetTarget>()
        .map_err(|error| ValidationError::new("budget", error.to_string()))
}

/// Parses the field `budget` of a request that does not accept a scope.
pub fn budget_id(text: &str) -> Result<BudgetId, ValidationError> {
    match target(text)? {
        BudgetTarget::Budget(id) => Ok(id),
        BudgetTarget::Scope(_) => reject(
            "budget",
            "must be the ID of a budget, such as org/ORG/budget/NAME",
        ),
    }
}

fn organization(text: &str) -> Result<Option<OrganizationId>, ValidationError> {
    optional("organization_id", text, OrganizationId::parse)
}

fn selector(organization_id: &str, value: &str) -> Result<BalanceSelector, ValidationError> {
    visible_name("value", value, 0, TEXT_BYTES_MAX)?;
    Ok(BalanceSelector {
        organization: organization(organization_id)?,
        value: Label::new(value),
    })
}

/// Checks the form of an amount. Its range and precision depend on the stored budget's unit.
fn amount(text: &str) -> Result<String, ValidationError> {
    let mut parts = text.trim_prefix('-').splitn(2, '.');
    if text != "unlimited"
        && !parts.all(|part| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit()))
    {
        return reject(
            "amount",
            "must be a number without a currency sign, such as 2.50, or unlimited",
        );
    }
    short_text("amount", text)
}

fn short_text(field: &'static str, text: &str) -> Result<String, ValidationError> {
    bounded(field, text, 1, TEXT_BYTES_MAX).map(|()| text.to_owned())
}

/// Parses the settings that a message contains.
pub fn parse_settings(message: &proto::BudgetSettings) -> Result<BudgetSettings, ValidationError> {
    fn if_set<T>(
        text: &str,
        parse: impl FnOnce(&str) -> Result<T, ValidationError>,
    ) -> Result<Option<T>, ValidationError> {
        (!text.is_empty()).then(|| parse(text)).transpose()
    }
    let one_of = |field, names: &str| ValidationError::new(field, format!("must be one of: {names}"));
    Ok(BudgetSettings {
        amount: if_set(&message.amount, amount)?,
        unit: if_set(&message.unit, |text| {
            Unit::from_name(text).ok_or_else(|| one_of("unit", "usd, tokens, calls"))
        })?,
        argument: if_set(&message.argument, |text| short_text("argument", text))?,
        period: if_set(&message.period, |text| {
            Period::from_name(text).ok_or_else(|| one_of("period", "minute, hour, day, week, month, total"))
        })?,
        time_zone: if_set(&message.time_zone, time_zone::parse)?,
        filter: message.filter.as_ref().map(filter).transpose()?,
        each: if_set(&message.each, |text| attribute("each", text))?,
        max_balances: Some(message.max_balances).filter(|max| *max > 0),
        alerts: message.alerts.as_ref().map(alerts).transpose()?,
        reserve_from: optional("reserve_from", &message.reserve_from, BudgetName::parse)?,
        is_strict: message.strict,
    })
}

fn attribute(field: &'static str, text: &str) -> Result<Attribute, ValidationError> {
    short_text(field, text)?
        .parse::<Attribute>()
        .map_err(|error| ValidationError::new(field, error.to_string()))
}

fn filter(message: &proto::BudgetFilter) -> Result<Filter, ValidationError> {
    let count = message
        .conditions
        .iter()
        .map(|condition| condition.values.len().max(1))
        .sum();
    max_items("where", count, ITEMS_MAX)?;
    let mut filter = Filter::new();
    for proto::BudgetCondition {
        attribute: name,
        values,
    } in &message.conditions
    {
        let attribute = attribute("where", name)?;
        let patterns = values
            .iter()
            .map(|text| match attribute {
                // A pattern for models or tools is matched against all of their spellings.
                Attribute::Model | Attribute::Tool => Pattern::parse(text),
                _ => Pattern::parse(&normalized_value(&attribute, text)),
            })
            .collect::<Result<_, _>>();
        let patterns = patterns.map_err(|error| ValidationError::new("where", format!("{name}: {error}")))?;
        if filter.insert(attribute, patterns).is_some() {
            return reject(
                "where",
                format!("names {name} twice; list its values together, as in {name}=a,b"),
            );
        }
    }
    Ok(filter)
}

fn alerts(message: &proto::BudgetAlerts) -> Result<Vec<u8>, ValidationError> {
    max_items("alerts", message.percentages.len(), ITEMS_MAX)?;
    // A value that overflows becomes 255, which the state machine rejects.
    let mut alerts = Vec::from_iter(
        message
            .percentages
            .iter()
            .map(|percent| u8::try_from(*percent).unwrap_or(u8::MAX)),
    );
    alerts.sort_unstable();
    Ok(alerts)
}

/// Parses a `Budgets.List` request.
pub fn list(
    message: &proto::BudgetsListRequest,
) -> Result<(Option<OrganizationId>, Page<BudgetId>), ValidationError> {
    let page = pagination::parse(message.page_size, &message.page_token, |token| {
        budget_id(token).ok()
    })?;
    Ok((organization(&message.organization_id)?, page))
}

/// Parses the fields that select balances or overrides.
pub fn balance_filter(
    organization_id: &str,
    search: &str,
    page_size: u32,
    page_token: &str,
) -> Result<BalanceFilter, ValidationError> {
    bounded("search", search, 0, TEXT_BYTES_MAX)?;
    let cursor = |token: &str| {
        token
            .split_once('/')
            .map(|(organization, value)| (Label::new(organization), Label::new(value)))
    };
    Ok(BalanceFilter {
        organization: organization(organization_id)?,
        search: search.to_owned(),
        page: pagination::parse(page_size, page_token, cursor)?,
    })
}

/// Formats the page token that [`balance_filter`] accepts.
pub fn page_token(next: Option<(Label, Label)>) -> String {
    text_or_empty(next.map(|(organization, value)| format!("{}/{}", organization.as_str(), value.as_str())))
}

/// Converts a budget to a message. `only_balance` is the balance of a budget without `each`.
pub fn message(budget: &Budget, only_balance: Option<&BalanceView>) -> proto::Budget {
    proto::Budget {
        id: budget.id.to_string(),
        name: budget.id.name.to_string(),
        organization_id: text_or_empty(budget.id.organization.as_ref()),
        owner: budget.id.owner.to_string(),
        settings: Some(settings(budget)),
        created_at_ns: nanoseconds(budget.created_at),
        has_matched: budget.has_matched,
        balance: only_balance.map(balance),
        overrides: budget.overrides,
    }
}

/// Converts all settings of a budget to a message.
pub fn settings(budget: &Budget) -> proto::BudgetSettings {
    let conditions = budget
        .filter
        .iter()
        .map(|(attribute, patterns)| proto::BudgetCondition {
            attribute: attribute.to_string(),
            values: patterns.iter().map(ToString::to_string).collect(),
        });
    proto::BudgetSettings {
        amount: budget.unit.format(budget.amount),
        unit: budget.unit.to_string(),
        argument: text_or_empty(budget.argument.as_ref()),
        period: budget.period.to_string(),
        time_zone: budget
            .time_zone
            .as_ref()
            .map_or("UTC", |zone| &zone.name)
            .to_owned(),
        filter: Some(proto::BudgetFilter {
            conditions: conditions.collect(),
        }),
        each: text_or_empty(budget.each.as_ref()),
        max_balances: budget.max_balances,
        alerts: Some(proto::BudgetAlerts {
            percentages: budget.alerts.iter().copied().map(u32::from).collect(),
        }),
        reserve_from: text_or_empty(budget.reserve_from.as_ref()),
        strict: Some(budget.is_strict),
    }
}

/// Converts a balance to a message.
pub fn balance(view: &BalanceView) -> proto::Balance {
    let (unit, row) = (view.unit(), &view.row);
    // A sum that has saturated must not read as `unlimited`.
    let sum = |amount: i64| unit.format(amount.min(UNLIMITED - 1));
    proto::Balance {
        budget: view.target().to_string(),
        organization_id: view.organization().to_owned(),
        value: view.value().to_owned(),
        unit: unit.to_string(),
        amount: unit.format(row.amount),
        spent: sum(row.spent),
        held: sum(row.all_holds()),
        reserved: sum(view.reserved),
        available: unit.format(if row.amount == UNLIMITED {
            UNLIMITED
        } else {
            view.available()
        }),
        estimated: sum(row.estimated),
        resets_at_ns: view.resets_at().map_or(0, nanoseconds),
        active_override: view
            .active_override
            .as_ref()
            .map(|active| override_message(unit, &view.key().cloned().unwrap_or_default(), active)),
        exhausted: view.exhaustion().is_some() || view.is_enforced() && view.unspent() <= 0,
        observed: row.is_observed,
    }
}

/// Converts an override to a message.
pub fn override_message(unit: Unit, key: &BalanceKey, row: &Override) -> proto::BudgetOverride {
    proto::BudgetOverride {
        organization_id: key.organization.as_str().to_owned(),
        value: key.value.as_str().to_owned(),
        amount: unit.format(row.amount),
        expires_at_ns: row.expires_at.map_or(0, nanoseconds),
        permanent_amount: row
            .expires_at
            .map_or(Some(row.amount), |_| row.replaced)
            .map(|amount| unit.format(amount))
            .unwrap_or_default(),
    }
}
