//! Compares a canary's error rate, latency and throughput as primary with those of the shard's previous primary.

use ringmaster_ring::{CommandWork, LOG_TIME_DOUBLING, Work};

/// The minimum number of commands for a meaningful comparison.
pub(super) const COMMANDS_MIN: u64 = 1_000;
/// The number of timed executions that a command needs before its latency is compared.
const TIMED_MIN: u64 = 8;
/// A canary fails if its error rate exceeds this share, and is also `FAILED_TIMES_MAX` times that of the previous
/// primary.
const FAILED_SHARE_MAX: f64 = 0.01;
const FAILED_TIMES_MAX: f64 = 10.0;
const SLOWDOWN_MAX: f64 = 3.0;
/// A canary fails if its throughput is below this share of the previous primary's.
const RATE_SHARE_MIN: f64 = 0.05;

/// The result of a comparison. Each variant holds the end of a message about the canary.
#[derive(Debug)]
pub(super) enum Comparison {
    Failing(String),
    Slow(String),
    NoWorse(String),
}

pub(super) fn compare(baseline: &Work, canary: &Work) -> Comparison {
    let count = commands(canary);
    let count_before = commands(baseline);
    if count.min(count_before) < COMMANDS_MIN {
        return Comparison::NoWorse(format!(
            "served its shard; error rates and latency were not compared, because it handled only {count} commands and the previous primary {count_before}"
        ));
    }
    let failed = failed_share(canary);
    let before = failed_share(baseline);
    let errors = format!(
        "answered {:.1}% of {count} commands with errors, against {:.1}% for the previous primary",
        failed * 100.0,
        before * 100.0
    );
    if failed > FAILED_SHARE_MAX && failed > before * FAILED_TIMES_MAX {
        return Comparison::Failing(errors);
    }
    match slowdown(baseline, canary) {
        Some(times) if times >= SLOWDOWN_MAX => {
            Comparison::Slow(format!("took {times:.1} times as long as the previous primary for the same commands"))
        }
        Some(times) => Comparison::NoWorse(format!("{errors}; it took {times:.1} times as long for them")),
        None => Comparison::NoWorse(format!("{errors}; too few commands were comparable to compare latency")),
    }
}

/// Returns the end of a message if the canary's throughput has collapsed. Each argument pairs the counters with the
/// seconds that they cover.
pub(super) fn collapse((baseline, baseline_s): (&Work, i64), (canary, canary_s): (&Work, i64)) -> Option<String> {
    let count = commands(canary);
    let before = commands(baseline);
    let is_fewer = (count as f64 * baseline_s as f64) < before as f64 * canary_s as f64 * RATE_SHARE_MIN;
    (before >= COMMANDS_MIN && baseline_s > 0 && is_fewer).then(|| {
        format!(
            "answered {count} commands in {canary_s} s, against {before} in {baseline_s} s for the previous primary"
        )
    })
}

/// The counters' increase since `start`, or since they were reset.
pub(super) fn since(start: &Work, now: &Work) -> Work {
    let added = |(name, work): (&String, &CommandWork)| {
        Some((name.clone(), work.since(start.get(name).copied().unwrap_or_default())?))
    };
    let mut work = now.iter().map(added).collect::<Option<Work>>().unwrap_or_else(|| now.clone());
    work.retain(|_, work| *work != CommandWork::default());
    work
}

pub(super) fn commands(work: &Work) -> u64 {
    work.values().fold(0, |sum, work| work.succeeded.saturating_add(work.failed).saturating_add(sum))
}

fn failed_share(work: &Work) -> f64 {
    work.values().map(|work| work.failed as f64).sum::<f64>() / commands(work) as f64
}

/// The canary's latency relative to the baseline, as the geometric mean over its requests. Each command is compared
/// with the same command, so that a different command mix has no effect.
fn slowdown(baseline: &Work, canary: &Work) -> Option<f64> {
    let mean = |work: &CommandWork| (work.timed >= TIMED_MIN).then(|| work.log_time as f64 / work.timed as f64);
    let mut count = 0.0;
    let mut sum = 0.0;
    for (name, work) in canary {
        if let (Some(now), Some(before)) = (mean(work), baseline.get(name).and_then(mean)) {
            count += work.succeeded as f64;
            sum += work.succeeded as f64 * (now - before);
        }
    }
    (count >= COMMANDS_MIN as f64).then(|| (sum / count / LOG_TIME_DOUBLING as f64).exp2())
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::log_time;

    use super::Comparison::{Failing, NoWorse, Slow};
    use super::*;

    /// For each command: how many succeeded, how many failed, and how many ns each took.
    fn work(commands: &[(&str, u64, u64, u64)]) -> Work {
        let of = |&(name, succeeded, failed, nanos): &(&str, u64, u64, u64)| {
            let timed = succeeded / 32;
            (name.to_owned(), CommandWork { succeeded, failed, timed, log_time: timed * log_time(nanos) })
        };
        commands.iter().map(of).collect()
    }

    #[test]
    fn four_times_as_long_is_slow_and_twice_is_not() {
        let at = |nanos| compare(&work(&[("get", 5_000, 0, 300)]), &work(&[("get", 5_000, 0, nanos)]));
        assert!(matches!((at(600), at(1_200)), (NoWorse(_), Slow(_))));
    }

    #[test]
    fn another_mix_of_commands_is_not_slow() {
        let before = work(&[("get", 90_000, 0, 300), ("zrange", 500, 0, 90_000)]);
        let now = work(&[("get", 500, 0, 300), ("zrange", 90_000, 0, 90_000), ("keys", 9_000, 0, 5_000_000)]);
        assert!(matches!(compare(&before, &now), NoWorse(_)));
    }

    #[test]
    fn a_machine_that_interrupts_one_command_in_twenty_for_50_ms_is_not_slow() {
        let log_time = 95 * log_time(1_000) + 5 * log_time(50_000_000);
        let now = Work::from([("get".to_owned(), CommandWork { succeeded: 3_200, failed: 0, timed: 100, log_time })]);
        assert!(matches!(compare(&work(&[("get", 3_200, 0, 1_000)]), &now), NoWorse(_)));
    }

    #[test]
    fn errors_count_if_they_are_many_and_new() {
        let at = |before, now| compare(&work(&[("set", 10_000, before, 300)]), &work(&[("set", 10_000, now, 300)]));
        assert!(matches!((at(0, 90), at(300, 900), at(10, 200)), (NoWorse(_), NoWorse(_), Failing(_))));
    }

    #[test]
    fn nothing_is_concluded_from_few_commands_or_from_a_member_that_counts_none() {
        let good = work(&[("get", 5_000, 0, 300)]);
        let bad = |count| work(&[("get", count, count, 30_000)]);
        assert!(matches!(compare(&good, &bad(499)), NoWorse(_)));
        assert!(matches!(compare(&Work::new(), &bad(5_000)), NoWorse(_)));
    }

    #[test]
    fn counters_that_were_reset_count_from_the_reset() {
        let gets = |count| work(&[("get", count, 0, 300)]);
        assert_eq!(since(&gets(640), &gets(960)), gets(320));
        assert_eq!(since(&gets(640), &gets(64)), gets(64));
    }
}
