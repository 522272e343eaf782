//! The `haltgate` binary, which contains both the server and the command-line client.
//!
//! [`args`] defines the command line and its help, and [`command`] implements the commands. All
//! text goes through [`output`], which escapes untrusted input, and every failure is a
//! [`CliError`], which determines the exit status.
//!
//! Arguments, requests and output belong here. A program that the binary runs belongs in its own
//! crate, such as `server`, `coding-agents` or `run`. Backups and the start of a Kubernetes node
//! are here, because they need the server, on which `audit-tools` and `kubernetes` must not depend.

mod args;
mod command;
mod connection;
mod discovery;
mod error;
mod lookup;
mod results;
mod suggestion;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ErrorKind};
use haltgate_coding_agents::BLOCK_STATUS;
use haltgate_terminal::{CliError, output};

use crate::args::Command;

/// Optimized builds use jemalloc, because a node makes thousands of small allocations per verdict on
/// many threads, and the system allocator does not return that memory to the operating system.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args_os());
    if !is_hook(&arguments) {
        return run(&arguments);
    }
    // A coding agent runs the tool if its hook fails with any status other than `BLOCK_STATUS`. That
    // includes a panic.
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        block_tool_call();
    }));
    if run(&arguments) != ExitCode::SUCCESS {
        block_tool_call();
    }
    ExitCode::SUCCESS
}

/// Returns whether the command is `hook`. It does not use the parser, whose failures must block too.
fn is_hook(arguments: &[OsString]) -> bool {
    let mut words = arguments.iter().skip(1).map(|word| word.to_string_lossy());
    while let Some(word) = words.next() {
        if !word.starts_with("--") {
            return word == "hook";
        }
        // Each global option takes a value.
        if !word.contains('=') {
            words.next();
        }
    }
    false
}

#[expect(clippy::exit, reason = "a panic hook cannot return an exit status")]
fn block_tool_call() -> ! {
    std::process::exit(BLOCK_STATUS)
}

fn run(arguments: &[OsString]) -> ExitCode {
    if arguments.iter().skip(1).eq(["help", "--all"]) {
        output::outln!("{}", args::help_page::full_page().trim_end());
        return ExitCode::SUCCESS;
    }
    let with_context = command::context::apply(arguments.to_vec());
    let cli = match with_context.and_then(|arguments| discovery::parse_and_discover(&arguments)) {
        Ok(Ok(cli)) => cli,
        Ok(Err(error)) => return report_usage(error, arguments),
        Err(error) => {
            output::error(&error);
            return error.exit_code();
        }
    };
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if matches!(
        cli.command,
        Command::PrivateNode(_) | Command::PrivateProxy | Command::Hook(_) | Command::Mcp(_)
    ) {
        // A call passes through several tasks, and waking another thread for each step takes
        // longer than the step itself. Each thread also needs memory.
        builder.worker_threads(1);
    }
    // Report the result before the runtime is dropped, because dropping it waits for blocking tasks.
    let runtime = builder.enable_all().build();
    let result = match &runtime {
        Ok(runtime) => runtime.block_on(command::run(cli)),
        Err(error) => Err(CliError::failure(error).context("cannot start the async runtime")),
    };
    haltgate_logging::flush();
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    output::error(&error);
    error.exit_code()
}

/// Prints a usage error, or the help or version text, which clap also returns as an error.
fn report_usage(mut error: clap::Error, arguments: &[OsString]) -> ExitCode {
    if error.kind() == ErrorKind::MissingRequiredArgument && arguments.iter().skip(1).eq(["whoami"]) {
        let error = CliError::usage("you are not signed in").with_hint("run `haltgate login URL`");
        output::error(&error);
        return error.exit_code();
    }
    let hint = suggestion::hint(&error, arguments);
    if hint.is_some() {
        for kind in [
            ContextKind::Suggested,
            ContextKind::SuggestedArg,
            ContextKind::SuggestedSubcommand,
        ] {
            error.remove(kind);
        }
    }
    let _ = error.print();
    if let Some(hint) = hint {
        output::hint(&hint);
    }
    // clap lists each missing argument on its own line. Match that line, because the usage summary
    // mentions `--ca` even if it was given.
    if error.kind() == ErrorKind::MissingRequiredArgument && error.to_string().contains("\n  --ca <") {
        output::hint(
            "you can set HALTGATE_CA, HALTGATE_CERT and HALTGATE_KEY instead; if no cluster is \
             configured, this command uses a running `haltgate dev` or the local node",
        );
        output::hint("to use your company account instead, run `haltgate login URL`");
        output::hint("to save these options, use `haltgate context set` and `haltgate context use`");
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}

#[cfg(test)]
mod tests {
    use super::{OsString, is_hook};

    #[test]
    fn hook_is_recognized_only_as_the_command() {
        for (line, expected) in [
            ("haltgate hook codex", true),
            ("haltgate --output json --context=a hook codex", true),
            ("haltgate --context hook status", false),
            ("haltgate run hook", false),
            ("haltgate", false),
        ] {
            let arguments = Vec::from_iter(line.split(' ').map(OsString::from));
            assert_eq!(is_hook(&arguments), expected, "{line}");
        }
    }
}
