//! One binary for everything a person does with Haltgate.

mod args;
mod command {
    pub mod approvals;
    pub mod audit;
    pub mod authorities;
    pub mod backup;
    pub mod bench;
    pub mod breakers;
    pub mod budget;
    pub mod call;
    pub mod check;
    pub mod cluster;
    pub mod conformance;
    pub mod console;
    pub mod demo;
    pub mod dev;
    pub mod doctor;
    pub mod explain;
    pub mod guard;
    pub mod hook;
    pub mod identity;
    pub mod key;
    pub mod kill;
    pub mod local_cluster;
    pub mod members;
    pub mod panic;
    pub mod pki;
    pub mod policy;
    pub mod server;
    pub mod session;
    pub mod witness;
}
mod atomic_file;
mod connection;
mod error;
mod export;
mod output;
mod process_cluster;
mod trust_anchors;

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};
use tokio::signal::unix::{SignalKind, signal};

use crate::args::{Cli, Command, Conformance, Hook};
use crate::error::{CliError, file};

/// A node makes and drops thousands of small things for each verdict (docs/internals/architecture.md, "Build").
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            let lacks_certificate =
                error.kind() == ErrorKind::MissingRequiredArgument && error.to_string().contains("--ca <");
            let _unwritten = error.print();
            if lacks_certificate {
                output::note(
                    "or set HALTGATE_CA, HALTGATE_CERT and HALTGATE_KEY; `local-cluster` and `dev` write them: `. DIR/env`",
                );
            }
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return end(Err(CliError::refused(format!("no threads: {error}")))),
    };
    end(runtime.block_on(run(cli)))
}

/// Drops the work at SIGINT or SIGTERM, so that it takes its nodes and their files with it.
async fn until_signal(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let listen = |kind| signal(kind).map_err(|error| CliError::refused(error.to_string()));
    let (mut interrupt, mut term) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    tokio::select! {
        done = work => return done,
        _ = interrupt.recv() => {}
        _ = term.recv() => {}
    }
    Err(CliError::refused("stopped by a signal"))
}

async fn run(cli: Cli) -> Result<(), CliError> {
    let output = cli.output;
    match cli.command {
        Command::Demo => until_signal(Box::pin(command::demo::run())).await,
        Command::Dev(args) => Box::pin(command::dev::run(args, output)).await,
        Command::Doctor(args) => command::doctor::run(args, output).await,
        Command::Server(args) => command::server::run(args).await,
        Command::Probe(args) => command::server::probe(args).await,
        Command::LocalCluster(args) => command::local_cluster::run(&args, output),
        Command::Init(args) => command::cluster::init(args, output).await,
        Command::Join(args) => command::members::join(args, output).await,
        Command::Members(args) => command::members::run(args, output).await,
        Command::Status(args) => command::cluster::status(args, output).await,
        Command::Drain(args) => command::cluster::drain(args, output).await,
        Command::ActivateVersion(args) => command::cluster::activate_version(args, output).await,
        Command::Backup(args) => Box::pin(command::backup::take(args, output)).await,
        Command::Restore(args) => command::backup::restore(args, output).await,
        Command::Pki(command) => command::pki::run(command, output),
        Command::Call(args) => command::call::run(args, output).await,
        Command::Session(command) => command::session::run(command, output).await,
        Command::Console(args) => command::console::run(args, output).await,
        Command::Key(command) => command::key::run(command, output).await,
        Command::Identity(command) => command::identity::run(command, output).await,
        Command::Authorities(command) => command::authorities::run(command, output).await,
        Command::Budget(command) => command::budget::run(command, output).await,
        Command::Guard(command) => command::guard::run(command, output).await,
        Command::Policy(command) => command::policy::run(command, output).await,
        Command::Check(args) => command::check::run(args, output),
        Command::Kill(command) => command::kill::run(command, output).await,
        Command::Panic(args) => command::panic::run(&args, output),
        Command::Approvals(command) => command::approvals::run(command, output).await,
        Command::Audit(command) => command::audit::run(command, output).await,
        Command::Witness(command) => command::witness::run(command, output).await,
        Command::Explain(args) => command::explain::run(args, output).await,
        Command::Breakers(command) => command::breakers::run(&command, output),
        Command::Hook(Hook::ClaudeCode(args)) => command::hook::claude_code(args).await,
        Command::Openapi => {
            output::outln!("{:#}", gateway::contract());
            Ok(())
        }
        Command::Conformance(Conformance::Run { file }) => command::conformance::run(&file),
        Command::Bench(args) => until_signal(Box::pin(command::bench::run(args, output))).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "haltgate", &mut script);
            output::outln!("{}", String::from_utf8_lossy(&script).trim_end());
            Ok(())
        }
        Command::Man { dir } => clap_mangen::generate_to(Cli::command(), &dir).map_err(file(&dir)),
    }
}

fn end(result: Result<(), CliError>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failed) => {
            output::note(&failed.to_string());
            failed.exit_code()
        }
    }
}
