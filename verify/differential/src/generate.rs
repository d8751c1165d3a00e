//! Generates command sequences from a seed: commands from a weighted grammar, scripts, and occasional malformed
//! commands.

use std::collections::{BTreeMap, BTreeSet};

use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_engine::{Flags, Handler, Keys, Protocol, lookup};
use ringmaster_ring::Slot;

use crate::grammar::{Grammar, Node, Templates};
use crate::scripts::Scripts;
use crate::target::{Command, Step};

/// One in this many commands is malformed: it has a missing, extra or odd argument.
const MALFORMED_ONE_IN: u32 = 25;
/// One in this many keys is drawn from the keys of a random type.
const WRONG_TYPE_ONE_IN: u32 = 30;
/// One in this many steps is a transaction.
const TRANSACTION_ONE_IN: u32 = 40;
/// One in this many steps is a transaction with WATCH.
const WATCHED_ONE_IN: u32 = 200;
/// One in this many steps is a blocking command, which a second connection wakes.
const BLOCKING_ONE_IN: u32 = 200;
/// One in this many steps uses Pub/Sub.
const PUBSUB_ONE_IN: u32 = 300;
/// One in this many commands runs or manages a script.
const SCRIPT_ONE_IN: u32 = 10;
/// One in this many commands with keys is passed to COMMAND GETKEYSANDFLAGS instead of being executed.
const GETKEYS_ONE_IN: u32 = 100;
/// At the proxy port, one in this many steps has keys in several shards.
const SPLIT_ONE_IN: u32 = 15;
/// In a cluster, every key begins with this.
pub const HASH_TAG: &str = "{k}";
/// The database that some transactions select.
pub const OTHER_DATABASE: &[u8] = b"3";

/// Modulus and remainder, in seconds, of every absolute time that a command specifies. The comparison recognizes such
/// times by the remainder, and requires them to match exactly.
const EXPLICIT_TIME: (u64, u64) = (10_000, 7_777);

/// A time after `after_s`, in seconds, with the remainder of [`EXPLICIT_TIME`].
pub fn explicit_time(after_s: u64) -> u64 {
    let (modulus, remainder) = EXPLICIT_TIME;
    (after_s / modulus + 1) * modulus + remainder
}

/// Whether a time, in seconds, was specified by a command rather than computed from a server's clock.
pub fn is_explicit_time(s: i64) -> bool {
    u64::try_from(s).is_ok_and(|s| s % EXPLICIT_TIME.0 == EXPLICIT_TIME.1)
}

/// Replacement arguments for malformed commands. Small positive numbers are left out: as TTLs they would expire during
/// the run, at slightly different times on the two servers.
const ODD_ARGUMENTS: [&str; 15] = [
    "",
    "abc",
    "0",
    "-1",
    "-0",
    "+1",
    " 1",
    "01",
    "1.5",
    "1e3",
    "nan",
    "inf",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551616",
];

/// Whether a command has keys, and all of them in one slot.
pub fn has_one_slot(command: &Command) -> bool {
    keys_of(command).into_iter().map(Slot::of_key).collect::<BTreeSet<_>>().len() == 1
}

/// The keys that a command names. A malformed command has none.
pub fn keys_of(command: &Command) -> Vec<&[u8]> {
    let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
    lookup(&command[0]).and_then(|spec| spec.keys_of(&args).ok()).into_iter().flatten().collect()
}

/// The properties of the servers under test that limit which commands can be generated.
#[derive(Clone, Copy, Debug)]
pub struct TargetProfile {
    /// In a cluster all keys of a step are in one slot, and there is one database.
    pub in_cluster: bool,
    /// The cluster is reached through its proxy port, which splits some commands among shards.
    pub at_proxy: bool,
    /// Ringmaster has a replica, and Valkey has none.
    pub has_replica: bool,
    pub protocol: Protocol,
    pub now_ms: u64,
}

pub struct Generator<'g> {
    grammar: &'g Grammar,
    pub(crate) templates: &'g Templates,
    pub(crate) rng: StdRng,
    profile: TargetProfile,
    pub(crate) scripts: Scripts,
    /// How often each command was placed in a generated script.
    script_calls: BTreeMap<String, u64>,
    /// A step that must follow the previous one.
    next: Option<Step>,
    /// How many stream entries were added to wake blocked readers.
    entries: u64,
}

impl<'g> Generator<'g> {
    pub fn new(grammar: &'g Grammar, templates: &'g Templates, rng: StdRng, profile: TargetProfile) -> Self {
        Self {
            grammar,
            templates,
            rng,
            profile,
            scripts: Scripts::default(),
            script_calls: BTreeMap::new(),
            next: None,
            entries: 0,
        }
    }

    pub fn step(&mut self) -> Step {
        if !self.profile.at_proxy {
            return self.any_step();
        }
        if self.next.is_none() && self.one_in(SPLIT_ONE_IN) {
            return Step::One(self.split_command());
        }
        let mut step = self.any_step();
        // A single shard executes a transaction, so keep only the commands whose keys are in one slot.
        if let Step::Transaction(commands) | Step::Watched { commands, .. } = &mut step {
            commands.retain(has_one_slot);
        }
        step
    }

    /// A step that a replica answers, or forwards over a pooled connection: it needs no state at the primary.
    pub fn stateless_step(&mut self) -> Step {
        let is_stateless = |command: &Command| {
            lookup(&command[0]).is_some_and(|spec| {
                spec.flags.has(Flags::SCRIPT) || spec.accesses_data() && !spec.flags.has(Flags::BLOCKING)
            })
        };
        loop {
            let step = self.step();
            if matches!(step, Step::One(_) | Step::Transaction(_)) && step.commands().into_iter().all(is_stateless) {
                return step;
            }
        }
    }

    /// A command whose keys are spread over the shards.
    fn split_command(&mut self) -> Command {
        const NAMES: [&str; 7] = ["MSET", "MSET", "MGET", "EXISTS", "TOUCH", "DEL", "UNLINK"];
        let name = NAMES[self.rng.gen_range(0..NAMES.len())];
        let mut command = vec![Vec::from(name)];
        for _ in 0..self.rng.gen_range(1..6) {
            command.push(format!("spread{}", self.rng.gen_range(0..12)).into());
            command.extend((name == "MSET").then(|| self.word("v")));
        }
        command
    }

    fn any_step(&mut self) -> Step {
        if let Some(step) = self.next.take() {
            return step;
        }
        if self.one_in(TRANSACTION_ONE_IN) {
            let count = self.rng.gen_range(1..6);
            let mut commands: Vec<Command> = (0..count).map(|_| self.command()).collect();
            // Drop commands that would end the transaction or reset the connection. They are tested in steps of their
            // own.
            commands.retain(|command| {
                !matches!(command[0].as_slice(), b"RESET" | b"HELLO" | b"AUTH" | b"EXEC" | b"DISCARD" | b"CLUSTERSCAN")
                    && !changes_users(command)
            });
            if self.one_in(30) {
                let key = self.word("k");
                let choices = [vec![b"MULTI".to_vec()], vec![b"WATCH".to_vec(), key], vec![b"UNWATCH".to_vec()]];
                commands.extend(choices.get(self.rng.gen_range(0..4)).cloned());
            }
            if !self.profile.in_cluster && self.one_in(10) {
                commands.insert(0, vec![b"SELECT".to_vec(), OTHER_DATABASE.to_vec()]);
                commands.push(vec![b"SELECT".to_vec(), b"0".to_vec()]);
            }
            return Step::Transaction(commands);
        }
        if self.one_in(WATCHED_ONE_IN) {
            let keys = (0..self.rng.gen_range(1..3)).map(|_| self.word("k")).collect();
            let keys: Vec<Vec<u8>> = keys;
            let concurrent = self.one_in(2).then(|| match self.profile.in_cluster {
                // XSETID and XGROUP abort a transaction that watches the stream; in Valkey they do not.
                false => loop {
                    let command = self.data_command();
                    if command[0] != b"XSETID" && command[0] != b"XGROUP" {
                        break command;
                    }
                },
                // A handover may also abort the transaction, so use a write that is certain to abort it on both
                // servers.
                true => vec![b"SET".to_vec(), keys[0].clone(), self.word("v")],
            });
            let commands = (0..self.rng.gen_range(1..4)).map(|_| self.data_command()).collect();
            return Step::Watched { keys, concurrent, commands };
        }
        if self.one_in(BLOCKING_ONE_IN) {
            return self.blocking_step();
        }
        if !self.profile.in_cluster && self.one_in(PUBSUB_ONE_IN) {
            return self.pubsub_step();
        }
        let command = self.command();
        if command[0] == b"RESET" {
            // RESET switches the connection back to RESP2.
            self.next = Some(Step::One(vec![b"HELLO".to_vec(), self.word("protocol")]));
        }
        Step::One(command)
    }

    /// How often each command was placed in a generated script.
    pub fn called_in_scripts(&self) -> &BTreeMap<String, u64> {
        &self.script_calls
    }

    pub(crate) fn count_script_call(&mut self, command: &Command) {
        *self.script_calls.entry(String::from_utf8_lossy(&command[0]).to_ascii_uppercase()).or_default() += 1;
    }

    fn command(&mut self) -> Command {
        if self.one_in(SCRIPT_ONE_IN) { self.script_command() } else { self.plain_command() }
    }

    /// A command that reads or writes data.
    pub fn data_command(&mut self) -> Command {
        loop {
            let command = self.plain_command();
            if lookup(&command[0]).is_some_and(|spec| matches!(spec.handler, Handler::Data(_))) {
                return command;
            }
        }
    }

    /// A blocking command, and a write that wakes it.
    fn blocking_step(&mut self) -> Step {
        if self.one_in(4) {
            return self.blocking_read_step();
        }
        let is_list = self.rng.gen_range(0..5) < 3;
        let kind = if is_list { "l" } else { "z" };
        let first = self.word(kind);
        let second = self.word(kind);
        let keys = [first.clone(), second.clone()];
        let woken_key = if self.one_in(4) { second.clone() } else { first.clone() };
        let timeout = if self.profile.in_cluster { "20" } else { "2" };
        let mut text = |choices: &[&str]| choices[self.rng.gen_range(0..choices.len())].as_bytes().to_vec();
        let left = text(&["LEFT", "RIGHT"]);
        let right = text(&["LEFT", "RIGHT"]);
        let low = text(&["MIN", "MAX"]);
        let pop = text(&["BLPOP", "BRPOP"]);
        let push = text(&["LPUSH", "RPUSH"]);
        let take = text(&["BZPOPMIN", "BZPOPMAX"]);
        let word = |text: &str| text.as_bytes().to_vec();
        // BLMOVE and BRPOPLPUSH block only on their source key, so the write must go to that key.
        let (command, key) = match (is_list, self.rng.gen_range(0..5)) {
            (true, 0) => (vec![word("BLMOVE"), first.clone(), second, left, right, word(timeout)], first),
            (true, 1) => (vec![word("BRPOPLPUSH"), first.clone(), second, word(timeout)], first),
            (true, 2) => {
                let options = [left, word("COUNT"), word("2")];
                ([vec![word("BLMPOP"), word(timeout), word("2"), first, second], options.to_vec()].concat(), woken_key)
            }
            (true, _) => (vec![pop, first, second, word(timeout)], woken_key),
            (false, 0) => (vec![word("BZMPOP"), word(timeout), word("2"), first, second, low], woken_key),
            (false, _) => (vec![take, first, second, word(timeout)], woken_key),
        };
        let waker = match is_list {
            true => vec![push, key, self.word("m"), self.word("m")],
            false => vec![word("ZADD"), key, self.word("n"), self.word("m"), word("7"), self.word("m")],
        };
        let step = Step::Blocking { command, waker };
        if !self.profile.in_cluster {
            return step;
        }
        // After a handover, the blocking command may be retried after the write. Delete the keys first, so that both
        // orders give the same result.
        self.next = Some(step);
        Step::One([vec![word("DEL")], keys.to_vec()].concat())
    }

    /// An XREAD that blocks for the next entry. It uses a dedicated stream, so that adding the entry always succeeds.
    fn blocking_read_step(&mut self) -> Step {
        let word = |text: &str| text.as_bytes().to_vec();
        let number = self.rng.gen_range(0..2);
        let key = self.key("w", number);
        let other = self.key("w", 9);
        let block = word(if self.profile.in_cluster { "20000" } else { "2000" });
        let streams = word("STREAMS");
        // IDs only increase. Avoid `$` in a cluster, where a retry after a handover would resolve it to a later ID.
        let end = format!("{}-5", 1_000 + self.entries).into();
        let end = if self.profile.in_cluster || self.one_in(2) { end } else { word("$") };
        self.entries += 1;
        let id = format!("{}-1", 1_000 + self.entries);
        let command = match self.rng.gen_range(0..3) {
            0 => vec![word("XREAD"), word("BLOCK"), block, streams, key.clone(), end],
            1 => vec![word("XREAD"), word("BLOCK"), block, streams, other, key.clone(), word("0"), end],
            _ => vec![word("XREAD"), word("BLOCK"), block, word("COUNT"), word("1"), streams, key.clone(), end],
        };
        Step::Blocking { command, waker: vec![word("XADD"), key, id.into(), self.word("m"), self.word("v")] }
    }

    fn pubsub_step(&mut self) -> Step {
        let rng = &mut self.rng;
        let mut draw = |choices: &[&str]| choices[rng.gen_range(0..choices.len())].as_bytes().to_vec();
        const CHANNELS: [&str; 3] = ["c0", "c1", "c2"];
        const PATTERNS: [&str; 5] = ["c*", "?1", "c[02]", "nothing", "*"];
        let mut subscriptions: Vec<Command> = Vec::new();
        while subscriptions.len() < 3 {
            let name = draw(&["SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE"]);
            let names: &[&str] = if name == b"PSUBSCRIBE" { &PATTERNS } else { &CHANNELS };
            subscriptions.push(vec![name, draw(names), draw(names)]);
        }
        let mut concurrent: Vec<Command> = Vec::new();
        while concurrent.len() < 6 {
            concurrent.push(match draw(&["PUBLISH", "SPUBLISH", "PUBSUB"]) {
                name if name == b"PUBSUB" => {
                    match draw(&["CHANNELS", "NUMSUB", "NUMPAT", "SHARDCHANNELS", "SHARDNUMSUB"]) {
                        word if word == b"NUMPAT" => vec![name, word],
                        word if word.ends_with(b"NUMSUB") => vec![name, word, draw(&CHANNELS), draw(&CHANNELS)],
                        word => vec![name, word, draw(&PATTERNS)],
                    }
                }
                name => vec![name, draw(&CHANNELS), draw(&["", "message", "other"])],
            });
        }
        Step::PubSub { subscriptions, concurrent }
    }

    /// A command from the grammar, as opposed to a generated script.
    pub(crate) fn plain_command(&mut self) -> Command {
        let rules = &self.grammar.rules;
        let rule = rules.pick(self.rng.gen_range(0..rules.total()));
        let mut command = Vec::new();
        self.expand(rule, &mut command);
        if !self.is_comparable(&command) {
            return self.plain_command();
        }
        if self.one_in(GETKEYS_ONE_IN) && has_keys(&command) {
            return [vec![b"COMMAND".to_vec(), b"GETKEYSANDFLAGS".to_vec()], command].concat();
        }
        // Malforming such a ZADD could add a different score to a set whose scores must be equal, which makes results
        // unspecified.
        let one_score = command[0] == b"ZADD" && command[1].get(self.key_prefix().len()) == Some(&b'y');
        // Malforming these commands could change the state of the connection or the server, or make a result random.
        const NEVER_MALFORMED: [&[u8]; 12] = [
            b"EXEC", b"COMMAND", b"SPOP", b"PFCOUNT", b"SELECT", b"HELLO", b"CLIENT", b"CONFIG", b"WAIT", b"XREAD",
            b"ROLE", b"SLOWLOG",
        ];
        // A malformed blocking command could block forever.
        let blocks = lookup(&command[0]).is_some_and(|spec| spec.flags.has(Flags::BLOCKING));
        let changes_state = NEVER_MALFORMED.contains(&command[0].as_slice()) || changes_users(&command);
        if !one_score && !blocks && !changes_state && self.one_in(MALFORMED_ONE_IN) {
            let original = command.clone();
            self.malform(&mut command);
            // Without its section INFO describes the process, and so does MEMORY for an existing key.
            let describes_process = matches!(command[0].as_slice(), b"INFO" | b"MEMORY");
            // A cluster refuses SORT patterns that may refer to other slots, while the Valkey is a single server.
            let needs_one_server = command[0].starts_with(b"SORT") || !self.is_in_one_slot(&command);
            if describes_process || self.profile.in_cluster && needs_one_server {
                return original;
            }
        }
        command
    }

    fn is_comparable(&self, command: &Command) -> bool {
        match command[0].as_slice() {
            b"WAIT" | b"ROLE" => !self.profile.has_replica,
            // At the proxy port, a SCAN page ends at a shard boundary. Complete scans are compared in the data check
            // instead.
            b"SCAN" => !self.profile.at_proxy,
            b"CLIENT" => !self.profile.at_proxy || command.get(1).is_none_or(|word| word != b"UNBLOCK"),
            _ => true,
        }
    }

    /// Whether a script may call the command at any point. In a cluster, a script that has written cannot run commands
    /// that cover the whole keyspace.
    pub(crate) fn is_callable_in_script(&self, command: &Command) -> bool {
        let all_keys =
            lookup(&command[0]).is_some_and(|spec| spec.keys == Keys::None && matches!(spec.handler, Handler::Data(_)));
        !(self.profile.in_cluster && all_keys)
    }

    pub(crate) fn is_at_proxy(&self) -> bool {
        self.profile.at_proxy
    }

    pub(crate) fn is_in_cluster(&self) -> bool {
        self.profile.in_cluster
    }

    fn is_in_one_slot(&self, command: &Command) -> bool {
        let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
        let keys = lookup(&command[0]).and_then(|spec| spec.keys_of(&args).ok()).map(Iterator::collect::<Vec<_>>);
        // SORT derives further keys from its patterns.
        let patterns = args.iter().copied().filter(|arg| args[0].starts_with(b"SORT") && arg.contains(&b'*'));
        keys.unwrap_or_default().into_iter().chain(patterns).all(|key| key.starts_with(self.key_prefix().as_bytes()))
    }

    pub(crate) fn is_key(&self, word: &[u8]) -> bool {
        word.strip_prefix(self.key_prefix().as_bytes())
            .is_some_and(|word| matches!(word, [kind, b'0'..=b'9'] if b"shltzxbpygq".contains(kind)))
    }

    /// A key of the given kind, which is a letter as in [`Self::word`].
    pub fn key(&self, kind: &str, number: u32) -> Vec<u8> {
        format!("{}{kind}{number}", self.key_prefix()).into()
    }

    /// The prefix of every key. In a cluster, it puts all keys in one slot.
    fn key_prefix(&self) -> &'static str {
        if self.profile.in_cluster { HASH_TAG } else { "" }
    }

    fn expand(&mut self, nodes: &[Node], out: &mut Command) {
        for node in nodes {
            match node {
                Node::Word(word) => out.push(word.as_bytes().to_vec()),
                Node::Placeholder(name) => {
                    let word = self.word(name);
                    out.push(word);
                }
                Node::OneOf(choices) => {
                    let choice = self.rng.gen_range(0..choices.len());
                    self.expand(&choices[choice], out);
                }
                Node::Repeat(repeated) => {
                    for _ in 0..self.rng.gen_range(1..5) {
                        self.expand(repeated, out);
                    }
                }
            }
        }
    }

    fn malform(&mut self, command: &mut Command) {
        let at = self.rng.gen_range(0..command.len());
        match self.rng.gen_range(0..4) {
            0 if command.len() > 1 && at > 0 => drop(command.remove(at)),
            1 => command.push(ODD_ARGUMENTS[self.rng.gen_range(0..ODD_ARGUMENTS.len())].into()),
            2 if at > 0 => command[at] = command[at].to_ascii_uppercase(),
            _ if at > 0 => command[at] = ODD_ARGUMENTS[self.rng.gen_range(0..ODD_ARGUMENTS.len())].into(),
            _ => {}
        }
    }

    /// Generates a value for the grammar's placeholder `$name`.
    pub(crate) fn word(&mut self, name: &str) -> Vec<u8> {
        let prefix = self.key_prefix();
        let TargetProfile { now_ms, protocol, .. } = self.profile;
        let rng = &mut self.rng;
        let text = match name {
            // Keys: each letter stands for one type, and `k` for any type.
            "s" | "h" | "l" | "t" | "z" | "x" | "b" | "p" | "k" => {
                let mut kind = name;
                if kind == "k" || rng.gen_ratio(1, WRONG_TYPE_ONE_IN) {
                    kind = ["s", "h", "l", "t", "z", "x", "b", "p"][rng.gen_range(0..8)];
                }
                format!("{prefix}{kind}{}", rng.gen_range(0..5))
            }
            // Geo sets (`g`), and lists of numbers (`q`).
            "g" | "q" => format!("{prefix}{name}{}", rng.gen_range(0..3)),
            // Patterns from which SORT derives keys.
            "strings" => format!("{prefix}s*"),
            "fields" => format!("{prefix}h*->m{}", rng.gen_range(0..12)),
            "longitude" => {
                let near = rng.gen_range(11.0..13.0);
                format!("{:.6}", if rng.gen_ratio(1, 10) { rng.gen_range(-180.0..180.0) } else { near })
            }
            "latitude" => {
                let near = rng.gen_range(52.0..53.0);
                format!("{:.6}", if rng.gen_ratio(1, 10) { rng.gen_range(-85.0..85.0) } else { near })
            }
            "distance" => match rng.gen_range(0..6) {
                0 => rng.gen_range(0..20_000).to_string(),
                _ => format!("{:.2}", rng.gen_range(0.0..150.0)),
            },
            "unit" => ["m", "km", "mi", "ft", "KM", "km", "km"][rng.gen_range(0..7)].to_owned(),
            "function" => {
                ["get", "set", "count", "fail", "who", "tally", "price", "nothing"][rng.gen_range(0..8)].to_owned()
            }
            "library" => {
                const LIBRARIES: [&str; 12] = [
                    "#!lua name=five\nlocal calls = 0\nredis.register_function('tally', function() calls = calls + 1 return calls end)",
                    "#!lua name=five\nlocal seen = {}\nredis.register_function{function_name='tally', flags={'NO-WRITES'},\n\
                     callback=function(k, a) seen[#seen + 1] = #a return seen end}",
                    "#!lua name=six\nredis.register_function('price', function(k) local before = cjson.encode(1234.56)\n\
                     cjson.encode_number_precision(#k + 2) return before end)",
                    "#!lua name=one\nredis.register_function('set', function(k, a) return redis.call('SET', k[1], a[1]) end)",
                    "#!lua name=one\nredis.register_function('set', function(k, a) return {#k, #a} end)\n\
                     redis.register_function('count', function(k) return redis.call('EXISTS', unpack(k)) end)",
                    "#!lua name=two\nredis.register_function{function_name='get', callback=function(k)\n\
                     return redis.call('GET', k[1]) end, flags={'no-writes'}, description='reads'}",
                    "#!lua name=two\nserver.register_function('fail', function(k, a) error('no ' .. #k) end)",
                    "#!lua name=three\nlocal function who() return redis.pcall('GET') end\nredis.register_function('who', who)",
                    "#!lua name=three\nredis.register_function('set', function() return KEYS end)",
                    "#!lua name=four\nredis.register_function('x-y', function() end)",
                    "#!lua name=four\nreturn redis.call('GET', 'a')",
                    "#!lua name=four\n",
                ];
                // The first three keep state, which a handover loses.
                let has_handovers = self.profile.in_cluster || self.profile.has_replica;
                LIBRARIES[rng.gen_range(if has_handovers { 3 } else { 0 }..LIBRARIES.len())].to_owned()
            }
            // A key that nothing is ever written to.
            "none" => format!("{prefix}none"),
            // Sorted sets whose members all have the same score, which lexicographic ranges require.
            "y" => format!("{prefix}y{}", rng.gen_range(0..3)),
            "v" => match rng.gen_range(0..12) {
                0..3 => rng.gen_range(-20i64..20).to_string(),
                3 => rng.gen_range(i64::MIN..i64::MAX).to_string(),
                // Fractions that are exact in binary. Valkey's sums of other fractions depend on the machine's long
                // double.
                4 => format!("{}.{}", rng.gen_range(-9..9), ["5", "25", "125", "750"][rng.gen_range(0..4)]),
                5 => String::new(),
                6 => "x".repeat(rng.gen_range(40..90)),
                7 => return (0..rng.gen_range(1..12)).map(|_| rng.r#gen()).collect(),
                _ => format!("value:{}", rng.gen_range(0..50)),
            },
            // A member, field or element. There are few of them, so that they recur.
            "m" => match rng.gen_range(0..10) {
                0 => rng.gen_range(-5..300).to_string(),
                1 => format!("member-{}", rng.gen_range(0..300)),
                2 => "y".repeat(rng.gen_range(60..70)),
                _ => format!("m{}", rng.gen_range(0..12)),
            },
            // Drawn from a large range, so that collections outgrow their compact encoding.
            "hundred" => return format!("member-{}", rng.gen_range(0..2000)).into_bytes(),
            "i" => match rng.gen_range(0..8) {
                0 => rng.gen_range(i64::MIN..i64::MAX).to_string(),
                _ => rng.gen_range(-30..30).to_string(),
            },
            "n" => rng.gen_range(0..12).to_string(),
            "count" => rng.gen_range(1..12).to_string(),
            "rank" => rng.gen_range(-15..15).to_string(),
            "f" | "score" => match rng.gen_range(0..16) {
                0 => "inf".to_owned(),
                1 => "-inf".to_owned(),
                2 => format!("{}e{}", rng.gen_range(1..99), rng.gen_range(-12..12)),
                3 => format!("{:.3}", rng.gen_range(-100.0..100.0)),
                4 => rng.gen_range(-1e9..1e9).to_string(),
                _ => rng.gen_range(-9..9).to_string(),
            },
            // A float whose sums are the same in any arithmetic that is at least as exact as a double's.
            "decimal" => match rng.gen_range(0..4) {
                0 => rng.gen_range(-1000..1000).to_string(),
                1 => format!("{}.5", rng.gen_range(-1000..1000)),
                2 => format!("{}.25", rng.gen_range(-1000..1000)),
                _ => format!("{}e{}", rng.gen_range(1..10), rng.gen_range(0..4)),
            },
            "min" | "max" => {
                let score = rng.gen_range(-9..9);
                match rng.gen_range(0..8) {
                    0 => "-inf".to_owned(),
                    1 => "+inf".to_owned(),
                    2 | 3 => format!("({score}"),
                    _ => score.to_string(),
                }
            }
            "lexmin" | "lexmax" => match rng.gen_range(0..6) {
                0 => "-".to_owned(),
                1 => "+".to_owned(),
                2 => format!("(m{}", rng.gen_range(0..12)),
                _ => format!("[m{}", rng.gen_range(0..12)),
            },
            // Far enough in the future not to expire during the test, and unlikely to repeat.
            "seconds" => rng.gen_range(1_000..1_000_000).to_string(),
            "millis" => rng.gen_range(1_000_000..1_000_000_000).to_string(),
            "unix" => explicit_time(now_ms / 1000 + rng.gen_range(1_000..1_000_000)).to_string(),
            "unixms" => (explicit_time(now_ms / 1000 + rng.gen_range(1_000..1_000_000)) * 1000).to_string(),
            "past" => rng.gen_range(1..1_000_000).to_string(),
            "pattern" => ["*", "m*", "?1", "m[0-4]", "m[^1-5]*", "\\m1", "nothing", "s?", "*1*", "[z-a]?"]
                [rng.gen_range(0..10)]
            .to_owned(),
            "bit" => match rng.gen_range(0..6) {
                0 => rng.gen_range(0..4000).to_string(),
                _ => rng.gen_range(0..100).to_string(),
            },
            "type" => format!("{}{}", ["i", "u"][rng.gen_range(0..2)], rng.gen_range(1..64)),
            "offset" => match rng.gen_range(0..3) {
                0 => format!("#{}", rng.gen_range(0..12)),
                _ => rng.gen_range(0..120).to_string(),
            },
            "element" => format!("e{}", rng.gen_range(0..5000)),
            // Stream IDs for XADD, which succeeds only with an ID above the stream's last one.
            "id" => match rng.gen_range(0..6) {
                0 => format!("{}-*", rng.gen_range(1..60)),
                1 => rng.gen_range(1..60).to_string(),
                _ => format!("{}-{}", rng.gen_range(0..60), rng.gen_range(0..6)),
            },
            "anyid" => format!("{}-{}", rng.gen_range(0..60), rng.gen_range(0..6)),
            "from" => match rng.gen_range(0..6) {
                0 => "-".to_owned(),
                1 => format!("({}-{}", rng.gen_range(0..60), rng.gen_range(0..6)),
                2 => rng.gen_range(0..60).to_string(),
                _ => format!("{}-{}", rng.gen_range(0..60), rng.gen_range(0..6)),
            },
            "to" => match rng.gen_range(0..4) {
                0 => "+".to_owned(),
                1 => format!("({}-{}", rng.gen_range(0..60), rng.gen_range(0..6)),
                _ => rng.gen_range(0..70).to_string(),
            },
            "protocol" => if protocol == Protocol::Resp3 { "3" } else { "2" }.to_owned(),
            "group" => format!("g{}", rng.gen_range(0..3)),
            "consumer" => format!("c{}", rng.gen_range(0..3)),
            other => unreachable!("the grammar names ${other}"),
        };
        text.into_bytes()
    }

    pub(crate) fn one_in(&mut self, count: u32) -> bool {
        self.rng.gen_ratio(1, count)
    }
}

fn changes_users(command: &Command) -> bool {
    command[0] == b"ACL" && matches!(command[1].as_slice(), b"SETUSER" | b"DELUSER")
}

/// Whether a command has keys, and its arity and subcommand are valid.
fn has_keys(command: &Command) -> bool {
    let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
    let spec = lookup(args[0]).filter(|spec| spec.accepts(args.len()) && spec.check_subcommand(&args).is_ok());
    spec.is_some_and(|spec| spec.key_uses(&args).next().is_some())
}
