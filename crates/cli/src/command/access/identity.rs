//! `haltgate identity`: certificates that no longer count, whatever their time says.

use client::request_id;
use serde_json::{Value, json};
use wire::admin::halt_text::not_confirmed;
use wire::proto::haltgate::admin::v1 as admin;

use crate::args::{Identity, Output};
use crate::connection::Remote;
use crate::error::{CliError, ExitStatus};
use crate::output::{self, Style};

const COLUMNS: &str = "identity revoked_at revoked_by reason two_person reinstate_requested_by";

pub async fn run(command: Identity, output: Output) -> Result<(), CliError> {
    match command {
        Identity::Revoke {
            remote,
            identity,
            reason,
            two_person,
        } => {
            // As `pki inspect` prints it.
            let identity = match identity
                .strip_prefix("spiffe://")
                .and_then(|name| name.split_once('/'))
            {
                Some((_domain, path)) => path.to_owned(),
                None => identity,
            };
            let request = admin::IdentitiesRevokeRequest {
                request_id: request_id(),
                identity: identity.clone(),
                reason,
                two_person,
            };
            let answer = Remote::open(&remote)?.call(request).await?;
            let missing = not_confirmed(&answer.nodes, answer.halt_epoch);
            told(output, &identity, true, &missing, answer.log_index);
        }
        Identity::Reinstate {
            remote,
            identity,
            justification,
        } => {
            let request = admin::IdentitiesReinstateRequest {
                request_id: request_id(),
                identity: identity.clone(),
                justification,
            };
            let answer = Remote::open(&remote)?.call(request).await?;
            if answer.needs_second_approver {
                let waits = format!("{identity} stays cut off: another person has to restore it, too");
                return Err(CliError::new(ExitStatus::NeedsApproval, waits));
            }
            let missing = not_confirmed(&answer.nodes, answer.halt_epoch);
            told(output, &identity, false, &missing, answer.log_index);
            if !identity.starts_with("serial/") && !identity.starts_with("spki/") {
                output::note(
                    "every certificate of that name counts again, also one that was stolen: cut that off by its `serial/HEX` \
                     (`haltgate pki inspect`), or give its owner another name",
                );
            }
        }
        Identity::List { remote } => {
            let revoked = Remote::open(&remote)?
                .list(admin::IdentitiesListRequest::default())
                .await?;
            let rows: Vec<Value> = revoked.iter().map(row).collect();
            output::list(output, &rows, COLUMNS);
        }
    }
    Ok(())
}

fn told(output: Output, identity: &str, revoked: bool, missing: &[u64], log_index: u64) {
    match output {
        Output::Json => output::outln!(
            "{}",
            json!({
                "identity": identity, "revoked": revoked, "log_index": log_index,
                "confirmed_by_all": missing.is_empty(), "not_confirmed_by": missing,
            })
        ),
        Output::Table => {
            let done = if revoked { "cut off" } else { "accepted again" };
            let missing: Vec<String> = missing.iter().map(u64::to_string).collect();
            let (look, words) = match missing.as_slice() {
                [] if revoked => (
                    Style::Good,
                    format!(
                        "{identity}: cut off on every node, if that is its name: `haltgate pki inspect` shows it"
                    ),
                ),
                [] => (Style::Good, format!("{identity}: {done} on every node")),
                missing => (
                    Style::Bad,
                    format!(
                        "{identity}: {done}, but not confirmed yet by node {}",
                        missing.join(", ")
                    ),
                ),
            };
            output::headline(look, &output::one_line(&words));
        }
    }
}

fn row(revoked: &admin::RevokedIdentity) -> Value {
    json!({
        "identity": revoked.identity, "revoked_by": revoked.revoked_by, "revoked_at_ns": revoked.revoked_at_ns,
        "reason": revoked.reason, "two_person": revoked.two_person, "reinstate_requested_by": revoked.reinstate_requested_by,
    })
}
