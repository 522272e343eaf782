//! Renders a compliance report as one HTML file without scripts or external resources.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::{Control, Report};
use crate::evidence::Evidence;
use crate::verify::Method;

/// The number of sequence numbers that a line cites before it skips to the last one.
const CITATIONS_SHOWN_MAX: usize = 6;

pub(super) fn render(report: &Report) -> String {
    let (framework, controls) = (&report.controls.framework, &report.controls.controls);
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'";
                title { "Audit evidence for " (framework) }
                style { (PreEscaped(include_str!("../../reports/style.css"))) }
            }
            body { main {
                p.quiet { "Haltgate audit evidence" }
                h1 { (framework) }
                p { "Period: " b { (report.from) } " to " b { (report.to) } }
                p.quiet { (report.disclaimer) }
                @for warning in &report.warnings { p.warning { (warning) } }
                h2 { "Summary" }
                p {
                    "The period has evidence for " (controls.len() - report.gaps.len()) " of " (controls.len())
                    " controls. A gap is a control for which the audit log has no entry in the period."
                }
                table {
                    thead { tr { th { "Control" } th { "Subject" } th { "Result" } } }
                    @for (index, control) in controls.iter().enumerate() {
                        tr {
                            td.short { a href={ "#control-" (index) } { (control.id) } }
                            td { (control.title) }
                            td { (status(report, control)) }
                        }
                    }
                }
                (source(report))
                h2 { "Controls" }
                @for (index, control) in controls.iter().enumerate() {
                    section id={ "control-" (index) } { (control_section(report, control)) }
                }
                h2 { "Sample entries" }
                p.quiet {
                    "Each table shows the first entries of the period and the last one. To see any entry in full, run "
                    code { "haltgate audit explain SEQUENCE --file EXPORT" } "."
                }
                @for evidence in report.evidence.iter().filter(|evidence| evidence.count > 0) { (samples(evidence)) }
            } }
        }
    };
    page.into_string()
}

fn status(report: &Report, control: &Control) -> Markup {
    html! {
        @if report.gaps.contains(&control.id) { span.badge.gap { "Gap" } } @else { span.badge { "Evidence found" } }
    }
}

fn source(report: &Report) -> Markup {
    let verified = &report.verification;
    html! {
        h2 { "Source" }
        dl {
            dt { "Audit log" } dd { code { (verified.chain_id) } }
            @if let Some(id) = &report.organization {
                dt { "Organization" }
                dd { b { (id) } ". Entries of the cluster itself, such as drills and global halts, are not included." }
            }
            @if let Some(hash) = &verified.head_hash { dt { "Head hash" } dd { code { (hash) } } }
            dt { "Integrity" }
            dd {
                @match verified.method {
                    Method::HashChain => "The hashes, links and signatures of entries ",
                    Method::EntrySignatures => "The individual signatures of the organization's entries among entries ",
                }
                (verified.first) " to " (verified.last) " are valid."
            }
            dt { "Authenticity" }
            dd {
                @if verified.authenticated { "The keys or the checkpoint that the author of this report supplied cover all entries." }
                @else { b { "The export is not authenticated." } }
            }
            dt { "Verdicts" }
            dd {
                @if let Some(count) = verified.replayed_verdicts { "Each verdict follows from its recorded facts (" (count) " recomputed" @if report.organization.is_none() { ", including drills" } ")." }
                @else { "Verdicts were not checked, because that requires the whole log." }
            }
            @if report.redacted { dt { "Redaction" } dd { "Identities are pseudonyms, and free text is omitted." } }
        }
    }
}

fn control_section(report: &Report, control: &Control) -> Markup {
    let lines = control
        .evidence
        .iter()
        .filter_map(|id| report.evidence.iter().find(|found| found.id == *id));
    html! {
        h3 { (control.id) ": " (control.title) " " (status(report, control)) }
        p.quiet { (control.note) }
        table.lines {
            thead { tr { th { "Evidence" } th.number { "Entries" } th { "Sequence numbers" } } }
            @for line in lines {
                tr {
                    td { @if line.count > 0 { a href={ "#" (line.id) } { (line.title) } } @else { (line.title) } }
                    td.number { (line.count) }
                    td { (citations(line)) }
                }
            }
        }
    }
}

fn citations(evidence: &Evidence) -> String {
    let mut cited = Vec::from_iter(
        evidence
            .sequences
            .iter()
            .take(CITATIONS_SHOWN_MAX)
            .map(u64::to_string),
    );
    match evidence.samples.last() {
        None => cited.push("None in this period".to_owned()),
        Some(last) if evidence.sequences.len() > CITATIONS_SHOWN_MAX => {
            cited.push(format!("… {}", last.sequence))
        }
        Some(_) => {}
    }
    cited.join(", ")
}

fn samples(evidence: &Evidence) -> Markup {
    html! {
        section id=(evidence.id) {
            h3 { (evidence.title) }
            table.samples {
                thead { tr { th { "Sequence" } th { "Time" } th { "Actor" } th { "Event" } } }
                @for sample in &evidence.samples {
                    tr {
                        td { (sample.sequence) }
                        td.short { (sample.time) }
                        td { (sample.actor) }
                        td { code { (sample.kind) } " " (sample.summary) }
                    }
                }
            }
        }
    }
}
