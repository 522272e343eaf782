//! `haltgate audit report`: lists the audit entries that are evidence for a framework's controls.
//!
//! The controls and their queries are the data files in `crates/cli/reports`. Evidence is collected
//! while the export is being verified, so the report describes exactly the bytes that were verified.
//!
//! Redaction leaves out all free text instead of searching it for names.

mod html;

use haltgate_local_node::files::AtomicFile;
use haltgate_terminal::output::{self, outln};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::evidence::{Collector, Evidence};
use super::verify::{self, Verification};
use crate::args::{Framework, Output, ReportAudit, VerifyAudit};
use crate::error::{CliError, file_error};

const DISCLAIMER: &str = "This report lists audit log entries that may serve as evidence for selected controls. It \
    does not state that any control is met, or that an organization or system is compliant. It covers only the \
    activity that Haltgate recorded. The control titles are summaries, and not the official text.";

/// The contents of a framework's data file.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Controls {
    framework: String,
    controls: Vec<Control>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Control {
    id: String,
    title: String,
    /// What the evidence shows, and what it does not.
    note: String,
    /// The IDs of the queries in `evidence.toml`.
    evidence: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Report {
    #[serde(flatten)]
    controls: Controls,
    disclaimer: &'static str,
    from: String,
    to: String,
    redacted: bool,
    warnings: Vec<String>,
    verification: Verification,
    /// The IDs of the controls for which no query found an entry.
    gaps: Vec<String>,
    evidence: Vec<Evidence>,
}

pub async fn run(args: ReportAudit, output: Output) -> Result<(), CliError> {
    if args.from.zip(args.to).is_some_and(|(from, to)| to <= from) {
        return Err(CliError::usage("--to must be later than --from"));
    }
    let extension = args.out.as_ref().and_then(|path| path.extension());
    if extension.is_some_and(|extension| extension.eq_ignore_ascii_case("pdf")) {
        return Err(
            CliError::usage("--out: a report can be written only as HTML or JSON")
                .with_hint("write an .html file, and print it to PDF in a browser"),
        );
    }
    let report = build(&args).await?;
    let Some(path) = &args.out else {
        match output {
            Output::Json => output.summary(json!(report), ""),
            _ => outln!("{}", html::render(&report)),
        }
        return Ok(());
    };
    let text = match output == Output::Json || path.extension().is_some_and(|extension| extension == "json") {
        true => format!("{:#}\n", json!(report)),
        false => html::render(&report),
    };
    AtomicFile::write(path, text.as_bytes()).map_err(file_error(path))?;
    let (controls, gaps) = (report.controls.controls.len(), report.gaps.len());
    let message = format!(
        "wrote the report to {} (controls: {controls}, gaps: {gaps})",
        path.display()
    );
    output.summary(
        json!({ "file": path, "controls": controls, "gaps": report.gaps }),
        message,
    );
    Ok(())
}

async fn build(args: &ReportAudit) -> Result<Report, CliError> {
    let controls = controls(args.framework)?;
    let is_used = |id: &String| {
        controls
            .controls
            .iter()
            .any(|control| control.evidence.contains(id))
    };
    let collector = Collector::new(is_used, args.from.unwrap_or(0)..args.to.unwrap_or(i64::MAX))?;
    let options = VerifyAudit {
        file: args.export.clone(),
        archive: args.archive.clone(),
        from: args.first_entry,
        keys: args.keys.clone(),
        checkpoint: args.checkpoint.clone(),
        self_signed_ok: args.self_signed_ok,
        replay: args.first_entry.is_none(),
        ..VerifyAudit::default()
    };
    let verified = verify::collect_evidence(&options, collector).await;
    let (verification, collector) = verified.map_err(|error| error.context("no report was written"))?;

    let (first, last) = collector.log_times.unwrap_or_default();
    let mut warnings = Vec::new();
    if !verification.authenticated {
        warnings.push(
            "No trusted key or checkpoint authenticates the whole export, so it could be forged.".to_owned(),
        );
    }
    if args
        .from
        .iter()
        .chain(&args.to)
        .any(|time| !(first..=last).contains(time))
    {
        warnings.push(format!(
            "The export has entries from {} to {}. The report has no information about the rest of the period.",
            output::utc(first),
            output::utc(last)
        ));
    }
    let evidence = collector.finish(args.redact);
    let is_gap = |control: &&Control| {
        !evidence
            .iter()
            .any(|found| found.count > 0 && control.evidence.contains(&found.id))
    };
    let gaps = controls
        .controls
        .iter()
        .filter(is_gap)
        .map(|control| control.id.clone())
        .collect();
    Ok(Report {
        controls,
        disclaimer: DISCLAIMER,
        from: output::utc(args.from.unwrap_or(first)),
        to: output::utc(args.to.unwrap_or(last)),
        redacted: args.redact,
        warnings,
        verification,
        gaps,
        evidence,
    })
}

fn controls(framework: Framework) -> Result<Controls, CliError> {
    let text = match framework {
        Framework::Soc2 => include_str!("../../../reports/soc2.toml"),
        Framework::Iso27001 => include_str!("../../../reports/iso27001.toml"),
        Framework::Gdpr => include_str!("../../../reports/gdpr.toml"),
        Framework::EuAiAct => include_str!("../../../reports/eu-ai-act.toml"),
    };
    toml::from_str(text).map_err(CliError::failure)
}
