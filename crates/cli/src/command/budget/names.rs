//! Finds the budget that a name on the command line refers to.

use haltgate_client::remote::Remote;
use haltgate_conversions::admin::budget::budget_id;
use haltgate_decision::{BudgetName, OrganizationId};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_state_machine::Owner;
use haltgate_state_machine::row::BudgetId;
use haltgate_terminal::CliError;
use tonic::Code;

use crate::args::{BudgetSelection, NamedBudget, RemoteArgs};
use crate::lookup::{self, Among};

/// The most budgets that an error suggests.
const SUGGESTIONS_MAX: usize = 5;

/// The purpose of a lookup. It determines whether [`find`] may use another budget with that name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Read,
    ChangeBalance,
    Delete,
}

/// Returns the ID that the name, `--org` and `--owner` specify.
fn id(args: &NamedBudget) -> Result<String, CliError> {
    if args.name.contains('/') {
        return Ok(args.name.clone());
    }
    let (organization, owner) = organization_and_owner(&args.selection, &args.remote)?;
    let name = BudgetName::parse(&args.name).map_err(CliError::usage)?;
    Ok(BudgetId {
        organization,
        owner,
        name,
    }
    .to_string())
}

/// Applies the defaults of `--org` and `--owner`.
pub fn organization_and_owner(
    selection: &BudgetSelection,
    remote: &RemoteArgs,
) -> Result<(Option<OrganizationId>, Owner), CliError> {
    let organization = match &selection.org {
        Some(name) => Some(OrganizationId::parse(name).map_err(CliError::usage)?),
        None => remote.own_organization(),
    };
    let owner = match (&organization, selection.owner.owner) {
        (Some(_), _) => selection.owner.resolve(remote),
        (None, Some(Owner::Organization)) => {
            return Err(CliError::usage("--owner organization requires --org"));
        }
        (None, _) => Owner::Cluster,
    };
    Ok((organization, owner))
}

/// Returns the ID of an existing budget and that budget, or else a scope. If the exact [`id`] does
/// not exist, the only other budget with that name can take its place.
pub async fn find(
    remote: &Remote,
    args: &NamedBudget,
    purpose: Purpose,
) -> Result<(String, Option<admin::Budget>), CliError> {
    let (id, selection) = (id(args)?, &args.selection);
    let Ok(wanted) = budget_id(&id) else {
        let among = if purpose == Purpose::Read {
            Among::All
        } else {
            Among::AllOrFail
        };
        return Ok((lookup::scope(remote, &id, among).await?, None));
    };
    if let Some(budget) = get(remote, &id).await? {
        return Ok((id, Some(budget)));
    }
    let mut others = list(remote, selection.org.as_deref()).await?;
    others.retain(|other| other.name == args.name);
    let fits = |other: &admin::Budget| match purpose {
        _ if selection
            .owner
            .owner
            .is_some_and(|owner| other.owner != owner.as_str()) =>
        {
            false
        }
        Purpose::Read => true,
        // A change for one organization must not reach a balance that all organizations share.
        Purpose::ChangeBalance => {
            other.owner == wanted.owner.as_str() && (wanted.organization.is_none() || other.balance.is_none())
        }
        Purpose::Delete => false,
    };
    let hint = match others.as_slice() {
        [only] if fits(only) => return Ok((only.id.clone(), Some(only.clone()))),
        [] => "`haltgate budget list` lists the budgets".to_owned(),
        _ => {
            let ids = others
                .iter()
                .take(SUGGESTIONS_MAX)
                .map(|other| format!("{} (owned by the {})", other.id, other.owner));
            format!(
                "use the ID of the budget that you mean: {}",
                Vec::from_iter(ids).join(", ")
            )
        }
    };
    Err(CliError::failure(format!("NOT_FOUND: {id} does not exist")).with_hint(hint))
}

/// Returns the ID for `budget set`, and whether that budget is new. If an organization has a budget
/// with this name, a forgotten `--org` must not create one that limits all organizations.
pub async fn find_or_new(remote: &Remote, args: &NamedBudget) -> Result<(String, bool), CliError> {
    let id = id(args)?;
    let is_new = get(remote, &id).await?.is_none();
    if !is_new || id != format!("budget/{}", args.name) {
        return Ok((id, is_new));
    }
    let mut others = list(remote, None).await?;
    others.retain(|other| other.name == args.name);
    match others.as_slice() {
        [] => Ok((id, true)),
        [only] if only.owner == Owner::Cluster.as_str() => Ok((only.id.clone(), false)),
        [first, ..] => Err(CliError::usage(format!(
            "the name {} is ambiguous, because {} exists",
            args.name, first.id
        ))
        .with_hint(format!(
            "select an organization with --org, or write {id} for a budget that covers all of them"
        ))),
    }
}

async fn get(remote: &Remote, id: &str) -> Result<Option<admin::Budget>, CliError> {
    let request = admin::BudgetsGetRequest {
        budget: id.to_owned(),
        page_size: 1,
        ..Default::default()
    };
    match remote.pool.call(&request, remote.timeout).await {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        response => Ok(response?.budget),
    }
}

pub async fn list(remote: &Remote, organization: Option<&str>) -> Result<Vec<admin::Budget>, CliError> {
    let request = admin::BudgetsListRequest {
        organization_id: organization.unwrap_or_default().to_owned(),
        ..Default::default()
    };
    Ok(remote.list(request).await?)
}
