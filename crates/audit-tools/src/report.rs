//! Lists the audit entries that are evidence for a framework's controls.
//!
//! The controls and their queries are the data files in `crates/audit-tools/reports`. Evidence is
//! collected during verification, so the report describes exactly the bytes that were verified.
//!
//! Redaction leaves out all free text instead of searching it for names.

mod html;
mod live;

use std::path::PathBuf;

use haltgate_archive::Location;
use haltgate_client::remote::Remote;
use haltgate_terminal::output;
use serde::{Deserialize, Serialize};

use crate::error::ToolError;
use crate::evidence::{Collector, Evidence};
use crate::verify::{self, Verification};

const DISCLAIMER: &str = "This report lists audit log entries that may serve as evidence for selected controls. It \
    does not state that any control is met, or that an organization or system is compliant. It covers only the \
    activity that Haltgate recorded. The control titles are summaries, and not the official text.";

const NOT_VERIFIED_WITHOUT_EXPORT: &str = "Only the signature of each entry was verified. It covers the time, the \
    organization, the agent, the operator, the tool and the verdict. The kind, sequence number, reason and details \
    of an entry were not verified, and neither was the completeness of the entries. Those checks need the whole \
    audit log, so ask the cluster's auditor for a report if you need them.";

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

/// A compliance report.
#[derive(Debug, Serialize)]
pub struct Report {
    #[serde(flatten)]
    controls: Controls,
    disclaimer: &'static str,
    from: String,
    to: String,
    /// The organization to which the report is limited, if any.
    organization: Option<String>,
    redacted: bool,
    warnings: Vec<String>,
    verification: Verification,
    /// The IDs of the controls for which no query found an entry.
    pub gaps: Vec<String>,
    evidence: Vec<Evidence>,
}

impl Report {
    /// Renders the report as a self-contained page.
    pub fn to_html(&self) -> String {
        html::render(self)
    }

    /// Returns the number of controls in the framework.
    pub fn control_count(&self) -> usize {
        self.controls.controls.len()
    }
}

/// A compliance framework that has a data file.
#[derive(Debug, Clone, Copy)]
pub enum Framework {
    Soc2,
    Iso27001,
    Gdpr,
    EuAiAct,
}

/// The inputs of `haltgate audit report`, whose help describes each of them.
#[derive(Debug)]
pub struct Options {
    pub framework: Framework,
    pub export: Option<PathBuf>,
    pub from: Option<i64>,
    pub to: Option<i64>,
    pub organization: Option<String>,
    pub redact: bool,
    pub keys: Option<PathBuf>,
    pub checkpoint: Option<PathBuf>,
    pub self_signed_ok: bool,
    pub archive: Option<Location>,
    pub first_entry: Option<u64>,
}

/// Verifies a log, and builds its report only if it is valid. With `remote`, the entries come from
/// the cluster instead of an export.
pub async fn build(options: &Options, remote: Option<&Remote>) -> Result<Report, ToolError> {
    let controls = controls(options.framework)?;
    let is_used = |id: &String| {
        controls
            .controls
            .iter()
            .any(|control| control.evidence.contains(id))
    };
    let mut collector = Collector::new(is_used, options.from.unwrap_or(0)..options.to.unwrap_or(i64::MAX))?;
    collector.organization.clone_from(&options.organization);
    let inputs = verify::Options {
        file: options.export.clone(),
        archive: options.archive.clone(),
        from: options.first_entry,
        keys_file: options.keys.clone(),
        checkpoint: options.checkpoint.clone(),
        self_signed_ok: options.self_signed_ok,
        replay: options.first_entry.is_none(),
        ..verify::Options::default()
    };
    let verified = match remote {
        Some(remote) => live::collect_evidence(remote, &inputs, collector).await,
        None => verify::collect_evidence(&inputs, collector).await,
    };
    let (mut verification, collector) = verified.map_err(|error| ToolError::NoReport {
        error: Box::new(error),
    })?;

    let (first, last) = collector.log_times.unwrap_or_default();
    let mut warnings = Vec::from_iter(remote.map(|_| NOT_VERIFIED_WITHOUT_EXPORT.to_owned()));
    if options.organization.is_some() {
        verification.replayed_verdicts = verification.replayed_verdicts.map(|_| collector.verdicts);
    }
    if !verification.authenticated {
        warnings.push(
            "No trusted key or checkpoint authenticates the whole export, so it could be forged.".to_owned(),
        );
    }
    if options
        .from
        .iter()
        .chain(&options.to)
        .any(|time| !(first..=last).contains(time))
    {
        warnings.push(format!(
            "The export has entries from {} to {}. The report has no information about the rest of the period.",
            output::utc(first),
            output::utc(last)
        ));
    }
    let evidence = collector.finish(options.redact);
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
        from: output::utc(options.from.unwrap_or(first)),
        to: output::utc(options.to.unwrap_or(last)),
        organization: options.organization.as_ref().map(|id| {
            if options.redact {
                "(redacted)".to_owned()
            } else {
                id.clone()
            }
        }),
        redacted: options.redact,
        warnings,
        verification,
        gaps,
        evidence,
    })
}

fn controls(framework: Framework) -> Result<Controls, ToolError> {
    let text = match framework {
        Framework::Soc2 => include_str!("../reports/soc2.toml"),
        Framework::Iso27001 => include_str!("../reports/iso27001.toml"),
        Framework::Gdpr => include_str!("../reports/gdpr.toml"),
        Framework::EuAiAct => include_str!("../reports/eu-ai-act.toml"),
    };
    toml::from_str(text).map_err(|error| ToolError::ReportDefinition(Box::new(error)))
}
