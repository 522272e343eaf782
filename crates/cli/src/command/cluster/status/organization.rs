//! `haltgate status` for a user who belongs to an organization.
//!
//! Such a user may not query the nodes or their members. This summary therefore shows the state of
//! the organization, using only the lists that each of its roles may read.

use haltgate_client::remote::Remote;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1::{ApprovalStatus, SessionStatus};
use haltgate_terminal::CliError;
use haltgate_terminal::output::{self, Style, outln};
use serde_json::json;

use super::blocked;
use crate::args::Output;
use crate::command::guard::shadow;

pub async fn run(remote: &Remote, organization: &str, user: &str, output: Output) -> Result<(), CliError> {
    let (blocks, sessions, approvals) = tokio::try_join!(
        remote.call(admin::SessionsListBlockedRequest {}),
        remote.list(admin::SessionsListRequest::default()),
        remote.list(admin::ApprovalsListRequest::default()),
    )?;
    let shadow_scopes = shadow::list(remote).await?;
    let [active, paused, stale] =
        [SessionStatus::Active, SessionStatus::Paused, SessionStatus::Stale].map(|status| {
            sessions
                .iter()
                .filter(|session| session.status() == status)
                .count()
        });
    // The list also contains the approved calls that their agents have not made yet.
    let pending = approvals
        .iter()
        .filter(|approval| {
            !matches!(
                approval.status(),
                ApprovalStatus::Approved | ApprovalStatus::Modified
            )
        })
        .count();

    if output == Output::Json {
        let mut value = json!({
            "organization": organization, "identity": user, "pending_approvals": pending,
            "sessions": { "active": active, "paused": paused, "stale": stale },
        });
        output::add_fields(&mut value, blocked::json_fields(&blocks));
        output::add_fields(&mut value, json!({ "shadow_mode": shadow_scopes }));
        outln!("{value}");
        return Ok(());
    }
    let (style, state) = match blocks.blocks.is_empty() {
        true => (Style::Good, "healthy"),
        false => (Style::Bad, "some calls are blocked"),
    };
    output::headline(style, &format!("organization {organization}: {state}"));
    shadow::print_status(&shadow_scopes);
    blocked::print(&blocks);
    outln!("");
    let fields = json!({
        "identity": user, "pending_approvals": pending,
        "sessions": format!("{active} active, {paused} paused, {stale} stale"),
    });
    output.object(&fields, "identity sessions pending_approvals");
    Ok(())
}
