//! The `ringmaster` binary: the command line, the playground and the live page. It also starts the controller and Jobs.
//!
//! Without the feature `node`, only the kubectl plugin is built, which needs nothing Linux-specific.

mod check;
mod cli;
#[cfg(feature = "export")]
mod export;
mod local_proxy;
mod loopback;
mod manifest;
mod migration;
#[cfg(feature = "node")]
mod playground;
mod status_json;
mod traffic;
mod validation;
mod view;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
#[cfg(feature = "node")]
use ringmaster_jobs::backup;

use crate::cli::connection::{self, Connection};

/// A Kubernetes operator and command-line tool for Redis- and memcached-compatible cache clusters.
#[derive(Debug, Parser)]
#[command(name = "ringmaster", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cache cluster on this machine, with local processes instead of pods.
    #[cfg(feature = "node")]
    Playground(playground::Playground),
    /// Run the operator against a Kubernetes cluster.
    #[cfg(feature = "node")]
    Run(cli::Run),
    /// Show what the operator would do next for a cluster, or for a node drain, without changing anything.
    Plan(cli::Plan),
    /// Show a cluster's members, replacements in progress, and conditions.
    Status(cli::Status),
    /// Serve a live, read-only web page that shows a cluster.
    View(cli::ViewOptions),
    /// Show who fills a cluster or makes it slow, and its busiest and largest keys.
    Top(cli::Top),
    /// Compare all data of every replica with its primary now. Fails unless all copies are equal.
    Check(cli::Check),
    /// Make a replica the primary of its shard, with a planned handover.
    Promote(cli::Promote),
    /// Connect to a cluster with redis-cli or valkey-cli, through kubectl.
    Cli(cli::RedisCli),
    /// Forward a local port to all shards of a cluster. Forwarding continues while members are replaced.
    PortForward(cli::PortForward),
    /// Print a patch that adds a sidecar to an application, so that its connections survive the replacement of members.
    ///
    /// Example: `kubectl patch deployment web --patch "$(kubectl ringmaster sidecar sessions)"`.
    Sidecar(cli::Sidecar),
    /// Print a diagnostic report about a cluster, for troubleshooting. It contains no Secrets.
    Report(cli::Target),
    /// Recover a cluster from its surviving copies after it has permanently lost quorum.
    Recover(cli::Recover),
    /// Back up a cluster: create a CacheBackup and wait for it to finish.
    Backup(cli::Backup),
    /// Read a whole backup from object storage and check its integrity.
    #[cfg(feature = "node")]
    VerifyBackup(backup::VerifyOptions),
    /// Compare every key of a cluster with the Redis or Valkey that it follows.
    Verify(cli::Verify),
    /// Make a cluster that follows a Redis or Valkey replace its copy with a new one.
    CopyAgain(cli::CopyAgain),
    /// Make a cluster that follows a Redis or Valkey serve its own data. The request is withdrawn if this fails.
    CutOver(cli::CutOver),
    /// Write all shards of a cluster to standard output, as one RDB file for Redis or Valkey.
    #[cfg(feature = "export")]
    Export(cli::Export),
    /// Take a backup, or fill a new cluster. The operator's Jobs run this command.
    #[command(hide = true)]
    #[cfg(feature = "node")]
    Job(backup::JobOptions),
    /// Print the CustomResourceDefinitions.
    Crd {
        /// The resource whose definition to print. Default: all of them.
        kind: Option<cli::ResourceKind>,
    },
    /// Run a member of a playground.
    #[command(hide = true, disable_help_flag = true)]
    #[cfg(feature = "node")]
    Node {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<std::ffi::OsString>,
    },
}

/// When the executable has this name, kubectl finds it and runs it as `kubectl ringmaster`.
const PLUGIN: &str = "kubectl-ringmaster";
/// The commands that do not connect to Kubernetes.
const LOCAL_COMMANDS: [&str; 5] = ["playground", "verify-backup", "job", "crd", "node"];

fn main() -> ExitCode {
    let program = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    let is_plugin = program.file_stem().is_some_and(|name| name == PLUGIN);
    let name = if is_plugin { "kubectl ringmaster" } else { "ringmaster" };
    let Cli { command, connection } = parse(name).unwrap_or_else(|error| error.exit());
    connection.install();
    let result = match command {
        #[cfg(feature = "node")]
        Command::Run(options) => cli::run(options),
        Command::Plan(options) => cli::plan(&options),
        Command::Status(options) => cli::status(&options),
        Command::View(options) => cli::view(options),
        Command::Top(options) => cli::top(options),
        Command::Check(options) => cli::check(options),
        Command::Promote(options) => cli::promote(options),
        Command::Cli(options) => cli::redis_cli(options),
        Command::PortForward(options) => cli::port_forward(&options),
        Command::Sidecar(options) => cli::sidecar(&options),
        Command::Report(target) => cli::report(&target),
        Command::Recover(options) => cli::recover(options),
        Command::Backup(options) => cli::backup(options),
        #[cfg(feature = "node")]
        Command::VerifyBackup(options) => backup::verify(&options),
        Command::Verify(options) => cli::verify(options),
        Command::CopyAgain(options) => cli::copy_again(options),
        Command::CutOver(options) => cli::cut_over(options),
        #[cfg(feature = "export")]
        Command::Export(options) => cli::export(options),
        #[cfg(feature = "node")]
        Command::Job(options) => match backup::run_job(options) {
            Ok(code) => return code,
            Err(error) => Err(error),
        },
        Command::Crd { kind } => cli::crd(kind),
        #[cfg(feature = "node")]
        Command::Playground(options) => playground::run(options),
        #[cfg(feature = "node")]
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

/// Connection flags may precede or follow the command. Only the program's own help lists them.
fn parse(program: &'static str) -> Result<Cli, clap::Error> {
    let connects = |name: &str| !LOCAL_COMMANDS.contains(&name);
    let hide =
        |flag: clap::Arg| if flag.get_help_heading() == Some(connection::HEADING) { flag.hide(true) } else { flag };
    let add_flags = |command: clap::Command| match connects(command.get_name()) {
        true => Connection::augment_args(command).mut_args(hide),
        false => command,
    };
    let matches = Cli::command().bin_name(program).mut_subcommands(add_flags).get_matches();
    let mut cli = Cli::from_arg_matches(&matches)?;
    if let Some((_, matches)) = matches.subcommand().filter(|(name, _)| connects(name)) {
        cli.connection.update_from_arg_matches(matches)?;
    }
    Ok(cli)
}
