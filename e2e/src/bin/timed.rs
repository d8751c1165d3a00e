//! The application redis-rs of `../../frameworks/timed`, with the blocking cluster client. In: HOST:PORT.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use redis::cluster::ClusterClient;

fn main() -> Result<()> {
    let address = std::env::args().nth(1).context("usage: timed HOST:PORT")?;
    let mut connection = ClusterClient::new([format!("redis://{address}")])?.get_connection()?;
    for number in 0_u64.. {
        let began = Instant::now();
        match redis::cmd("SET").arg(format!("redis-rs:{}", number % 100)).arg(number).exec(&mut connection) {
            Ok(()) => println!("{}", began.elapsed().as_secs_f64() * 1_000.0),
            Err(error) => println!("! {error}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
