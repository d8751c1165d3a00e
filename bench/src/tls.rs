//! Measures a server's CPU time per request with and without TLS, in microseconds. Handshakes are left out.
//!
//! At full speed, a client with TLS sends fewer requests, because it encrypts too. The server then sleeps and wakes
//! more often per request, which counts as a cost of TLS. So both kinds of client are also measured at one fixed rate.

use crate::benchmarks::{Bench, SMALL_CACHE};
use crate::cpu::ROUNDS;
use crate::load::{Load, Request};
use crate::results::{Comparison, Measure};
use crate::servers::{Kind, Server, ServerConfig};
use crate::valkey_benchmark::{cost_us, endless, fill};

const SETS: Load = Load { keys: 100_000, value_bytes: 100, ..Request::Set.load() };
/// Each pipeline depth, and the goal for Ringmaster's ratio.
const DEPTHS: [(usize, f64); 2] = [(1, 1.25), (16, 1.15)];
/// The fixed rate takes this share of a core with TLS, judging by the cost at full speed.
const BUSY_SHARE: f64 = 2.0 / 3.0;
const WITH: &str = "with TLS";
const WITHOUT: &str = "without TLS";

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut servers = bench.start(&[Kind::Ringmaster, Kind::Before], ServerConfig { has_tls: true, ..SMALL_CACHE })?;
    servers.extend(bench.start(&[Kind::Valkey], ServerConfig { has_tls: true, ..ServerConfig::DEFAULT })?);
    servers.iter().try_for_each(|server| fill(bench, server, SETS))?;
    let mut measures = Vec::new();
    for request in [Request::Get, Request::Set] {
        for (depth, goal) in DEPTHS {
            for server in &servers {
                let row = format!("{}, P={depth}, {}", request.name(), server.kind.name());
                if bench.is_selected(&row) {
                    let goal = (!server.kind.is_competitor()).then_some(goal);
                    let measured = measure(bench, server, &row, Load { request, ..SETS }, depth)?;
                    measures.extend(measured.map(|measure| Measure { goal, ..measure }));
                }
            }
        }
    }
    Ok(measures)
}

fn measure(bench: &Bench<'_>, server: &Server, row: &str, load: Load, depth: usize) -> anyhow::Result<[Measure; 2]> {
    let [mut full_speed, mut fixed_rate] = ["full speed", "fixed rate"].map(|pace| Measure {
        compared: Comparison::Pair(WITH.to_owned(), WITHOUT.to_owned()),
        ..Measure::new(format!("{row}, {pace}"))
    });
    let cost = |client: &str, options: &[&str]| {
        let port = if client == WITH { server.tls_port() } else { server.port };
        let mut command = endless(bench, port, load, depth);
        if client == WITH {
            command.args(["--tls", "--insecure"]);
        }
        cost_us(bench, server, command.args(options))
    };
    for round in 0..bench.rounds(ROUNDS) {
        let order = if round % 2 == 0 { [WITH, WITHOUT] } else { [WITHOUT, WITH] };
        let mut rate = 0.0;
        for client in order {
            let cost = cost(client, &[])?;
            full_speed.record(client, cost);
            if client == WITH {
                rate = BUSY_SHARE * 1e6 / cost;
            }
        }
        for client in order {
            fixed_rate.record(client, cost(client, &["--rps", &format!("{rate:.0}")])?);
        }
    }
    Ok([full_speed, fixed_rate])
}
