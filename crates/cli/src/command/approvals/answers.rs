//! `haltgate approvals remember`, `remembered` and `forget`, which manage remembered answers.

use std::io::IsTerminal as _;

use haltgate_client::remote::Remote;
use haltgate_client::request_id;
use haltgate_conversions::admin::answer::{Question, remember_request};
use haltgate_protocol::admin::display_subject;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_terminal::{CliError, output};
use serde_json::{Value, json};

use crate::args::{Output, RememberAnswers};
use crate::lookup;

/// Remembers the offer of a request for the default time, and approves the request if it is pending.
pub(super) async fn always(remote: &Remote, approval: &admin::Approval) -> Result<(), CliError> {
    submit(remote, approval, 0, "", true).await
}

pub(super) async fn remember(args: RememberAnswers, output: Output) -> Result<(), CliError> {
    let seconds = match args.lifetime.as_secs() {
        0 => return Err(CliError::usage("--for must be at least one second")),
        seconds => u32::try_from(seconds).unwrap_or(u32::MAX),
    };
    let remote = args.remote.connect_as_approver()?;
    let mut questions = Vec::new();
    for approval in &args.approvals {
        let id = lookup::approval(&remote, approval).await?;
        let latest = super::fetch(&remote, id, false).await?;
        questions.push(Question { latest, count: 1 });
    }
    if questions.is_empty() {
        let request = admin::ApprovalsListRequest {
            all: true,
            ..Default::default()
        };
        let approvals = remote.list(request).await?;
        let answers = load(&remote).await?;
        questions = Question::unanswered(approvals, &answers);
        let total = questions.len();
        questions.retain(|question| !args.all || is_included_in_all(question, &answers));
        if questions.len() < total {
            output::warning(&format!(
                "skipped {} of {total} questions because they were not approved or were revoked; omit --all to review them",
                total.saturating_sub(questions.len())
            ));
        }
        if questions.is_empty() {
            output.summary(
                json!([]),
                "there are no questions about unknown programs or tools to remember",
            );
        } else if !args.all {
            questions = choose(questions, &answers, output)?;
        }
    }
    for question in questions {
        // The review does not show the calls, so it approves none of them.
        submit(
            &remote,
            &question.latest,
            seconds,
            &args.reason,
            !args.approvals.is_empty(),
        )
        .await?;
        let offer = question.latest.offer.unwrap_or_default();
        let lifetime = match seconds % 86_400 {
            0 => format!("{}d", seconds / 86_400),
            _ => humantime::format_duration(args.lifetime).to_string(),
        };
        output.summary(
            json!({ "project": offer.project, "subjects": offer.subjects, "seconds": seconds }),
            output::one_line(&format!("allowed {offer} for {lifetime}")),
        );
    }
    Ok(())
}

/// Returns whether `--all` selects the question. It skips declined and revoked ones.
fn is_included_in_all(question: &Question, answers: &[admin::RememberedAnswer]) -> bool {
    question.was_approved() && !question.was_revoked(answers)
}

/// Lists the questions, and returns those that the user selects.
fn choose(
    mut questions: Vec<Question>,
    answers: &[admin::RememberedAnswer],
    output: Output,
) -> Result<Vec<Question>, CliError> {
    let rows = (1_usize..).zip(&questions).map(|(number, question)| {
        let offer = question.latest.offer.clone().unwrap_or_default();
        json!({
            "number": number, "allow": offer.display_subjects().join(", "), "project": offer.project,
            "caller": question.latest.requested_by, "asked": question.count,
            "approved": question.was_approved(), "revoked": question.was_revoked(answers),
            "approval": question.latest.approval_id,
        })
    });
    output.list(
        &Vec::from_iter(rows),
        "number allow project caller asked approved revoked approval",
    );
    if output == Output::Json || !std::io::stdin().is_terminal() {
        output::hint("nothing was remembered; name the approval requests to remember, or add --all");
        return Ok(Vec::new());
    }
    output::note(
        "type the numbers to allow, or `all` for those that were approved and not revoked, and press Enter",
    );
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).map_err(CliError::failure)?;
    if line.trim() == "all" {
        questions.retain(|question| is_included_in_all(question, answers));
        return Ok(questions);
    }
    let mut numbers = Vec::new();
    for word in line.replace(',', " ").split_whitespace() {
        let number = word
            .parse::<usize>()
            .ok()
            .filter(|number| (1..=questions.len()).contains(number));
        numbers.push(number.ok_or_else(|| {
            CliError::usage(format!(
                "{word:?} is not a number from the list, so nothing was remembered"
            ))
        })?);
    }
    let chosen = (1_usize..)
        .zip(questions)
        .filter(|(number, _)| numbers.contains(number));
    Ok(chosen.map(|(_, question)| question).collect())
}

async fn submit(
    remote: &Remote,
    approval: &admin::Approval,
    seconds: u32,
    note: &str,
    approve: bool,
) -> Result<(), CliError> {
    let mut request = remember_request(approval, request_id(), seconds).map_err(CliError::failure)?;
    note.clone_into(&mut request.note);
    remote.call(request.clone()).await?;
    if approve && super::is_open(approval) {
        request.request_id = request_id();
        request.set_decision(admin::ApprovalDecision::Approve);
        if let Err(error) = remote.call(request).await {
            output::warning(&format!(
                "the answer was remembered, but the waiting call was not approved: {error}"
            ));
        }
    }
    Ok(())
}

pub(super) async fn list(remote: &Remote, output: Output) -> Result<(), CliError> {
    let mut answers = load(remote).await?;
    answers.retain(|answer| !answer.revoked);
    answers.sort_by(|one, other| (&one.project, &one.subject).cmp(&(&other.project, &other.subject)));
    if output == Output::Table {
        for answer in &mut answers {
            answer.subject = display_subject(&answer.subject);
        }
    }
    let rows = Vec::from_iter(answers.iter().map(answer_json));
    output.list(&rows, "answer subject project caller remembered_by expires_at");
    Ok(())
}

pub(super) async fn forget(
    remote: &Remote,
    name: &str,
    reason: &str,
    output: Output,
) -> Result<(), CliError> {
    let mut answers = load(remote).await?;
    answers.retain(|answer| {
        !answer.revoked
            && (answer.answer_id == name
                || answer.subject == name
                || display_subject(&answer.subject) == name)
    });
    let [answer] = answers.as_slice() else {
        let count = if answers.is_empty() { "no" } else { "more than one" };
        let error = CliError::failure(format!("{count} remembered answer matches {name:?}"));
        return Err(error.with_hint("use an ID that `haltgate approvals remembered` prints"));
    };
    let request = admin::ApprovalsForgetAnswerRequest {
        request_id: request_id(),
        organization_id: answer.organization_id.clone(),
        answer_id: answer.answer_id.clone(),
        reason: reason.to_owned(),
    };
    remote.call(request).await?;
    let message = format!(
        "`{}` needs approval again in {}",
        display_subject(&answer.subject),
        answer.project
    );
    output.summary(answer_json(answer), output::one_line(&message));
    Ok(())
}

async fn load(remote: &Remote) -> Result<Vec<admin::RememberedAnswer>, CliError> {
    Ok(remote.list(admin::ApprovalsListAnswersRequest::default()).await?)
}

fn answer_json(answer: &admin::RememberedAnswer) -> Value {
    json!({
        "answer": answer.answer_id, "subject": answer.subject, "project": answer.project,
        "organization": answer.organization_id, "agent": answer.agent_id, "caller": answer.caller,
        "remembered_by": answer.remembered_by, "expires_at_ns": answer.expires_at_ns,
    })
}
