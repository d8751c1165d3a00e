//! The redis-rs application of `../../frameworks/timed`, which uses the blocking cluster client. In: HOST:PORT.
//!
//! That client never recovers from an unexpected end of file, so the application then opens a new connection, as the
//! docs advise.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use redis::cluster::ClusterClient;

fn main() -> Result<()> {
    let address = std::env::args().nth(1).context("usage: timed HOST:PORT")?;
    let client = ClusterClient::new([format!("redis://{address}")])?;
    let mut connection = client.get_connection()?;
    for number in 0_u64.. {
        let started = Instant::now();
        match redis::cmd("SET").arg(format!("redis-rs:{}", number % 100)).arg(number).exec(&mut connection) {
            Ok(()) => println!("{}", started.elapsed().as_secs_f64() * 1_000.0),
            Err(error) => {
                println!("! {error}");
                if error.to_string().contains("unexpected end of file") {
                    connection = client.get_connection()?;
                }
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
