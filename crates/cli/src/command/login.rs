//! `haltgate login`, `haltgate logout` and `haltgate whoami`.

use haltgate_connection::local_node::LocalNode;
use haltgate_connection::saved_login::{SavedLogin, normalize_url};
use haltgate_decision::NanoUsd;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_terminal::CliError;
use haltgate_terminal::output::{self, one_line, outln};
use serde_json::json;

use crate::args::{Login, Output, RemoteArgs};
use crate::command::budget::{balance_json, print_balances};
use crate::command::context;

/// The number of runs and denials in the tables of `whoami`. The JSON output has all of them.
const ROWS_SHOWN: usize = 5;

pub async fn login(args: Login, output: Output) -> Result<(), CliError> {
    let url = cluster_url(args.url)?.ok_or_else(|| {
        CliError::usage("the cluster's URL is missing").with_hint("run `haltgate login https://HOST`")
    })?;
    let login = Box::pin(SavedLogin::sign_in(&url, args.ca.as_deref())).await?;
    let value = json!({
        "url": url, "user": login.profile.user, "organization": login.profile.organization, "identities": login.profile.identities,
    });
    output.summary(
        value,
        one_line(&format!("signed in to {url} as {}", login.profile.user)),
    );
    if LocalNode::exists() && context::selected().as_ref() != Some(&url) {
        output::note(
            "existing hooks stay on the local node, which commands now reach only with `--context local`",
        );
        output::hint("to move them to the cluster, run `haltgate setup AGENT`");
    }
    context::select(&url)
}

pub async fn logout(url: Option<String>, output: Output) -> Result<(), CliError> {
    let Some(url) = cluster_url(url)? else {
        output.summary(json!({ "signed_out": false }), "you are not signed in");
        return Ok(());
    };
    SavedLogin::sign_out(&url).await?;
    context::deselect(&url)?;
    output.summary(
        json!({ "url": url, "signed_out": true }),
        format!("signed out of {url}"),
    );
    Ok(())
}

/// Returns the given URL, or else that of the selected login, or else that of the latest one.
fn cluster_url(given: Option<String>) -> Result<Option<String>, CliError> {
    context::check_outside_run()?;
    Ok(
        match given.or_else(|| context::selected().filter(|name| context::is_login(name))) {
            Some(url) => Some(normalize_url(&url)?),
            None => SavedLogin::most_recent()?.map(|login| login.url),
        },
    )
}

pub async fn whoami(remote: &RemoteArgs, output: Output) -> Result<(), CliError> {
    let Some(login) = &remote.login else {
        let (_, identity) = remote.credentials()?.name()?;
        let value =
            json!({ "identities": [identity], "certificate": remote.cert, "endpoints": remote.endpoints });
        output.object(&value, "identities certificate endpoints");
        return Ok(());
    };
    let account = remote
        .connect()?
        .call(admin::AccountGetRequest::default())
        .await?;
    let usd = |nanos: i64| NanoUsd::new(nanos).to_string();
    let spent = |usage: Option<admin::UsageRow>| usd(usage.map_or(0, |row| row.cost_nanos));
    let runs = Vec::from_iter(account.runs.iter().map(|run| {
        json!({
            "run": run.name, "session": run.session_id, "agent": run.agent_id, "status": run.status,
            "calls": run.calls, "cost_usd": usd(run.cost_nanos), "last_activity_ns": run.last_activity_ns,
        })
    }));
    let denials = Vec::from_iter(account.denials.iter().map(|denial| {
        json!({
            "denied_at_ns": denial.time_ns, "session": denial.session_id, "tool": denial.tool,
            "reason": denial.reason, "detail": denial.detail, "count": denial.count,
            "estimate_usd": usd(denial.estimate_nanos),
            "budget": denial.balance.as_ref().map(|balance| &balance.budget),
        })
    }));
    let value = json!({
        "url": login.url, "user": account.user, "organization": account.organization_id,
        "team": account.team, "agent": account.agent_id, "issuer": account.issuer,
        "identities": account.identities, "sign_in_due_ns": account.sign_in_due_ns,
        "spent_today_usd": spent(account.today), "spent_30_days_usd": spent(account.last_30_days),
        "balances": Vec::from_iter(account.balances.iter().map(balance_json)),
        "runs": runs, "denials": denials, "proxy_url": account.proxy_url,
    });
    output.object(
        &value,
        "url proxy_url user team identities spent_today_usd spent_30_days_usd",
    );
    if output == Output::Table {
        print_balances(&account.balances);
        for (mut rows, columns) in [
            (runs, "run status calls cost_usd last_activity"),
            (denials, "denied_at count tool reason budget estimate_usd detail"),
        ] {
            rows.truncate(ROWS_SHOWN);
            if !rows.is_empty() {
                outln!("");
                output.list(&rows, columns);
            }
        }
    }
    if !account.index_problem.is_empty() {
        output::note(&account.index_problem);
    }
    Ok(())
}
