//! SLOWLOG and COMMANDLOG: the logs of slow commands and of large requests and replies.
//!
//! Owns the entries and their thresholds. Each serving thread has a [`Stopwatch`], which detects slow commands without
//! reading the precise clock around every command.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::CommandSpec;
use ringmaster_replica::Mono;
use ringmaster_runtime::env::boot_now;
use rustix::time::{ClockId, clock_getres, clock_gettime};

/// How much of a request one entry stores.
const ARGS_MAX: usize = 32;
const ARG_BYTES_MAX: usize = 128;
/// Replaces secret arguments.
const REDACTED: &[u8] = b"(redacted)";

/// The quantity that a log measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Measure {
    /// How long the command took, in µs.
    Time,
    /// The length of the request in bytes.
    Request,
    /// The length of the reply in bytes.
    Reply,
}

/// The logs of this member, one for each [`Measure`].
#[derive(Debug)]
pub(crate) struct CommandLogs {
    time: CommandLog,
    request: CommandLog,
    reply: CommandLog,
    /// The threshold for LATENCY events, in ms. 0 disables them.
    latency_threshold_ms: AtomicU64,
    /// The shortest request or reply that is logged.
    long_bytes: AtomicUsize,
    /// Whether some threshold is below the coarse clock's resolution.
    times_all: AtomicBool,
}

/// The recent commands that reached a threshold.
#[derive(Debug)]
pub(crate) struct CommandLog {
    /// 0 logs every command, a negative number none.
    threshold: AtomicI64,
    len_max: AtomicUsize,
    last_id: AtomicU64,
    entries: Mutex<VecDeque<Entry>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) id: u64,
    pub(crate) unix_s: u64,
    /// In the unit of the [`Measure`].
    pub(crate) measured: u64,
    pub(crate) args: Vec<Vec<u8>>,
    pub(crate) addr: String,
    pub(crate) name: String,
}

/// Which client sent a command, and when.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    pub(crate) unix_s: u64,
    pub(crate) addr: String,
    pub(crate) name: String,
}

impl Default for CommandLogs {
    fn default() -> Self {
        let logs = Self {
            time: CommandLog::new(10_000),
            request: CommandLog::new(1 << 20),
            reply: CommandLog::new(1 << 20),
            latency_threshold_ms: AtomicU64::new(0),
            long_bytes: AtomicUsize::new(0),
            times_all: AtomicBool::new(false),
        };
        logs.update_derived();
        logs
    }
}

impl CommandLogs {
    pub(crate) fn of(&self, measure: Measure) -> &CommandLog {
        match measure {
            Measure::Time => &self.time,
            Measure::Request => &self.request,
            Measure::Reply => &self.reply,
        }
    }

    pub(crate) fn set_threshold(&self, measure: Measure, threshold: i64) {
        self.of(measure).threshold.store(threshold, Ordering::Relaxed);
        self.update_derived();
    }

    pub(crate) fn latency_threshold_ms(&self) -> u64 {
        self.latency_threshold_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn set_latency_threshold_ms(&self, threshold_ms: u64) {
        self.latency_threshold_ms.store(threshold_ms, Ordering::Relaxed);
        self.update_derived();
    }

    /// Whether a command of this duration is recorded in any log.
    pub(crate) fn wants(&self, took: Duration) -> bool {
        self.time.wants(u64::try_from(took.as_micros()).unwrap_or(u64::MAX)) || self.is_latency_event(took)
    }

    /// Whether a command of this duration is a LATENCY event.
    pub(crate) fn is_latency_event(&self, took: Duration) -> bool {
        let threshold_ms = self.latency_threshold_ms();
        threshold_ms > 0 && took >= Duration::from_millis(threshold_ms)
    }

    /// Whether every command has to be timed by the precise clock.
    pub(crate) fn times_all(&self) -> bool {
        self.times_all.load(Ordering::Relaxed)
    }

    /// Whether a request or a reply of this length may be logged.
    pub(crate) fn may_be_long(&self, bytes: usize) -> bool {
        bytes >= self.long_bytes.load(Ordering::Relaxed)
    }

    fn update_derived(&self) {
        let bytes_of = |log: &CommandLog| usize::try_from(log.threshold()).unwrap_or(usize::MAX);
        self.long_bytes.store(bytes_of(&self.request).min(bytes_of(&self.reply)), Ordering::Relaxed);
        let step = coarse_step();
        let is_below = |time: Duration| time < step;
        let logs_short = u64::try_from(self.time.threshold()).is_ok_and(|us| is_below(Duration::from_micros(us)));
        let latency_ms = self.latency_threshold_ms();
        let monitors_short = latency_ms > 0 && is_below(Duration::from_millis(latency_ms));
        self.times_all.store(logs_short || monitors_short, Ordering::Relaxed);
    }
}

impl CommandLog {
    fn new(threshold: i64) -> Self {
        Self {
            threshold: AtomicI64::new(threshold),
            len_max: AtomicUsize::new(128),
            last_id: AtomicU64::new(0),
            entries: Mutex::default(),
        }
    }

    pub(crate) fn threshold(&self) -> i64 {
        self.threshold.load(Ordering::Relaxed)
    }

    pub(crate) fn len_max(&self) -> usize {
        self.len_max.load(Ordering::Relaxed)
    }

    pub(crate) fn set_len_max(&self, len_max: usize) {
        self.len_max.store(len_max, Ordering::Relaxed);
        self.entries.lock().truncate(len_max);
    }

    /// Whether a command with this measurement belongs in the log.
    pub(crate) fn wants(&self, measured: u64) -> bool {
        u64::try_from(self.threshold()).is_ok_and(|threshold| measured >= threshold) && self.len_max() > 0
    }

    pub(crate) fn add(&self, measured: u64, spec: &CommandSpec, args: &[&[u8]], origin: Origin) {
        let Origin { unix_s, addr, name } = origin;
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        let entry = Entry { id, unix_s, measured, args: shorten(spec, args), addr, name };
        let mut entries = self.entries.lock();
        entries.push_front(entry);
        entries.truncate(self.len_max());
    }

    /// Newest first.
    pub(crate) fn newest(&self, count: usize) -> Vec<Entry> {
        self.entries.lock().iter().take(count).cloned().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.lock().len()
    }

    pub(crate) fn reset(&self) {
        self.entries.lock().clear();
    }
}

/// Truncates and redacts the arguments for a log entry.
fn shorten(spec: &CommandSpec, args: &[&[u8]]) -> Vec<Vec<u8>> {
    let kept = if args.len() > ARGS_MAX { ARGS_MAX - 1 } else { args.len() };
    let shorten = |(arg, is_secret): (&[u8], bool)| match arg.len().checked_sub(ARG_BYTES_MAX) {
        _ if is_secret => REDACTED.to_vec(),
        None | Some(0) => arg.to_vec(),
        Some(more) => {
            let mut short = arg.get(..ARG_BYTES_MAX).unwrap_or_default().to_vec();
            short.extend_from_slice(format!("... ({more} more bytes)").as_bytes());
            short
        }
    };
    let mut shown: Vec<Vec<u8>> = with_secrets(spec, args).take(kept).map(shorten).collect();
    if args.len() > kept {
        shown.push(format!("... ({} more arguments)", args.len() - kept).into_bytes());
    }
    shown
}

/// The arguments of a request, with secrets redacted.
pub(crate) fn redacted<'a>(spec: &CommandSpec, args: &'a [&'a [u8]]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    with_secrets(spec, args).map(|(arg, is_secret)| if is_secret { REDACTED } else { arg })
}

/// Each argument, and whether it may hold a password or a member's authentication proof.
fn with_secrets<'a>(spec: &CommandSpec, args: &'a [&'a [u8]]) -> impl Iterator<Item = (&'a [u8], bool)> + use<'a> {
    let name = spec.name;
    let is = |at: usize, word: &[u8]| args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(word));
    let sets_user = name == "acl" && is(1, b"setuser");
    let sets = name == "config" && is(1, b"set");
    let introduces = name == "client" && is(1, b"forwarded");
    let is_secret = move |at: usize| match name {
        "auth" => at > 0,
        // HELLO version … AUTH name password.
        "hello" => at > 1 && (is(at.saturating_sub(1), b"auth") || is(at.saturating_sub(2), b"auth")),
        "acl" => sets_user && at > 2,
        // Anybody who replays these arguments can act as that client.
        "client" => introduces && at > 2,
        "config" if sets && at > 2 => {
            let named = args.get(at.saturating_sub(1)).map(|name| name.to_ascii_lowercase()).unwrap_or_default();
            [&b"pass"[..], b"auth"].iter().any(|end| named.ends_with(end))
        }
        _ => false,
    };
    args.iter().enumerate().map(move |(at, arg)| (*arg, is_secret(at)))
}

/// Detects the slow commands of one thread.
///
/// Reading the precise clock costs as much as a short command. The coarse clock is nearly free and ticks every few
/// milliseconds, and the precise one is read only after a tick. A command's time then includes the short commands since
/// `began`, a few µs.
#[derive(Debug, Default)]
pub(crate) struct Stopwatch {
    /// The last reading of the coarse clock, in s and ns.
    coarse: Cell<(i64, i64)>,
    /// The last known time at which a command finished.
    ended: Cell<Mono>,
}

impl Stopwatch {
    /// Call this after each command that was not timed. `began` is any time before the command. Returns its duration if
    /// it may have been slow.
    #[inline]
    pub(crate) fn lap(&self, began: Mono) -> Option<Duration> {
        let now = clock_gettime(ClockId::MonotonicCoarse);
        let coarse = (now.tv_sec, now.tv_nsec);
        if self.coarse.replace(coarse) == coarse { None } else { Some(self.precise_lap(began)) }
    }

    /// Like [`lap`](Self::lap), but always reads the precise clock.
    #[cold]
    pub(crate) fn precise_lap(&self, began: Mono) -> Duration {
        let now = boot_now();
        now.since(began.max(self.ended.replace(now)))
    }

    /// Call this when a command that was timed from `began` has finished.
    pub(crate) fn end(&self, began: Mono) -> Duration {
        let now = boot_now();
        self.ended.set(now);
        now.since(began)
    }
}

/// The resolution of the coarse clock.
fn coarse_step() -> Duration {
    let step = clock_getres(ClockId::MonotonicCoarse);
    Duration::new(u64::try_from(step.tv_sec).unwrap_or(1), u32::try_from(step.tv_nsec).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::lookup;

    use super::*;

    fn shown(words: &str) -> String {
        let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
        let shown = shorten(lookup(args[0]).unwrap(), &args);
        shown.iter().map(|arg| String::from_utf8_lossy(arg).into_owned()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn passwords_are_kept_out_of_the_log() {
        for (words, expected) in [
            ("AUTH ann secret", "AUTH (redacted) (redacted)"),
            ("HELLO 3 SETNAME x AUTH ann secret", "HELLO 3 SETNAME x AUTH (redacted) (redacted)"),
            ("ACL SETUSER ann on >secret", "ACL SETUSER ann (redacted) (redacted)"),
            ("ACL GETUSER ann", "ACL GETUSER ann"),
            (
                "CLIENT FORWARDED MARKED ann 10.0.0.1:5000 c0ffee",
                "CLIENT FORWARDED MARKED (redacted) (redacted) (redacted)",
            ),
            ("CLIENT SETNAME ann", "CLIENT SETNAME ann"),
            ("CONFIG SET timeout 1 requirepass secret", "CONFIG SET timeout 1 requirepass (redacted)"),
            ("SET auth secret", "SET auth secret"),
        ] {
            assert_eq!(shown(words), expected);
        }
    }

    #[test]
    fn long_requests_are_shortened() {
        let words = format!("MSET {}", "k v ".repeat(40).trim_end());
        assert!(shown(&words).ends_with(" k v ... (50 more arguments)"), "{}", shown(&words));
        assert!(shown(&format!("SET k {}", "v".repeat(200))).ends_with("v... (72 more bytes)"));
    }

    #[test]
    fn every_command_is_timed_if_a_threshold_is_below_the_coarse_clocks_step() {
        let logs = CommandLogs::default();
        assert!(!logs.times_all() && !logs.may_be_long(1_000) && logs.may_be_long(1 << 20));
        logs.set_threshold(Measure::Time, 0);
        assert!(logs.times_all());
        logs.set_threshold(Measure::Time, -1);
        assert!(!logs.times_all());
        logs.set_latency_threshold_ms(100);
        assert!(!logs.times_all());
        logs.set_threshold(Measure::Reply, 10);
        assert!(logs.may_be_long(10) && !logs.may_be_long(9));
    }

    #[test]
    fn a_stopwatch_finds_what_took_longer_than_a_step_of_the_coarse_clock() {
        let watch = Stopwatch::default();
        let began = boot_now();
        watch.lap(began);
        let sleep = coarse_step() * 3;
        std::thread::sleep(sleep);
        assert!(watch.lap(began).is_some_and(|took| took >= sleep));
        std::thread::sleep(sleep);
        assert!(watch.end(began) >= sleep * 2);
    }
}
