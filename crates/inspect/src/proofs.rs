//! The last step of an inspection, which removes the proofs that do not hold for the whole call.
//!
//! An inspector adds a proof for each value that passes. If one path is inside the allowlist and
//! another is outside it, the call must not have `path.inside`.

use haltgate_decision::inspector_signal::{Signal as S, Signals};

/// The risks that make a file unsafe to use wherever it is.
const PATH_RISKS: Signals = Signals::from_slice(&[
    S::PathSecret,
    S::PathSystem,
    S::PathSettings,
    S::PathUnsaved,
    S::PathUnchecked,
    S::HaltgateAccess,
]);

/// The risks, other than `shell.*` and [`PATH_RISKS`], that a shell command can have.
const EMBEDDED_RISKS: Signals = Signals::from_slice(&[
    S::HaltgateCommand,
    S::UrlMetadata,
    S::SqlDropTable,
    S::SqlDropDatabase,
    S::SqlDropObject,
    S::SqlTruncate,
    S::SqlDeleteAll,
    S::SqlUpdateAll,
    S::SqlDeleteTautology,
    S::SqlUpdateTautology,
]);

/// Removes each proof that another signal contradicts, and decides whether a shell command is
/// reported as `shell.unlisted`.
pub(super) fn remove_refuted(found: Signals) -> Signals {
    let shell_risks = (Signals::SHELL - Signals::ASSURANCES - S::ShellUnlisted) | PATH_RISKS | EMBEDDED_RISKS;
    // An operator who allowlists `git pull` or trusts a build tool expects these risks.
    let expected = S::ShellEgress | S::ShellDownload | S::ShellRunFile;
    let unsafe_url = S::UrlOutside | S::UrlUnresolved;
    // Each pair is a signal to remove, and the signals of which any one removes it.
    let contradictions = [
        (S::ShellReadOnly, shell_risks),
        (S::ShellListed, shell_risks - expected),
        (
            S::ShellWorkspace,
            shell_risks - expected - S::ShellDeleteRecursive,
        ),
        (S::SqlReadOnly, S::SqlWrite | S::SqlUnresolved),
        (S::PathInside, S::PathOutside | S::PathUnresolved | PATH_RISKS),
        (S::UrlInside, unsafe_url | S::HaltgateAccess),
        // An email that loads a remote resource can leak data through that resource's URL.
        (S::MailInside, S::MailOutside | S::MailUnresolved | unsafe_url),
    ];
    let refuted = contradictions
        .into_iter()
        .filter(|(_, contradicting)| found.has(*contradicting));
    let mut remaining = found - refuted.map(|(proof, _)| proof).collect::<Signals>() - S::ShellUnlisted;
    // A command about which there is nothing else to report is unlisted.
    let is_unlisted = found.has(Signals::SHELL) && !remaining.has(Signals::SHELL);
    remaining.insert_if(S::ShellUnlisted, is_unlisted);
    remaining
}
