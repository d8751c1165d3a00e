//! The command line, which starts a member, a standalone server, a sidecar, a health check or a client.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::Parser;

use crate::health::Health;
use crate::options::{Options, OptionsError};
use crate::redis_cli::RedisCli;
use crate::run::run_member;
use crate::sidecar::Sidecar;
use crate::standalone::{self, Standalone, TemporaryFiles};

const INVALID_OPTION: u8 = 2;
/// A member cannot start without one of these flags, or their variables.
const MEMBER_FLAGS: [&str; 5] = ["--member", "--cluster", "--config", "--token-file", "--data-dir"];
const INFORMATION_FLAGS: [&str; 5] = ["-h", "--help", "-v", "-V", "--version"];

/// Runs `ringmaster-node`. The exit status is 0 after a clean shutdown, 1 after a fatal error, and 2 for an invalid
/// option.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    ringmaster_runtime::heap::begin_with_small_pages();
    let mut args = Vec::from_iter(args);
    let mut files = TemporaryFiles::default();
    // The image supplies this argument by default, also to a member that has all its options in variables.
    if args.get(1..).is_some_and(|rest| rest == ["standalone"]) && standalone::is_member() {
        args.pop();
    }
    // The image has links with the names of Redis's programs.
    if let Some(program) =
        args.first().filter(|it| name_of(it).starts_with("redis-") || name_of(it).starts_with("valkey-"))
    {
        args.insert(0, program.clone());
    } else if is_for_redis(args.get(1..).unwrap_or_default()) {
        args.insert(1, "redis-server".into());
    }
    let options = match args.get(1).map(name_of) {
        Some("health") => {
            let checked = Health::parse_from(args.iter().skip(1)).check();
            return checked.map_or_else(|error| fail(&error, ExitCode::FAILURE), |()| ExitCode::SUCCESS);
        }
        Some("sidecar") => {
            let served = Sidecar::parse_from(args.iter().skip(1)).run();
            return served.unwrap_or_else(|error| fail(&error, ExitCode::FAILURE));
        }
        Some("redis-cli" | "valkey-cli") => {
            let replied = RedisCli::parse_from(args.iter().skip(1)).run();
            return replied.unwrap_or_else(|error| fail(&error, ExitCode::FAILURE));
        }
        Some("standalone") => Standalone::parse_from(args.iter().skip(1)).into_options(None, &mut files),
        Some("redis-server" | "valkey-server") => {
            let words = args.get(2..).unwrap_or_default();
            let asked = words.first().filter(|word| INFORMATION_FLAGS.iter().any(|flag| word == flag));
            let own = asked.map(|flag| if flag == "-v" { "-V".into() } else { flag.clone() });
            Standalone::parse_from(["standalone".into()].into_iter().chain(own)).into_options(Some(words), &mut files)
        }
        Some("redis-stack-server") => {
            Err(anyhow::anyhow!("this image has no modules: use redis-server if the application needs none"))
        }
        Some("memcached" | "-m") => Err(anyhow::anyhow!(
            "in place of `memcached -m 256`, use `standalone --memcached-port 11211 --memory-max 256Mi --dir=`"
        )),
        Some("sh" | "bash") => Err(anyhow::anyhow!(
            "this image has no shell: give redis-server its arguments directly, or a password in REDIS_PASSWORD"
        )),
        _ => match Options::read(args.into_iter()) {
            Err(OptionsError::Clap(error)) => error.exit(),
            options => options.map_err(Into::into),
        },
    };
    options.map_or_else(|error| fail(&error, INVALID_OPTION.into()), run_member)
}

/// A program's name without its folder. A flag stays as it is.
fn name_of(word: &OsString) -> &str {
    let is_flag = word.as_encoded_bytes().starts_with(b"-");
    Path::new(word).file_name().filter(|_| !is_flag).unwrap_or(word).to_str().unwrap_or_default()
}

/// Whether the arguments are for a server whose name was left out, as Redis's image allows.
fn is_for_redis(args: &[OsString]) -> bool {
    let Some(first) = args.first().map(name_of) else { return false };
    let is_of_member = |word| MEMBER_FLAGS.contains(&name_of(word).split('=').next().unwrap_or_default());
    (first.starts_with("--") && !INFORMATION_FLAGS.contains(&first) || first.ends_with(".conf"))
        && !standalone::is_member()
        && !args.iter().any(is_of_member)
}

fn fail(error: &anyhow::Error, status: ExitCode) -> ExitCode {
    eprintln!("error: {}", format!("{error:#}").trim_start_matches("error: ").trim_end());
    status
}
