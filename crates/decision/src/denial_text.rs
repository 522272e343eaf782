//! The text that explains a denial to a model and suggests a safer alternative.

use crate::inspector_signal::Signal;

/// The start of the sentence that names a safer alternative in the explanation of a verdict.
pub const ALTERNATIVE_LABEL: &str = "Safer alternative:";

/// Returns a safer alternative to a call that has this signal.
///
/// An alternative must avoid the risk. It must never be another way to have the same effect.
pub const fn safer_alternative(signal: Signal) -> Option<&'static str> {
    Some(match signal {
        Signal::ShellDeleteRoot | Signal::ShellDeleteSystem | Signal::ShellDeleteOutside => {
            "delete only specific files inside the project"
        }
        Signal::ShellDeleteGlob | Signal::ShellFindDelete => {
            "list the matching files first, and delete by name only those that you created"
        }
        Signal::ShellGitDiscard => "keep the work, with `git stash --include-untracked` or on a branch",
        Signal::PathUnsaved => "keep the files, or ask the user whether they are still needed",
        Signal::PathUnchecked => {
            "delete only the files that you created, by absolute path and in a separate command"
        }
        Signal::ShellUnreadableScript => {
            "check that package.json is valid, and run the script in a separate command"
        }
        Signal::ShellForcePush | Signal::ShellForceWithLease => "push to a new branch",
        Signal::ShellHistoryRewrite => "add a new commit, for example with `git revert`",
        Signal::ShellOverwrite => "write to a new file",
        Signal::ShellWorldWritable => "give access only to the owner, as in `chmod u+rw`",
        Signal::ShellRemoteScript => "use the project's package manager, or show the script to the user",
        Signal::ShellPublish => "build it without publishing it",
        Signal::ShellCloudDelete
        | Signal::ShellClusterDelete
        | Signal::ShellInfrastructureDestroy
        | Signal::ShellDestructiveVerb => "list the affected resources for the user",
        Signal::ShellPrivilege => "work inside the project as the current user",
        Signal::ShellSecretPath | Signal::PathSecret => {
            "use an example file without secrets, or ask the user for the setting that you need"
        }
        Signal::ShellTooComplex => "run short, separate commands, and spell out each program's name",
        Signal::ShellRunaway => "set a limit, or wait for each job before starting the next",
        Signal::ShellDatabaseDestroy
        | Signal::SqlDropDatabase
        | Signal::SqlDropTable
        | Signal::SqlTruncate => "keep the existing data, and create a database or table with a new name",
        Signal::SqlDeleteAll
        | Signal::SqlUpdateAll
        | Signal::SqlDeleteTautology
        | Signal::SqlUpdateTautology => "use a WHERE clause that selects only the intended rows",
        Signal::SecretKey | Signal::SecretToken | Signal::SecretPrivateKey => {
            "use a placeholder, and let the user supply the secret"
        }
        Signal::HaltgateCommand | Signal::HaltgateAccess => "ask the user to do this",
        _ => return None,
    })
}

/// Explains to the user why a call needs approval, and how to answer.
pub fn approval_notice(is_local: bool, tool: &str, approval_id: &str, explanation: &str) -> String {
    let (instruction, program) = match is_local {
        true => ("In another terminal, run", "haltgate --context local"),
        false => ("An approver can run", "haltgate"),
    };
    format!(
        "A call to {tool} needs approval. {explanation} {instruction} `{program} approvals approve \
         {approval_id}`, or keep `{program} approvals watch` open to answer with one key."
    )
}

/// Removes the name of a signal from an explanation if the reason code already contains it. The
/// presets name their rules after signals.
pub fn omit_repeated_name(explanation: &str, reason: &str) -> String {
    match reason.strip_prefix("policy:").and_then(Signal::from_name) {
        Some(signal) => explanation.replace(&format!(" ({signal})"), ""),
        None => explanation.to_owned(),
    }
}
