//! `haltgate audit report`: lists the audit entries that are evidence for a framework's controls.

use haltgate_audit_tools::report::{self, Options};
use haltgate_connection::files::AtomicFile;
use haltgate_terminal::CliError;
use haltgate_terminal::output::outln;
use serde_json::json;

use crate::args::{Framework, Output, RemoteArgs, ReportAudit};
use crate::error::file_error;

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
    let (mut organization, mut remote) = (args.only_organization, None);
    if args.export.is_none() && args.archive.is_none() {
        let own = args
            .remote
            .as_ref()
            .and_then(RemoteArgs::own_organization)
            .map(|id| id.to_string());
        if own.is_none() || args.checkpoint.is_some() || organization.is_some() && organization != own {
            return Err(CliError::usage("pass an export, --archive or both").with_hint(
                "without them, an organization's auditor can report on that organization, using --keys",
            ));
        }
        (organization, remote) = (own, args.remote.as_ref().map(RemoteArgs::connect).transpose()?);
    }
    let options = Options {
        organization,
        framework: match args.framework {
            Framework::Soc2 => report::Framework::Soc2,
            Framework::Iso27001 => report::Framework::Iso27001,
            Framework::Gdpr => report::Framework::Gdpr,
            Framework::EuAiAct => report::Framework::EuAiAct,
        },
        export: args.export,
        from: args.from,
        to: args.to,
        redact: args.redact,
        keys: args.keys,
        checkpoint: args.checkpoint,
        self_signed_ok: args.self_signed_ok,
        archive: args.archive,
        first_entry: args.first_entry,
    };
    let report = report::build(&options, remote.as_ref()).await?;
    let Some(path) = &args.out else {
        match output {
            Output::Json => output.summary(json!(report), ""),
            _ => outln!("{}", report.to_html()),
        }
        return Ok(());
    };
    let text = match output == Output::Json || path.extension().is_some_and(|extension| extension == "json") {
        true => format!("{:#}\n", json!(report)),
        false => report.to_html(),
    };
    AtomicFile::write(path, text.as_bytes()).map_err(file_error(path))?;
    let (controls, gaps) = (report.control_count(), report.gaps.len());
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
