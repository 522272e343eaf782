//! `haltgate approvals watch`: shows approval requests as they arrive.
//!
//! In a terminal, it asks about one request at a time. Nothing else is printed while a question is
//! open, so a key always applies to the last request on the screen.

use std::time::Duration;

use futures::TryStreamExt as _;
use haltgate_client::remote::Remote;
use haltgate_client::request_id;
use haltgate_coding_agents::hook::{OpenPrompt, register_watcher};
use haltgate_conversions::admin::approval::secret_pointers;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::ApprovalDecision;
use haltgate_terminal::keys::Keys;
use haltgate_terminal::{CliError, output};
use serde_json::{Value, json};

use super::events::{Events, subscribe};
use super::{
    adapt_for_table, answers, approval_json, fetch, is_open, preview, send_decision, summary_line,
    warn_about_masks, warn_about_open_prompt, with_params,
};
use crate::args::{Output, RemoteArgs};

/// The fields of a question. The reason follows the parameters, so that they cannot push it off the
/// screen.
const FIELDS: &str = "approval requested_by subagent purpose params tool working_directory estimate_usd \
     exceeded_budget required_approvers reason rule_message findings";
/// Longer parameters may not fit on a screen of 80 by 24 characters with the other fields.
const SCREEN_BYTES: usize = 800;
/// A request is announced before its parameters are stored. The wait for them is limited, because an
/// agent may have sent only their hash.
const PARAMS_ATTEMPTS: usize = 100;
const PARAMS_INTERVAL: Duration = Duration::from_millis(100);
/// How long a hook usually needs to pass a new request to its coding agent.
const PROMPT_DELAY: Duration = Duration::from_millis(300);

pub async fn run(args: &RemoteArgs, output: Output) -> Result<(), CliError> {
    let remote = args.connect_as_approver()?;
    let events = subscribe(&remote).await?;
    match (output == Output::Table).then(Keys::open).flatten() {
        Some(keys) => {
            let _registration = args.is_local_admin().then(register_watcher);
            ask_about_each(&remote, events, keys).await
        }
        None => print_events(&remote, events, output).await,
    }
}

/// Prints the open requests, and then each change. An event without a request marks the end of the
/// initial list.
async fn print_events(remote: &Remote, mut events: Events<'_>, output: Output) -> Result<(), CliError> {
    while let Some(event) = events.try_next().await? {
        if let Some(approval) = event.approval {
            let approval = with_params(remote, approval).await;
            let line = format!("{} {}", summary_line(&approval), preview(&approval));
            output.summary(approval_json(&approval), line.trim_end());
        } else {
            let value = json!({ "initial_list_complete": true, "log_index": event.log_index });
            output.summary(value, "-- end of open requests; waiting for changes --");
        }
    }
    Ok(())
}

async fn ask_about_each(remote: &Remote, events: Events<'_>, mut keys: Keys) -> Result<(), CliError> {
    let mut queue = Queue {
        events,
        open: Vec::new(),
    };
    output::outln!("Waiting for approval requests. Press q to quit.");
    loop {
        let id = tokio::select! {
            id = queue.next_unshown() => id?,
            () = keys.wait_for_quit() => return Ok(()),
        };
        let approval = match fetch_with_params(remote, &id).await {
            Ok(approval) if is_open(&approval) => approval,
            Ok(_) => continue,
            Err(error) => {
                output::error(&error.context(format!("cannot show {}", output::one_line(&id))));
                continue;
            }
        };
        if let Some(prompt) = find_prompt(&id).await {
            output::outln!("Answer in the agent's own prompt: {prompt}");
            continue;
        }
        show(&approval);
        let (menu, choices) = menu(&approval);
        let key = tokio::select! {
            key = keys.choose(&menu, choices) => key,
            closed = queue.wait_until_closed(&id) => {
                closed?;
                output::outln!("This request was answered elsewhere or has ended.");
                continue;
            }
        };
        let Some(key) = key else { return Ok(()) };
        // With a login, the answer waits for a confirmation in the browser.
        tokio::select! {
                   result = answer(remote, &approval, key) => result.unwrap_or_else(|error| output::error(&error)),
                   () = keys.wait_for_quit(), if remote.pool.has_login() => {
        output::outln!("Stopped waiting for the confirmation.");
        return Ok(());
        }
               }
    }
}

async fn fetch_with_params(remote: &Remote, id: &str) -> Result<admin::Approval, CliError> {
    for _ in 1..PARAMS_ATTEMPTS {
        let approval = fetch(remote, id.to_owned(), false).await?;
        if !is_open(&approval) || !lacks_params(&approval) {
            return Ok(approval);
        }
        tokio::time::sleep(PARAMS_INTERVAL).await;
    }
    fetch(remote, id.to_owned(), false).await
}

/// Returns the prompt in which a coding agent asks about the request. Such a request stays open after
/// the user has declined it, so asking again would hold up the calls that are really waiting.
async fn find_prompt(id: &str) -> Option<OpenPrompt> {
    let find = || {
        OpenPrompt::list()
            .into_iter()
            .find(|prompt| prompt.approval == id)
    };
    if find().is_none() {
        tokio::time::sleep(PROMPT_DELAY).await;
    }
    find()
}

fn lacks_params(approval: &admin::Approval) -> bool {
    approval.params_json.is_empty() && !approval.params_hash.is_empty()
}

fn show(approval: &admin::Approval) {
    let mut row = approval_json(approval);
    adapt_for_table(&mut row);
    if approval.params_json.is_empty() {
        output::add_fields(&mut row, json!({ "params": preview(approval) }));
    }
    let has_value = |name: &&str| match row.get(*name) {
        None | Some(Value::Null) => false,
        Some(value) => value != "",
    };
    output::outln!("");
    Output::Table.object(
        &row,
        &Vec::from_iter(FIELDS.split(' ').filter(has_value)).join(" "),
    );
    warn_about_masks(&approval.approval_id, secret_pointers(approval));
    let length = approval.params_json.len();
    if length > SCREEN_BYTES {
        output::warning(&format!(
            "the parameters have {length} bytes, so scroll up to read them from the start"
        ));
    }
    warn_about_open_prompt(&approval.approval_id);
}

/// Returns the line that lists the answers, and their keys.
fn menu(approval: &admin::Approval) -> (String, &'static str) {
    // One key must not allow a call that the user has not seen.
    if lacks_params(approval) {
        return ("[n] reject  [s] skip  [q] quit".to_owned(), "ns");
    }
    let (always, choices) = match &approval.offer {
        Some(offer) => (output::one_line(&format!("[a] always allow {offer}  ")), "yans"),
        None => (String::new(), "yns"),
    };
    (
        format!("[y] allow once  {always}[n] reject  [s] skip  [q] quit"),
        choices,
    )
}

async fn answer(remote: &Remote, approval: &admin::Approval, key: char) -> Result<(), CliError> {
    let decision = match key {
        'y' => ApprovalDecision::Approve,
        'n' => ApprovalDecision::Reject,
        'a' => {
            answers::always(remote, approval).await?;
            output::outln!(
                "The answer is remembered. `haltgate approvals remembered` shows when it expires."
            );
            return Ok(());
        }
        _ => {
            output::outln!("The request stays open.");
            return Ok(());
        }
    };
    let request = admin::ApprovalsDecideRequest {
        request_id: request_id(),
        approval_id: approval.approval_id.clone(),
        decision: decision.into(),
        // The decision fails if the request is no longer the one that was shown.
        info_digest: approval.info_digest.clone(),
        ..Default::default()
    };
    send_decision(remote, request, Output::Table).await
}

/// The open requests, in the order of their arrival. The cluster limits their number.
struct Queue<'a> {
    events: Events<'a>,
    open: Vec<OpenRequest>,
}

struct OpenRequest {
    id: String,
    info_digest: Vec<u8>,
    is_shown: bool,
}

impl Queue<'_> {
    /// Waits for a request that has not been shown in its current form, and returns its ID.
    async fn next_unshown(&mut self) -> Result<String, CliError> {
        loop {
            if let Some(request) = self.open.iter_mut().find(|request| !request.is_shown) {
                request.is_shown = true;
                return Ok(request.id.clone());
            }
            self.receive().await?;
        }
    }

    async fn wait_until_closed(&mut self, id: &str) -> Result<(), CliError> {
        while self.open.iter().any(|request| request.id == id) {
            self.receive().await?;
        }
        Ok(())
    }

    /// Applies the next event. No event is lost if the future is dropped.
    async fn receive(&mut self) -> Result<(), CliError> {
        let event = self.events.try_next().await?;
        let event =
            event.ok_or_else(|| CliError::unavailable("the node has stopped sending approval requests"))?;
        let Some(approval) = event.approval else {
            return Ok(());
        };
        let is_other = |request: &OpenRequest| request.id != approval.approval_id;
        self.open.retain(|request| {
            is_other(request) || (is_open(&approval) && request.info_digest == approval.info_digest)
        });
        if is_open(&approval) && self.open.iter().all(is_other) {
            self.open.push(OpenRequest {
                id: approval.approval_id,
                info_digest: approval.info_digest,
                is_shown: false,
            });
        }
        Ok(())
    }
}
