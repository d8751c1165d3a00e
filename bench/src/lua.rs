//! Measures the CPU time of each of Lua's library functions beside Valkey's, in microseconds for 200 calls.
//!
//! One connection sends each script by `EVALSHA` to a server without a replica. The run fails if a script fails, or if
//! a function that scripts can see has no row.

mod scripts;

use anyhow::Context as _;

use crate::benchmarks::{Bench, SMALL_CACHE, per};
use crate::client::{Requests, StopAfter};
use crate::cpu::ROUNDS;
use crate::load::{ExpectedReply, Protocol, append_command};
use crate::report::{format_number, table};
use crate::results::{Measure, Results};
use crate::servers::{Kind, Server, ServerConfig};
use crate::sweep::{mean, ranked};
use crate::usage::cpu_ns;

const DEPTH: usize = 8;
/// One measurement takes this fraction of the usual duration, because there are thousands of them.
const DURATION_DIVISOR: u32 = 16;
/// Returns the names of all functions that scripts can see. `server` is another name for `redis`.
const LIST_FUNCTIONS: &str = "local names = {}
    for name, value in pairs(_G) do
      if type(value) == 'function' then names[#names + 1] = name end
      if type(value) == 'table' and name ~= '_G' and name ~= 'server' then
        for field, member in pairs(value) do
          if type(member) == 'function' then names[#names + 1] = name .. '.' .. field end
        end
      end
    end
    return names";

/// Runs the script with this SHA-1.
#[derive(Clone, Copy)]
struct EvalSha<'a>(&'a str);

impl Requests for EvalSha<'_> {
    fn append(self, _: Protocol, _: u64, out: &mut Vec<u8>) -> ExpectedReply {
        append_command(out, &[b"EVALSHA", self.0.as_bytes(), b"1", b"key"]);
        ExpectedReply::Exactly(b"$4\r\ndone\r\n")
    }
}

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut servers = bench.start(&[Kind::Ringmaster, Kind::Before], SMALL_CACHE)?;
    servers.extend(bench.start(&[Kind::Valkey], ServerConfig::DEFAULT)?);
    let scripts = scripts::all();
    for server in &servers {
        let mut connection = server.connect()?;
        redis::cmd("SET").arg("key").arg("value").exec(&mut connection)?;
        if server.kind == Kind::Ringmaster {
            let mut missing: Vec<String> = redis::cmd("EVAL").arg(LIST_FUNCTIONS).arg(0).query(&mut connection)?;
            missing.retain(|function| !scripts.contains_key(function.as_str()));
            anyhow::ensure!(missing.is_empty(), "no row for {}", missing.join(", "));
        }
    }
    let selected = scripts.iter().filter(|(name, _)| bench.is_selected(name));
    let mut rows = Vec::from_iter(selected.map(|(name, script)| (Measure::new_cost(*name, None), script)));
    anyhow::ensure!(!rows.is_empty(), "no Lua function has such a name");
    // A row's rounds are spread over the run, so that a disturbance affects only one of them.
    for _ in 0..bench.rounds(ROUNDS) {
        for (measure, script) in &mut rows {
            for server in &servers {
                let name = server.kind.name();
                measure.record(name, cost_us(bench, server, script).with_context(|| format!("{name}: {script}"))?);
            }
        }
    }
    Ok(rows.into_iter().map(|(measure, _)| measure).collect())
}

/// Lists the rows from the worst ratio to the best.
pub(crate) fn summary(Results { measures, .. }: &Results) -> String {
    let ratios = ranked(measures);
    if ratios.is_empty() {
        return table(measures);
    }
    let rows = Vec::from_iter(ratios.iter().map(|(row, _)| Measure::clone(row)));
    format!("{}\nGeometric mean of {} ratios: {}\n", table(&rows), rows.len(), format_number(mean(&ratios)))
}

fn cost_us(bench: &Bench<'_>, server: &Server, script: &str) -> anyhow::Result<f64> {
    let sha: String = redis::cmd("SCRIPT").arg("LOAD").arg(script).query(&mut server.connect()?)?;
    let mut client = server.client(1, 1)?;
    client.closed_loop(EvalSha(&sha), 1, StopAfter::Count(1))?;
    let before = cpu_ns(server.pid)?;
    let runs = client.closed_loop(EvalSha(&sha), DEPTH, StopAfter::Time(bench.duration / DURATION_DIVISOR))?.operations;
    Ok(per(cpu_ns(server.pid)? - before, runs) / 1e3)
}
