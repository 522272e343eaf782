//! `haltgate explain`: what one entry was made from, for people.

use std::collections::BTreeMap;
use std::io::BufReader;
use std::path::Path;

use audit::facts::{CallMetadata, DecisionInputs};
use audit::replay::decide_again;
use audit::signed_command::{Proof, marks};
use audit::{Entry, Kind};
use decision::labels::Findings;
use decision::{Digest, Rule, hex};
use machine::Guard;
use serde_json::{Value, json};
use wire::guard_config::guard_config;
use wire::proto::haltgate::admin::v1::GuardsListRequest;
use wire::proto::haltgate::audit::v1::AuditGetEntryRequest;

use crate::args::{Explain, Output};
use crate::connection::Remote;
use crate::error::{CliError, file_error};
use crate::export::Line;
use crate::output::{self, Style};

const FIELDS: &str = "sequence kind time by signed organization agent session tool verdict reason rule why noticed matched \
     all_reasons detail policy_digest";

type Guards = BTreeMap<Digest, Guard>;

pub async fn run(args: Explain, output: Output) -> Result<(), CliError> {
    let sequence = args.sequence;
    let mut guards = Guards::new();
    let entry = match (&args.file, &args.remote) {
        (Some(path), _) => find(path, sequence, &mut guards)?,
        (None, Some(remote)) => fetch(&Remote::open(remote)?, sequence, &mut guards).await?,
        (None, None) => return Err(CliError::usage("name a cluster, or a --file")),
    };
    let unreadable = || {
        wrong(format!(
            "entry {sequence}: its facts are damaged, or of a newer release"
        ))
    };
    let facts = audit::facts::lines(&entry).ok_or_else(unreadable)?;
    let guard = entry
        .guard_body()
        .map(|body| Guard::from_body(body).ok_or_else(unreadable));
    let guard = guard.transpose()?.as_ref().map(guard_config);
    let again = (entry.kind == Kind::Verdict && entry.facts.is_some()).then(|| decide_again(&entry));
    let decision = again.iter().flatten().next().map(|(decision, _)| decision);
    let facts = Value::from_iter(facts.into_iter().filter(|(name, _)| name != "rules"));
    let about = DecisionInputs::of(&entry).unwrap_or_default().about;
    let rules = matched(&entry, &about, &guards);
    let noticed = Findings {
        signals: about.signals,
        labels: about.labels,
    };
    let why = decision.map(|it| match (it.rule, facts.get("exceeded_meter")) {
        (Rule::R5 | Rule::R5b | Rule::Q1 | Rule::Q2, Some(_)) => {
            "An account or a meter has too little left: see the facts."
        }
        _ => it.reason.text(),
    });
    // As the entry has it: `audit verify` checks it.
    let proof = entry.signed_command.as_deref().and_then(Proof::parse);
    let signed = proof.and_then(|proof| {
        let how = if proof.signed.len() > 1 {
            "in a browser, for"
        } else {
            "with"
        };
        let serial = marks(proof.certificates.first()?).into_iter().next()?;
        Some(format!(
            "{} {how} the certificate {serial}",
            proof.signed.last()?.0.order.verb
        ))
    });
    let shown = json!({
        "sequence": sequence, "kind": entry.kind.as_str(), "time_ns": entry.timestamp.nanos(),
        "by": entry.operator_id, "organization": entry.organization_id, "agent": entry.agent_id,
        "session": entry.session_id, "tool": entry.tool_name, "verdict": entry.verdict.map(|it| it.as_str()),
        "reason": entry.reason, "all_reasons": entry.all_reasons, "detail": entry.detail,
        "rule": decision.map(|it| format!("{:?}", it.rule)), "why": why,
        "signed": signed,
        "noticed": noticed.to_string(), "matched": rules,
        "policy_digest": hex(&entry.policy_digest), "facts": facts, "guard": guard,
    });
    let nothing = [json!(null), json!(""), json!([])];
    let says = |field: &&str| shown.get(field).is_none_or(|value| !nothing.contains(value));
    output::object(
        output,
        &shown,
        &Vec::from_iter(FIELDS.split(' ').filter(says)).join(" "),
    );
    match guard {
        _ if output == Output::Json => {}
        Some(guard) => output::outln!("\n{}", toml::to_string(&guard).map_err(wrong)?.trim_end()),
        None if entry.facts.is_none() => output::outln!("\nThis entry has no facts."),
        None => {
            output::headline(Style::Heading, "\nFacts (what is not named was unset)");
            output::object(output, &facts, "");
        }
    }
    match again {
        Some(Err(how)) => Err(wrong(format!("entry {sequence}: {how}"))),
        Some(Ok(_)) | None => Ok(()),
    }
}

/// The rules that matched, or could not be judged: by their ids, or by their numbers where their guard is not at hand.
fn matched(entry: &Entry, about: &CallMetadata<'_>, guards: &Guards) -> Vec<String> {
    let only = Digest::from_slice(&entry.policy_digest);
    let mut said = Vec::new();
    for (digest, hits) in about.guards.iter().chain(&only).zip(&about.rules) {
        for place in
            (0..decision::policy::RULES_MAX).filter(|place| (hits.hold | hits.unjudged) >> place & 1 == 1)
        {
            let named = guards
                .get(digest)
                .and_then(|guard| Some(guard.rules.get(place)?.id.to_string()));
            let numbered = || {
                format!(
                    "rule {} of the guard {digest} (an export has its body: --file)",
                    place + 1
                )
            };
            let how = if hits.unjudged >> place & 1 == 1 {
                " (could not be judged)"
            } else {
                ""
            };
            said.push(named.unwrap_or_else(numbered) + how);
        }
    }
    said
}

/// An entry of a cluster; where rules had a say, with the guards that are in force.
async fn fetch(remote: &Remote, sequence: u64, guards: &mut Guards) -> Result<Entry, CliError> {
    let answer = remote.call(AuditGetEntryRequest { sequence }).await?;
    let entry = wire::audit::entry(&answer.entry.unwrap_or_default()).map_err(wrong)?;
    if DecisionInputs::of(&entry).is_some_and(|grounds| !grounds.about.rules.is_empty()) {
        for listed in remote.list(GuardsListRequest::default()).await? {
            if let Ok(guard) = wire::guard_config::guard(&listed.config.unwrap_or_default()) {
                guards.insert(guard.digest(), guard);
            }
        }
    }
    Ok(entry)
}

/// An entry of an export, and the guards before it, as they stand there: `audit verify` says whether the file is whole.
fn find(path: &Path, sequence: u64, guards: &mut Guards) -> Result<Entry, CliError> {
    let lines = BufReader::new(std::fs::File::open(path).map_err(file_error(path))?);
    for line in serde_json::Deserializer::from_reader(lines).into_iter() {
        let Line::Entry(line) = line.map_err(wrong)? else {
            continue;
        };
        if line.sequence == sequence {
            return Entry::try_from(*line).map_err(wrong);
        }
        if let Ok(entry) = Entry::try_from(*line)
            && let Some(guard) = entry.guard_body().and_then(Guard::from_body)
        {
            guards.insert(guard.digest(), guard);
        }
    }
    Err(wrong(format!("{} has no entry {sequence}", path.display())))
}

fn wrong(why: impl std::fmt::Display) -> CliError {
    CliError::failure(why)
}
