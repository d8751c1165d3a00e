//! The command line, which starts a member, a standalone server, a sidecar or a health check.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;

use crate::health::Health;
use crate::options::{Options, OptionsError};
use crate::run::run_member;
use crate::sidecar::Sidecar;
use crate::standalone::{self, Standalone, TemporaryFiles};

const INVALID_OPTION: u8 = 2;

/// Runs `ringmaster-node`. The exit status is 0 after a clean shutdown, 1 after a fatal error, and 2 for an invalid
/// option.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    ringmaster_runtime::heap::begin_with_small_pages();
    let (mut args, mut files) = (Vec::from_iter(args), TemporaryFiles::default());
    // The image supplies this argument by default, also to a member that has all its options in variables.
    if args.get(1..).is_some_and(|rest| rest == ["standalone"]) && standalone::is_member() {
        args.pop();
    }
    let options = match args.get(1).and_then(|word| word.to_str()) {
        Some("health") => {
            let checked = Health::parse_from(args.iter().skip(1)).check();
            return checked.map_or_else(|error| fail(&error, ExitCode::FAILURE), |()| ExitCode::SUCCESS);
        }
        Some("sidecar") => {
            let served = Sidecar::parse_from(args.iter().skip(1)).run();
            return served.unwrap_or_else(|error| fail(&error, ExitCode::FAILURE));
        }
        Some("standalone") => Standalone::parse_from(args.iter().skip(1)).into_options(&mut files),
        _ => match Options::read(args.into_iter()) {
            Err(OptionsError::Clap(error)) => error.exit(),
            options => options.map_err(Into::into),
        },
    };
    options.map_or_else(|error| fail(&error, INVALID_OPTION.into()), run_member)
}

fn fail(error: &anyhow::Error, status: ExitCode) -> ExitCode {
    eprintln!("error: {}", format!("{error:#}").trim_start_matches("error: ").trim_end());
    status
}
