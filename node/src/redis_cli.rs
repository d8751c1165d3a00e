//! `redis-cli` and `valkey-cli` in the image: enough of them for health checks and a quick look.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{ArgAction, Parser};
use redis::{Connection, ConnectionAddr, ConnectionInfo, IntoConnectionInfo, RedisResult, Value};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends one command to a server, and prints the reply as `redis-cli --raw` does.
#[derive(Debug, Parser)]
#[command(name = "redis-cli", bin_name = "redis-cli", disable_help_flag = true)]
pub(crate) struct RedisCli {
    /// The server's host.
    #[arg(short, default_value = crate::options::LOOPBACK)]
    host: String,
    /// The server's port.
    #[arg(short, default_value_t = 6379)]
    port: u16,
    /// The server's Unix socket, instead of -h and -p.
    #[arg(short)]
    socket: Option<PathBuf>,
    /// A URL such as redis://:password@host:6379/0, instead of -h and -p.
    #[arg(short)]
    url: Option<String>,
    /// The password. Default: the variable REDISCLI_AUTH or VALKEYCLI_AUTH.
    #[arg(short = 'a', long, allow_hyphen_values = true)]
    pass: Option<String>,
    /// The user that the password belongs to.
    #[arg(long)]
    user: Option<String>,
    /// The database.
    #[arg(short = 'n')]
    database: Option<u32>,
    /// Exit with status 1 if the reply is an error.
    #[arg(short = 'e')]
    fails_on_error: bool,
    /// Accepted for compatibility.
    #[arg(long = "raw", alias = "no-auth-warning", short = 'c', action = ArgAction::Count)]
    _without_effect: u8,
    /// Print help.
    #[arg(long, action = ArgAction::Help)]
    help: (),
    /// The command and its arguments.
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

impl RedisCli {
    /// As with the original, an error reply such as `NOAUTH` is a success. Health checks rely on that.
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        let reply = request(&mut self.connect()?, &self.command).context("the server did not reply")?;
        print(&reply);
        Ok(if self.fails_on_error && matches!(reply, Value::ServerError(_)) {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        })
    }

    fn connect(&self) -> anyhow::Result<Connection> {
        let address: ConnectionInfo = match (&self.url, &self.socket) {
            (_, Some(path)) => ConnectionAddr::Unix(path.clone()).into_connection_info()?,
            (Some(url), None) => url.replacen("valkey://", "redis://", 1).into_connection_info()?,
            (None, None) => (self.host.as_str(), self.port).into_connection_info()?,
        };
        let place = address.addr().to_string();
        let connected = redis::Client::open(address)?.get_connection_with_timeout(CONNECT_TIMEOUT);
        let mut connection = connected.with_context(|| format!("cannot connect to {place}"))?;
        let of_variable = || ["REDISCLI_AUTH", "VALKEYCLI_AUTH"].into_iter().find_map(|name| std::env::var(name).ok());
        let password = self.pass.clone().or_else(of_variable).filter(|password| !password.is_empty());
        let login = password
            .map(|password| ["AUTH".to_owned()].into_iter().chain(self.user.clone()).chain([password]).collect());
        let select = self.database.map(|database| vec!["SELECT".to_owned(), database.to_string()]);
        for words in login.into_iter().chain(select) {
            if let Value::ServerError(error) = request(&mut connection, &words)? {
                eprintln!(
                    "{} failed: {} {}",
                    words.first().map_or("", String::as_str),
                    error.code(),
                    error.details().unwrap_or_default()
                );
            }
        }
        Ok(connection)
    }
}

fn request(connection: &mut Connection, words: &[String]) -> RedisResult<Value> {
    connection.send_packed_command(&redis::Cmd::new().arg(words).get_packed_command())?;
    connection.recv_response()
}

fn print(reply: &Value) {
    match reply {
        Value::Nil => println!(),
        Value::Okay => println!("OK"),
        Value::Int(number) => println!("{number}"),
        Value::SimpleString(text) => println!("{text}"),
        Value::BulkString(bytes) => println!("{}", String::from_utf8_lossy(bytes)),
        Value::Array(items) => items.iter().for_each(print),
        Value::ServerError(error) => println!("{} {}", error.code(), error.details().unwrap_or_default()),
        other => println!("{other:?}"),
    }
}
