//! Decides whether a scope on the command line means the cluster's guard or an organization's own.

use haltgate_protocol::proto::haltgate::admin::v1::GuardsGetRequest;
use haltgate_state_machine::row::level::needs_ownership;
use haltgate_state_machine::{GuardScope, Owner};
use haltgate_terminal::CliError;
use tonic::Code;

use crate::args::{OwnerArgs, RemoteArgs};

/// Returns the full scope of the guard that a command writes.
pub async fn to_write(scope: &str, owner: &OwnerArgs, remote: &RemoteArgs) -> Result<String, CliError> {
    // A user who is not an operator cannot create a guard.
    match remote.identity().is_some_and(|user| needs_ownership(&user)) {
        true => existing(scope, owner, remote).await,
        false => with_owner(scope, owner, remote),
    }
}

/// Returns the full scope of an existing guard. Without `--owner`, an organization's user gets the
/// cluster's guard if only that one exists.
pub async fn existing(scope: &str, owner: &OwnerArgs, remote: &RemoteArgs) -> Result<String, CliError> {
    let preferred = with_owner(scope, owner, remote)?;
    if owner.owner.is_none() && preferred != scope {
        let remote = remote.connect()?;
        for candidate in [&preferred, scope] {
            let request = GuardsGetRequest {
                scope: candidate.to_owned(),
                ..Default::default()
            };
            let result = remote.pool.call(&request, remote.timeout).await;
            // The command's own request reports any other error.
            if !result.is_err_and(|status| status.code() == Code::NotFound) {
                return Ok(candidate.to_owned());
            }
        }
    }
    Ok(preferred)
}

fn with_owner(text: &str, args: &OwnerArgs, remote: &RemoteArgs) -> Result<String, CliError> {
    // The node reports an invalid scope.
    let Ok(scope) = text.parse::<GuardScope>() else {
        return Ok(text.to_owned());
    };
    let scope = match scope.owner() {
        Owner::Cluster => scope.with_owner(args.resolve(remote)),
        Owner::Organization => scope,
    };
    if args.owner.is_some_and(|owner| owner != scope.owner()) {
        return Err(CliError::usage(format!(
            "invalid --owner: the guard {scope} always belongs to the {}",
            scope.owner()
        )));
    }
    Ok(scope.to_string())
}
