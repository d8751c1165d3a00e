//! Generates scripts from templates (`scripts.txt`), and the commands that load, run and flush them.

use rand::Rng;
use ringmaster_engine::script_id;

use crate::generate::Generator;
use crate::target::Command;

/// Beyond this depth, a nested template always uses the first line of its section.
const DEPTH_MAX: usize = 5;
/// How many scripts the generator remembers for EVALSHA. Valkey caches only 500 of the scripts sent with EVAL.
const REMEMBERED_MAX: usize = 40;
const SENT_MAX: usize = 300;
/// One in this many keys of a script is not declared.
const UNDECLARED_ONE_IN: u32 = 15;

/// The generator's model of the servers' script caches.
#[derive(Debug, Default)]
pub struct Scripts {
    /// Script bodies with the keys and arguments that they were generated for, the newest last.
    remembered: Vec<Script>,
    /// How many scripts were generated since the last SCRIPT FLUSH.
    sent: usize,
}

#[derive(Clone, Debug, Default)]
struct Script {
    body: String,
    keys: Vec<Vec<u8>>,
    args: Vec<Vec<u8>>,
}

impl Generator<'_> {
    /// A command that runs or manages scripts.
    pub(crate) fn script_command(&mut self) -> Command {
        if self.scripts.sent > SENT_MAX || self.one_in(200) {
            self.scripts = Scripts::default();
            return match self.rng.gen_range(0..3) {
                0 => words(&["SCRIPT", "FLUSH", "ASYNC"]),
                1 => words(&["SCRIPT", "FLUSH", "SYNC"]),
                _ => words(&["SCRIPT", "FLUSH"]),
            };
        }
        match self.rng.gen_range(0..40) {
            0 => {
                let script = self.remember();
                [words(&["SCRIPT", "LOAD"]), vec![script.body.into()]].concat()
            }
            // At the proxy port a script exists only if all shards have it, and EVAL loads it on only one.
            1 if !self.is_at_proxy() => {
                let ids = (0..self.rng.gen_range(1..4)).map(|_| {
                    let script = self.pick_remembered();
                    self.id(script.as_ref())
                });
                let ids = ids.collect();
                [words(&["SCRIPT", "EXISTS"]), ids].concat()
            }
            2 if self.one_in(2) => {
                let script = self.pick_remembered();
                [words(&["SCRIPT", "SHOW"]), vec![self.id(script.as_ref())]].concat()
            }
            2 => match self.rng.gen_range(0..6) {
                0 => words(&["SCRIPT", "KILL"]),
                1 => words(&["SCRIPT", "NOTHING"]),
                2 => words(&["SCRIPT", "FLUSH", "WHAT"]),
                3 => words(&["SCRIPT", "LOAD"]),
                4 => words(&["SCRIPT", "EXISTS"]),
                _ => words(&["SCRIPT", "HELP"]),
            },
            3..10 => {
                let name = if self.one_in(6) { "EVALSHA_RO" } else { "EVALSHA" };
                // Reuse the script's own arguments. Others could be a TTL that expires at once, or scores for a set
                // whose scores must be equal.
                let script = self.pick_remembered();
                let id = self.id(script.as_ref());
                let script = script.unwrap_or_default();
                // Lexicographic ranges are defined only if all scores are equal, so such scripts must keep their
                // original keys.
                let uses_lex = |text: &[u8]| String::from_utf8_lossy(text).to_ascii_uppercase().contains("LEX");
                let keeps_keys = uses_lex(script.body.as_bytes()) || script.args.iter().any(|arg| uses_lex(arg));
                let keys = script.keys.iter();
                let keys = keys.map(|key| if keeps_keys || self.one_in(2) { key.clone() } else { self.word("k") });
                let keys = keys.collect();
                self.evaluate(name, id, keys, script.args)
            }
            10 => {
                let Script { body, keys, args } = self.script();
                self.evaluate("EVAL_RO", body.into(), keys, args)
            }
            _ => {
                let Script { body, keys, args } = if self.one_in(2) { self.remember() } else { self.script() };
                self.evaluate("EVAL", body.into(), keys, args)
            }
        }
    }

    fn evaluate(&mut self, name: &str, script: Vec<u8>, mut keys: Vec<Vec<u8>>, args: Vec<Vec<u8>>) -> Command {
        // Without a key, the proxy port does not know which shard has the data or the script.
        if keys.is_empty() && self.is_at_proxy() {
            keys.push(self.key("s", 0));
        }
        let count = match self.rng.gen_range(0..200) {
            0 => "-1".to_owned(),
            1 => "many".to_owned(),
            2 => (keys.len() + args.len() + 1).to_string(),
            // Declare the arguments as keys too.
            3 if !self.is_in_cluster() => (keys.len() + args.len()).to_string(),
            _ => keys.len().to_string(),
        };
        [vec![name.into(), script, count.into()], keys, args].concat()
    }

    /// The SHA-1 of a script, or occasionally an unknown or malformed one.
    fn id(&mut self, script: Option<&Script>) -> Vec<u8> {
        let Some(script) = script.filter(|_| !self.one_in(12)) else {
            return match self.rng.gen_range(0..3) {
                0 => b"short".to_vec(),
                1 => vec![b'g'; 40],
                _ => vec![b'0'; 40],
            };
        };
        let id = hex::encode(script_id(script.body.as_bytes()));
        if self.one_in(8) { id.to_ascii_uppercase().into() } else { id.into() }
    }

    fn pick_remembered(&mut self) -> Option<Script> {
        let count = self.scripts.remembered.len();
        (count > 0).then(|| self.scripts.remembered[self.rng.gen_range(0..count)].clone())
    }

    fn remember(&mut self) -> Script {
        let script = self.script();
        // The comparison recognizes unordered results by a marker in the body, which EVALSHA does not send. In a
        // cluster, a `no-writes` script is cached only on the member that ran it.
        let is_member_local = self.is_in_cluster() && script.body.contains("no-writes");
        if !script.body.contains("any order") && !is_member_local {
            self.scripts.remembered.push(script.clone());
        }
        if self.scripts.remembered.len() > REMEMBERED_MAX {
            self.scripts.remembered.remove(0);
        }
        script
    }

    fn script(&mut self) -> Script {
        self.scripts.sent += 1;
        loop {
            let mut script = Script::default();
            let body = self.template("body", 0, &mut script).unwrap_or_default();
            script.body = body.replace(" @n ", "\n");
            // Lua leaves the order of a table's fields unspecified, and the comparison cannot sort them inside a
            // serialized string.
            let has_order = ["cjson.encode", "cmsgpack.pack"].iter().any(|text| script.body.contains(text));
            if has_order && script.body.contains("{format = ") {
                continue;
            }
            // The same applies to a map of streams that a RESP2 client receives as an array.
            if script.body.contains("setresp(3)") && script.body.contains("'XREAD") {
                script.body.push_str(" -- any order");
            }
            return script;
        }
    }

    /// Picks a line of a section, and expands its `$name` placeholders.
    fn template(&mut self, section: &str, depth: usize, script: &mut Script) -> Option<String> {
        let lines = self.templates.section(section)?;
        let line = if depth > DEPTH_MAX { lines.first() } else { lines.pick(self.rng.gen_range(0..lines.total())) };
        let mut text = String::new();
        let mut rest = line.as_str();
        while let Some((before, after)) = rest.split_once('$') {
            text.push_str(before);
            let end = after.find(|letter: char| !letter.is_ascii_lowercase()).unwrap_or(after.len());
            let (name, tail) = after.split_at(end);
            match self.template(name, depth + 1, script) {
                Some(part) => text.push_str(&part),
                None => text.push_str(&self.lua_word(name, script)),
            }
            rest = tail;
        }
        text.push_str(rest);
        Some(text)
    }

    fn lua_word(&mut self, name: &str, script: &mut Script) -> String {
        match name {
            "call" => {
                let mut command = self.plain_command();
                while !is_deterministic(&command) || !self.is_callable_in_script(&command) {
                    command = self.plain_command();
                }
                self.count_script_call(&command);
                self.arguments(&command, script)
            }
            "unordered" => {
                let name = ["SMEMBERS", "SUNION", "SINTER", "SDIFF", "HGETALL", "HKEYS", "HVALS"];
                let name = name[self.rng.gen_range(0..name.len())];
                let kind = if name.starts_with('S') { "t" } else { "h" };
                let command = vec![name.as_bytes().to_vec(), self.word(kind)];
                self.count_script_call(&command);
                self.arguments(&command, script)
            }
            "key" => {
                let key = self.word("k");
                self.argument(&key, script)
            }
            "skey" => {
                let key = self.word("s");
                self.argument(&key, script)
            }
            "arg" => {
                script.args.push(self.word("m"));
                String::new()
            }
            "small" => self.rng.gen_range(0..9).to_string(),
            "string" => {
                let text = self.word("v");
                if self.one_in(3) {
                    script.args.push(text);
                    format!("ARGV[{}]", script.args.len())
                } else {
                    literal(&text)
                }
            }
            "number" => {
                let rng = &mut self.rng;
                match rng.gen_range(0..14) {
                    0 => format!("{}", rng.gen_range(-1e6..1e6)),
                    1 => format!("{}.5", rng.gen_range(-9..9)),
                    2 => format!("{}e{}", rng.gen_range(-9..9), rng.gen_range(-30..40)),
                    3 => format!("{}", rng.gen_range(-(1i64 << 54)..1i64 << 54)),
                    4 => format!("2^{}", rng.gen_range(0..70)),
                    5 => format!("-2^{}", rng.gen_range(0..70)),
                    6 => format!("0x{:x}", rng.gen_range(0..1u32 << 31)),
                    7 => format!("{}/{}", rng.gen_range(-9..9), rng.gen_range(1..9)),
                    _ => rng.gen_range(-9..20).to_string(),
                }
            }
            other => unreachable!("the templates name ${other}"),
        }
    }

    /// Formats a command as the arguments of a Lua call.
    fn arguments(&mut self, command: &Command, script: &mut Script) -> String {
        let mut words = vec![literal(&command[0])];
        words.extend(command[1..].iter().map(|word| self.argument(word, script)));
        words.join(", ")
    }

    fn argument(&mut self, word: &[u8], script: &mut Script) -> String {
        if self.is_key(word) && !self.one_in(UNDECLARED_ONE_IN) {
            let known = script.keys.iter().position(|key| key == word);
            let at = known.unwrap_or_else(|| {
                script.keys.push(word.to_vec());
                script.keys.len() - 1
            });
            return format!("KEYS[{}]", at + 1);
        }
        let number = std::str::from_utf8(word).ok().and_then(|text| text.parse::<i64>().ok());
        match self.rng.gen_range(0..3) {
            0 if number
                .is_some_and(|number| number.to_string().as_bytes() == word && number.unsigned_abs() < 1 << 53) =>
            {
                String::from_utf8_lossy(word).into_owned()
            }
            1 => {
                script.args.push(word.to_vec());
                format!("ARGV[{}]", script.args.len())
            }
            _ => literal(word),
        }
    }
}

/// Whether both servers return exactly the same reply to a command: it contains no random choice, unspecified order or
/// time.
fn is_deterministic(command: &Command) -> bool {
    const EXCLUDED: [&str; 42] = [
        "SRANDMEMBER",
        "HRANDFIELD",
        "ZRANDMEMBER",
        "RANDOMKEY",
        "SPOP",
        "KEYS",
        "SMEMBERS",
        "SUNION",
        "SINTER",
        "SDIFF",
        "HGETALL",
        "HKEYS",
        "HVALS",
        "SCAN",
        "SSCAN",
        "HSCAN",
        "ZSCAN",
        "TTL",
        "PTTL",
        "EXPIRETIME",
        "PEXPIRETIME",
        "HTTL",
        "HPTTL",
        "HEXPIRETIME",
        "HPEXPIRETIME",
        "XINFO",
        "XPENDING",
        "OBJECT",
        "DUMP",
        "MEMORY",
        "FLUSHALL",
        "TIME",
        "INCRBYFLOAT",
        "HINCRBYFLOAT",
        "WAIT",
        // The order of its map is unspecified.
        "LCS",
        // Ringmaster does not allow these in scripts.
        "CLUSTERSCAN",
        "READONLY",
        "READWRITE",
        "ASKING",
        "PUBSUB",
        "ROLE",
    ];
    let name = command[0].to_ascii_uppercase();
    let is_huge = |word: &Vec<u8>| word.len() > 15;
    let has_limit = command.iter().any(|word| word.eq_ignore_ascii_case(b"LIMIT"));
    let may_differ = EXCLUDED.iter().any(|other| other.as_bytes() == name)
        // A known difference could not be recognized inside the script's reply.
        || command.iter().any(|word| word.starts_with(b"0x") || word == b"-0")
        || (matches!(name.as_slice(), b"LSET" | b"LINDEX") && command.get(2).is_some_and(is_huge))
        || (name.starts_with(b"Z") && has_limit)
        // Elements with equal weights have no defined order.
        || (name.starts_with(b"SORT") && [b"BY".as_slice(), b"ALPHA"].iter().all(|option| command.iter().any(|word| word == option)))
        // Weights can produce a negative zero.
        || command.iter().any(|word| word.eq_ignore_ascii_case(b"WEIGHTS"))
        || (name == b"XREAD" && command.iter().any(|word| word == b"+"))
        // In RESP3 each flag becomes a table, which a script can show only by its address.
        || command.iter().any(|word| word == b"GETKEYSANDFLAGS")
        || command.iter().any(|word| word.eq_ignore_ascii_case(b"HELP"));
    !may_differ
}

/// Formats bytes as a Lua string literal.
fn literal(bytes: &[u8]) -> String {
    let mut text = String::from("'");
    for &byte in bytes {
        match byte {
            b'\'' | b'\\' => text.extend(['\\', char::from(byte)]),
            // Escape `$` and `@`, which start a template's placeholder and its newline marker.
            b' '..=b'~' if byte != b'$' && byte != b'@' => text.push(char::from(byte)),
            _ => text.push_str(&format!("\\{byte:03}")),
        }
    }
    text.push('\'');
    text
}

fn words(words: &[&str]) -> Command {
    words.iter().map(|word| word.as_bytes().to_vec()).collect()
}
