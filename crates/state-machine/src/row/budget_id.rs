//! The names of [budgets](crate::row::Budget) and of their [balances](crate::row::Balance).

use std::fmt;
use std::str::FromStr;

use haltgate_decision::{BudgetName, OrganizationId, SessionId, Timestamp};

use crate::owner::Owner;
use crate::row::usage::Label;
use crate::scope::{InvalidScope, ScopeId};

haltgate_decision::stored! {
    /// Identifies a budget. Its text form is `budget/NAME` or `org/ORG/budget/NAME` if the cluster
    /// owns it, and `org/ORG/own/budget/NAME` if the organization does.
    #[derive(PartialOrd, Ord, Hash)]
    pub struct BudgetId {
        /// The organization whose calls the budget counts, or `None` for all organizations.
        0 organization: Option<OrganizationId>,
        /// The owner. Each owner has separate names.
        1 owner: Owner,
        /// The name.
        2 name: BudgetName,
    }

    /// The target of a budget command.
    pub enum BudgetTarget {
        /// A budget.
        0 Budget(BudgetId),
        /// The balance of a session, or one for which a guard's `budget_usd` sets the amount.
        1 Scope(ScopeId),
    }

    /// Identifies a balance.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum BalanceId {
        /// The balance of a session, or one for which a guard's `budget_usd` sets the amount.
        0 Scope(ScopeId),
        /// A balance of a budget.
        1 Budget(BalanceKey),
    }

    /// Identifies one balance of a budget. Each period has new keys, so its start rewrites nothing.
    #[derive(PartialOrd, Ord, Hash, Default)]
    pub struct BalanceKey {
        /// The budget's [number](crate::row::Budget::number).
        0 budget: u64,
        /// The start of the period. It is zero for a row without a period.
        1 start: Timestamp,
        /// The organization, if the budget counts all organizations and has `each`. Otherwise empty.
        2 organization: Label,
        /// The value of the budget's `each` attribute. It is empty for the *shared balance*, which
        /// counts the values beyond `max_balances`, or all calls if the budget has no `each`.
        3 value: Label,
    }
}

impl BalanceId {
    /// Returns the ID of a session's balance.
    pub fn session(id: &SessionId) -> Self {
        Self::Scope(ScopeId::Session(id.clone()))
    }

    /// Returns whether this is the balance of a session.
    pub fn is_session(&self) -> bool {
        matches!(self, Self::Scope(ScopeId::Session(_)))
    }
}

impl BalanceKey {
    /// Returns the lowest key of a budget in the period that begins at `start`.
    pub fn first(budget: u64, start: Timestamp) -> Self {
        Self {
            budget,
            start,
            ..Self::default()
        }
    }

    /// Returns the scan bound that follows all keys of this budget and period.
    pub(crate) fn after_period(&self) -> Self {
        Self::first(self.budget, self.start.just_after())
    }

    /// Returns the key of the same value without a period.
    pub(crate) fn without_period(&self) -> Self {
        Self {
            start: Timestamp::ZERO,
            ..self.clone()
        }
    }

    /// Returns the key of the shared balance in the same period and organization.
    pub(crate) fn shared(&self) -> Self {
        Self {
            value: Label::default(),
            ..self.clone()
        }
    }
}

impl fmt::Display for BudgetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(organization) = &self.organization {
            write!(f, "org/{organization}/")?;
        }
        match self.owner {
            Owner::Cluster => write!(f, "budget/{}", self.name),
            Owner::Organization => write!(f, "own/budget/{}", self.name),
        }
    }
}

impl fmt::Display for BudgetTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Budget(id) => id.fmt(f),
            Self::Scope(id) => id.fmt(f),
        }
    }
}

impl FromStr for BudgetTarget {
    type Err = InvalidScope;

    fn from_str(text: &str) -> Result<Self, InvalidScope> {
        const FORMS: &str = "budget/NAME, org/ORG/budget/NAME, org/ORG/own/budget/NAME, session/SESSION, \
            org/ORG, org/ORG/agent/AGENT, org/ORG/guard/GUARD";
        let invalid = || InvalidScope::new(text, FORMS);
        let (organization, owner, name) = match *Vec::from_iter(text.split('/')) {
            ["budget", name] => (None, Owner::Cluster, name),
            ["org", organization, "budget", name] => (Some(organization), Owner::Cluster, name),
            ["org", organization, "own", "budget", name] => (Some(organization), Owner::Organization, name),
            ["org", _, "user", _] => return Err(invalid()),
            _ => return text.parse().map(Self::Scope).map_err(|_| invalid()),
        };
        Ok(Self::Budget(BudgetId {
            organization: organization
                .map(OrganizationId::parse)
                .transpose()
                .map_err(|_| invalid())?,
            owner,
            name: BudgetName::parse(name).map_err(|_| invalid())?,
        }))
    }
}
