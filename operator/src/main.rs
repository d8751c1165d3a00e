//! `ringmaster`: the controller, and the commands for people.

mod backup;
mod certificate;
mod cluster;
mod commands;
mod controller;
mod entrance;
mod lease;
mod loopback;
mod manifest;
mod members;
mod metrics;
mod playground;
mod recovery;
mod view;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

/// Runs caches whose members are replaced before they are removed.
#[derive(Debug, Parser)]
#[command(name = "ringmaster", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cache here, with processes instead of pods.
    Playground(playground::Playground),
    /// Run the controller on Kubernetes.
    Run(commands::Run),
    /// Show what would be done about a cluster now, or to drain a node, and do nothing.
    Plan(commands::Plan),
    /// Show a cluster: its members, what is being replaced, and its conditions.
    Status(commands::Target),
    /// Show a cluster live on a page for the browser. It reads, and changes nothing.
    View(commands::ViewOptions),
    /// Make a replica the primary of its shard. No request fails.
    Promote(commands::Promote),
    /// Talk to a cluster with redis-cli or valkey-cli, through kubectl.
    Cli(commands::Cli),
    /// Lead a port of this machine to all shards of a cluster, also while its members are replaced.
    PortForward(commands::PortForward),
    /// Print all that is known about a cluster, for whoever is to find out what is wrong. It contains no Secret.
    Report(commands::Target),
    /// Go on with the copies that are left of a cluster whose ring lost the majority of its voters for good.
    Recover(commands::Recover),
    /// Take a backup of a cluster: create a CacheBackup, and wait for it.
    Backup(commands::Backup),
    /// Read all of a backup in object storage, and say whether it is whole.
    VerifyBackup(backup::Verify),
    /// Take a backup or restore one, as the operator's Jobs do.
    #[command(hide = true)]
    Job(backup::JobOptions),
    /// Print the CustomResourceDefinitions, or one of them.
    Crd { kind: Option<commands::ResourceKind> },
    /// Run a member of a playground.
    #[command(hide = true, disable_help_flag = true)]
    Node {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
}

/// Under this name kubectl finds the program and runs it as `kubectl ringmaster`.
const PLUGIN: &str = "kubectl-ringmaster";

fn main() -> ExitCode {
    let program = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    let is_plugin = program.file_stem().is_some_and(|name| name == PLUGIN);
    let name = if is_plugin { "kubectl ringmaster" } else { "ringmaster" };
    let matches = Cli::command().bin_name(name).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let result = match cli.command {
        Command::Run(options) => commands::run(options),
        Command::Plan(options) => commands::plan(&options),
        Command::Status(target) => commands::status(&target),
        Command::View(options) => commands::view(options),
        Command::Promote(options) => commands::promote(options),
        Command::Cli(options) => commands::cli(options),
        Command::PortForward(options) => commands::port_forward(&options),
        Command::Report(target) => commands::report(&target),
        Command::Recover(options) => commands::recover(options),
        Command::Backup(options) => commands::backup(options),
        Command::VerifyBackup(options) => backup::verify(&options),
        Command::Job(options) => match backup::job(options) {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        Command::Crd { kind } => commands::crd(kind),
        Command::Playground(options) => playground::run(options),
        Command::Node { args } => return playground::node(args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ringmaster: {error:#}");
            ExitCode::FAILURE
        }
    }
}
