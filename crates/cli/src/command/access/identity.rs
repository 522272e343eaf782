//! `haltgate identity`: revokes and reinstates identities and certificates before they expire.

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
            // Also accept the full SPIFFE URI, which `pki inspect` prints.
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
            let response = Remote::open(&remote)?.call(request).await?;
            let missing = not_confirmed(&response.nodes, response.halt_epoch);
            report(output, &identity, true, &missing, response.log_index);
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
            let response = Remote::open(&remote)?.call(request).await?;
            if response.needs_second_approver {
                let message =
                    format!("{identity} is still revoked, because reinstating it requires a second user");
                return Err(CliError::new(ExitStatus::NeedsApproval, message)
                    .with_hint("ask a second authorized user to run the same command"));
            }
            let missing = not_confirmed(&response.nodes, response.halt_epoch);
            report(output, &identity, false, &missing, response.log_index);
            if !identity.starts_with("serial/") && !identity.starts_with("spki/") {
                output::warning(
                    "all certificates for this identity are valid again, including any that were stolen",
                );
                output::hint(
                    "revoke a stolen certificate by its `serial/HEX` (see `haltgate pki inspect`), or give its \
                     owner a new identity",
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

fn report(output: Output, identity: &str, revoked: bool, missing: &[u64], log_index: u64) {
    match output {
        Output::Json => output::outln!(
            "{}",
            json!({
                "identity": identity, "revoked": revoked, "log_index": log_index,
                "confirmed_by_all": missing.is_empty(), "not_confirmed_by": missing,
            })
        ),
        Output::Table => {
            let action = if revoked { "revoked" } else { "reinstated" };
            let missing: Vec<String> = missing.iter().map(u64::to_string).collect();
            let (style, extent) = match missing.as_slice() {
                [] => (Style::Good, " on every node".to_owned()),
                missing => (
                    Style::Bad,
                    format!(", but not yet confirmed by node {}", missing.join(", ")),
                ),
            };
            output::headline(style, &output::one_line(&format!("{identity} {action}{extent}")));
            if revoked {
                output::note(
                    "a misspelled name is not detected; compare it with `haltgate pki inspect FILE`",
                );
            }
        }
    }
}

fn row(revoked: &admin::RevokedIdentity) -> Value {
    json!({
        "identity": revoked.identity, "revoked_by": revoked.revoked_by, "revoked_at_ns": revoked.revoked_at_ns,
        "reason": revoked.reason, "two_person": revoked.two_person, "reinstate_requested_by": revoked.reinstate_requested_by,
    })
}
