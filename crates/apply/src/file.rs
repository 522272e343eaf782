//! The format of a configuration file, which has the same structure in TOML and JSON.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::marker::PhantomData;

use haltgate_decision::{AgentId, GuardId, Limit, NanoUsd, OrganizationId, Period};
use haltgate_state_machine::row::meter::{Meter, Unit};
use haltgate_state_machine::{Guard, GuardScope, Overlay};
use haltgate_wire::ValidationError;
use haltgate_wire::admin::meter::{self, format_time_zone, parse_time_zone};
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::shackle::v1::GuardConfig;
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::guard_order;
use crate::state::{Settings, State, field_path, guard_rows, invalid, invalid_at};

/// The syntax of a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syntax {
    /// A TOML document.
    Toml,
    /// An indented JSON object.
    Json,
}

/// The reason that settings cannot be formatted.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// TOML cannot represent a value.
    #[error(transparent)]
    Toml(#[from] toml::ser::Error),
    /// JSON cannot represent a value.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
struct File {
    #[serde(skip_serializing_if = "Option::is_none")]
    ceiling: Option<GuardConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    default: Option<GuardConfig>,
    #[serde(deserialize_with = "unique_keys")]
    organizations: BTreeMap<String, ScopeTable>,
}

/// An organization, an agent or a named guard. Only an organization can have `agents` and `guards`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
struct ScopeTable {
    #[serde(skip_serializing_if = "Option::is_none")]
    budget: Option<Amount>,
    #[serde(deserialize_with = "unique_keys", skip_serializing_if = "BTreeMap::is_empty")]
    meters: BTreeMap<String, MeterTable>,
    #[serde(skip_serializing_if = "Option::is_none")]
    guard: Option<GuardConfig>,
    #[serde(deserialize_with = "unique_keys", skip_serializing_if = "BTreeMap::is_empty")]
    agents: BTreeMap<String, ScopeTable>,
    #[serde(deserialize_with = "unique_keys", skip_serializing_if = "BTreeMap::is_empty")]
    guards: BTreeMap<String, ScopeTable>,
}

#[derive(PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct MeterTable {
    amount: Amount,
    period: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    unit: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    argument: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    time_zone: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tools: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    models: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    alerts: Vec<u32>,
}

#[derive(PartialEq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a number or a string")]
enum Amount {
    Integer(i64),
    Float(f64),
    Text(String),
}

/// Parses a file, and performs every check that does not depend on a cluster.
///
/// # Errors
/// Fails with the path of the first invalid field.
pub fn parse(text: &str) -> Result<State, ValidationError> {
    let file = deserialize(text)?;
    let mut state = State::new();
    for (scope, guard) in [
        (GuardScope::Ceiling, file.ceiling),
        (GuardScope::Default, file.default),
    ] {
        if guard.is_some() {
            add(
                &mut state,
                scope,
                ScopeTable {
                    guard,
                    ..ScopeTable::default()
                },
            )?;
        }
    }
    for (name, mut table) in file.organizations {
        let id = OrganizationId::parse(&name)
            .map_err(|error| invalid_at(format!("organizations.{name}"), error))?;
        let scope = GuardScope::Organization(id.clone());
        for (name, table) in std::mem::take(&mut table.agents) {
            let agent =
                AgentId::parse(&name).map_err(|error| invalid(&scope, &format!("agents.{name}"), error))?;
            add(&mut state, GuardScope::Agent(id.clone(), agent), table)?;
        }
        for (name, table) in std::mem::take(&mut table.guards) {
            let guard =
                GuardId::parse(&name).map_err(|error| invalid(&scope, &format!("guards.{name}"), error))?;
            add(&mut state, GuardScope::Named(id.clone(), guard), table)?;
        }
        add(&mut state, scope, table)?;
    }
    Ok(state)
}

fn deserialize(text: &str) -> Result<File, ValidationError> {
    fn with_path(error: serde_path_to_error::Error<impl Display>) -> ValidationError {
        invalid_at(error.path().to_string(), error.inner().to_string().trim_end())
    }
    // A TOML document cannot start with a brace.
    if text.trim_start().starts_with('{') {
        serde_json::from_str::<serde::de::IgnoredAny>(text)
            .map_err(|error| ValidationError::new("invalid JSON", error.to_string()))?;
        return serde_path_to_error::deserialize(&mut serde_json::Deserializer::from_str(text))
            .map_err(with_path);
    }
    let document = toml::Deserializer::parse(text)
        .map_err(|error| ValidationError::new("invalid TOML", error.to_string().trim_end()))?;
    serde_path_to_error::deserialize(document).map_err(with_path)
}

/// Deserializes a map and rejects duplicate keys, of which JSON would silently keep only the last.
fn unique_keys<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<BTreeMap<String, T>, D::Error> {
    struct UniqueKeys<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for UniqueKeys<T> {
        type Value = BTreeMap<String, T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a table whose keys are names")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
            let mut map = BTreeMap::new();
            while let Some((key, value)) = entries.next_entry::<String, T>()? {
                if map.insert(key.clone(), value).is_some() {
                    return Err(A::Error::custom(format!("duplicate key `{key}`")));
                }
            }
            Ok(map)
        }
    }

    input.deserialize_map(UniqueKeys(PhantomData))
}

fn add(state: &mut State, scope: GuardScope, table: ScopeTable) -> Result<(), ValidationError> {
    if !table.agents.is_empty() || !table.guards.is_empty() {
        return Err(invalid(
            &scope,
            "",
            "only an organization can have `agents` and `guards`",
        ));
    }
    // A named guard can get its account from an allocation instead.
    if table.budget.is_none() && !table.meters.is_empty() && scope.named().is_none() {
        return Err(missing_budget(&scope));
    }
    let mut settings = Settings {
        limit: table
            .budget
            .map(|budget| parse_limit(&scope, &budget.text()))
            .transpose()?,
        guard: table
            .guard
            .map(|config| parse_guard(&scope, &config))
            .transpose()?,
        ..Settings::default()
    };
    for (name, meter) in table.meters {
        let meter = meter
            .parse(&name)
            .map_err(|error| error.nested_in(&field_path(&scope, &format!("meters.{name}"))))?;
        settings.meters.insert(name, meter);
    }
    state.insert(scope, settings);
    Ok(())
}

/// Returns the error for meters that have no account.
pub(crate) fn missing_budget(scope: &GuardScope) -> ValidationError {
    invalid(
        scope,
        "budget",
        "is required with `meters`; use \"unlimited\" if only the meters should apply",
    )
}

fn parse_limit(scope: &GuardScope, text: &str) -> Result<Limit, ValidationError> {
    match (text, text.parse::<NanoUsd>()) {
        ("unlimited", _) => Ok(Limit::Unlimited),
        ("suspended", _) => Ok(Limit::Suspended),
        (_, Ok(amount)) if amount > NanoUsd::ZERO => {
            let exact = haltgate_wire::money::exact("budget", amount.nanos());
            exact
                .map(Limit::Amount)
                .map_err(|error| error.nested_in(&field_path(scope, "")))
        }
        _ => Err(invalid(
            scope,
            "budget",
            "must be a positive amount of US dollars, \"unlimited\" or \"suspended\"",
        )),
    }
}

fn parse_guard(scope: &GuardScope, config: &GuardConfig) -> Result<Guard, ValidationError> {
    let nested = |error: ValidationError| error.nested_in(&field_path(scope, "guard"));
    if config.version != 0 {
        return Err(nested(ValidationError::new(
            "version",
            "is assigned by the cluster; remove it",
        )));
    }
    let guard = haltgate_wire::guard_config::guard(config).map_err(nested)?;
    // The parent may exist only in the cluster, so the plan checks it.
    let without_parent = guard_order::command(
        scope,
        Guard {
            parent: None,
            ..guard.clone()
        },
    )?;
    guard_order::write(&mut Overlay::over(&guard_rows(&State::new())), &[without_parent])?;
    Ok(guard)
}

/// Formats a configuration as TOML or JSON that [`parse`] accepts.
///
/// # Errors
/// Fails if the syntax cannot represent a value.
pub fn format(state: &State, syntax: Syntax) -> Result<String, FormatError> {
    let mut file = File::default();
    for (scope, settings) in state {
        let guard = settings.guard_config();
        let Some(organization) = scope.organization() else {
            match scope {
                GuardScope::Ceiling => file.ceiling = guard,
                _ => file.default = guard,
            }
            continue;
        };
        let organization = file.organizations.entry(organization.to_string()).or_default();
        let table = match scope {
            GuardScope::Agent(_, agent) => organization.agents.entry(agent.to_string()).or_default(),
            GuardScope::Named(_, name) => organization.guards.entry(name.to_string()).or_default(),
            _ => organization,
        };
        table.guard = guard;
        table.budget = settings.limit.map(|limit| Amount::Text(limit.to_string()));
        table.meters = settings
            .meters
            .iter()
            .map(|(name, meter)| (name.clone(), MeterTable::new(meter)))
            .collect();
    }
    match syntax {
        Syntax::Json => serde_json::to_string_pretty(&file).map_err(FormatError::from),
        Syntax::Toml => toml::to_string(&file).map_err(FormatError::from),
    }
}

impl MeterTable {
    pub(crate) fn new(meter: &Meter) -> Self {
        let admin::Meter {
            tools,
            models,
            alerts,
            ..
        } = meter::message(meter);
        Self {
            amount: match meter.unit {
                Unit::Usd | Unit::Argument => Amount::Text(meter.unit.format(meter.amount)),
                Unit::Tokens | Unit::Calls => Amount::Integer(meter.amount),
            },
            period: meter.period.to_string(),
            argument: meter.argument.clone(),
            unit: matches!(meter.unit, Unit::Tokens | Unit::Calls).then(|| meter.unit.to_string()),
            time_zone: Some(format_time_zone(meter)).filter(|zone| zone != "UTC"),
            tools,
            models,
            alerts,
        }
    }

    fn parse(self, name: &str) -> Result<Meter, ValidationError> {
        let default_unit = if self.argument.is_some() {
            Unit::Argument
        } else {
            Unit::Usd
        };
        let unit = self
            .unit
            .as_deref()
            .map_or(Some(default_unit), Unit::from_name)
            .ok_or_else(|| ValidationError::new("unit", "must be usd, tokens or calls"))?;
        let period = Period::from_name(&self.period)
            .ok_or_else(|| ValidationError::new("period", "must be hour, day, week, month or total"))?;
        let (offset_minutes, time_zone) = parse_time_zone(self.time_zone.as_deref().unwrap_or("UTC"))?;
        let amount = match unit {
            Unit::Argument => Ok(meter::argument_limit(&self.amount.text())?),
            Unit::Usd => self
                .amount
                .text()
                .parse()
                .map(NanoUsd::nanos)
                .map_err(|_| "must be an amount of US dollars, such as 2.50"),
            Unit::Tokens | Unit::Calls => self.amount.text().parse().map_err(|_| "must be a whole number"),
        };
        meter::read(&admin::Meter {
            name: name.to_owned(),
            unit: meter::unit(unit).into(),
            period: meter::period(period).into(),
            amount: amount.map_err(|reason| ValidationError::new("amount", reason))?,
            offset_minutes,
            time_zone,
            tools: self.tools,
            models: self.models,
            alerts: self.alerts,
            argument: self.argument.unwrap_or_default(),
        })
    }
}

impl Amount {
    fn text(&self) -> String {
        match self {
            Self::Integer(number) => number.to_string(),
            Self::Float(number) => number.to_string(),
            Self::Text(text) => text.clone(),
        }
    }
}
