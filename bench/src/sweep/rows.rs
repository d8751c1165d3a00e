//! Parses the sweep's table, `rows.txt`, and expands its set-ups and requests to RESP.
//!
//! A section opens with `[VALUE SMALL LARGE] SET-UP`. Each line below it is a row: a request of one or more commands
//! that leaves the keys at a steady size. The row is named after its first command, unless it starts with `name:`.
//!
//! | notation | meaning |
//! |---|---|
//! | `;` | ends a command |
//! | `{ … }` | repeats the words, with `#` counting from 1 to the size |
//! | `$n`, `$h` | the size, and half of it |
//! | `$v` | as many letters as the size |
//! | `~` | a space within an argument |
//! | `$header`, `$newline`, `$padding` | `#!lua`, a line break, and 190 letters |
//! | `$dump` | the server's own reply to `DUMP a` |
//! | `$script`, `$sha`, `$library` | a script that reads its key, its SHA-1, and the same as the function `read` |

use anyhow::Context as _;

use crate::client::Requests;
use crate::load::{ExpectedReply, Protocol, append_command};

const TABLE: &str = include_str!("rows.txt");
const SCRIPT: &str = "return redis.call('get', KEYS[1])";
const SCRIPT_SHA: &str = "4e6d8fc8bb01276962cce5371fa795a7763657ae";
const LIBRARY: &str = "#!lua name=sweep\nredis.register_function{function_name = 'read', flags = {'no-writes'}, \
                       callback = function(keys) return redis.call('get', keys[1]) end}";

/// A request, and the data that it runs on.
pub(super) struct Row {
    /// The measured command in lower case, and optionally a word for the variant.
    name: String,
    /// What the set-up creates, such as `hash`.
    value: &'static str,
    /// Small, large, and ten times as large: bytes of a string, otherwise elements or keys.
    pub(super) sizes: [usize; 3],
    pub(super) set_up: &'static str,
    pub(super) request: &'static str,
}

/// Commands in RESP, which a client sends as one request.
#[derive(Default)]
pub(super) struct Commands {
    bytes: Vec<u8>,
    count: usize,
}

pub(super) fn all() -> anyhow::Result<Vec<Row>> {
    let mut rows = Vec::new();
    let mut section = None;
    for line in TABLE.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some((header, set_up)) = line.strip_prefix('[').and_then(|rest| rest.split_once("] ")) {
            let [value, small, large] = header.split(' ').collect::<Vec<_>>()[..] else {
                anyhow::bail!("a section needs a name and two sizes: {line}");
            };
            let small: usize = small.parse()?;
            let large: usize = large.parse()?;
            section = Some((value, [small, large, 10 * large], set_up));
            continue;
        }
        let (value, sizes, set_up) = section.with_context(|| format!("a row precedes the first section: {line}"))?;
        let (name, request) = line.split_once(": ").unwrap_or((first_word(line), line));
        rows.push(Row { name: name.to_ascii_lowercase(), value, sizes, set_up, request });
    }
    Ok(rows)
}

impl Row {
    /// For example `hget, hash of 1000`.
    pub(super) fn name_at(&self, size: usize) -> String {
        format!("{}, {} of {size}", self.name, self.value)
    }

    /// The names of the commands in the set-up and the request, in lower case.
    pub(super) fn command_names(&self) -> impl Iterator<Item = String> {
        let commands = self.set_up.split(';').chain(self.request.split(';'));
        let names = commands.map(|command| first_word(command.trim_start_matches([' ', '{', '}'])));
        names.filter(|name| !name.is_empty()).map(str::to_ascii_lowercase)
    }
}

impl Commands {
    /// Expands a set-up or a request for one size.
    pub(super) fn expand(template: &str, size: usize, dump: &[u8]) -> Self {
        let mut words = Vec::new();
        // The parts at odd indices are between braces.
        for (at, part) in template.split(['{', '}']).enumerate() {
            if at % 2 == 0 {
                words.extend(part.split_whitespace().map(|word| expand_word(word, size, dump)));
            } else {
                let repeated: String = (1..=size).map(|number| part.replace('#', &number.to_string())).collect();
                words.extend(repeated.split_ascii_whitespace().map(|word| expand_word(word, size, dump)));
            }
        }
        let mut commands = Self::default();
        for command in words.split(|word| word == b";").filter(|command| !command.is_empty()) {
            append_command(&mut commands.bytes, &command.iter().map(Vec::as_slice).collect::<Vec<_>>());
            commands.count += 1;
        }
        commands
    }
}

impl Requests for &Commands {
    fn append(self, _: Protocol, _: u64, out: &mut Vec<u8>) -> ExpectedReply {
        out.extend_from_slice(&self.bytes);
        ExpectedReply::Successes(self.count)
    }
}

fn expand_word(word: &str, size: usize, dump: &[u8]) -> Vec<u8> {
    match word {
        "$dump" => dump.to_vec(),
        "$script" => SCRIPT.into(),
        "$sha" => SCRIPT_SHA.into(),
        "$library" => LIBRARY.into(),
        _ if !word.contains(['$', '~']) => word.into(),
        _ => {
            let word = word.replace("$header", "#!lua").replace("$newline", "\n").replace("$padding", &letters(190));
            let word = word.replace('~', " ").replace("$n", &size.to_string()).replace("$h", &(size / 2).to_string());
            if word.contains("$v") { word.replace("$v", &letters(size)) } else { word }.into()
        }
    }
}

/// Letters without a short period, so that compression in `DUMP` has no unrealistic advantage.
fn letters(count: usize) -> String {
    (0..count as u64).map(|at| char::from(b'a' + (crate::load::scrambled(at) % 26) as u8)).collect()
}

fn first_word(text: &str) -> &str {
    text.split(' ').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use ringmaster_engine::{Flags, Handler, commands, lookup};

    use super::*;

    /// The data commands without a row, and why.
    const EXCLUDED: [(&str, &str); 4] = [
        ("clusterscan", "is SCAN over the slots of a cluster, and the sweep runs without cluster mode"),
        ("flushtag", "frees its keys later, so no request has a steady state; see docs/benchmarks/features.md"),
        ("lolwut", "uses no data"),
        ("restore-asking", "is RESTORE under another name"),
    ];

    #[test]
    fn every_data_command_has_a_row_or_a_reason() {
        let rows = all().unwrap();
        let has_row = |name: &str| rows.iter().any(|row| first_word(&row.name) == name);
        let data_commands = commands().filter(|spec| {
            matches!(spec.handler, Handler::Data(_))
                || [Flags::WRITE, Flags::READONLY, Flags::SCRIPT].into_iter().any(|flag| spec.flags.has(flag))
        });
        let without_row: BTreeSet<&str> = data_commands.map(|spec| spec.name).filter(|name| !has_row(name)).collect();
        assert_eq!(without_row, EXCLUDED.map(|(name, _)| name).into());
    }

    #[test]
    fn each_row_has_its_own_name_and_sends_the_command_that_it_is_named_after() {
        let mut names = BTreeSet::new();
        for row in all().unwrap() {
            let name = row.name_at(0);
            assert!(row.command_names().all(|command| lookup(command.as_bytes()).is_some()), "{name}");
            let request = Row { set_up: "", ..row };
            assert!(request.command_names().any(|command| command == first_word(&request.name)), "{name}");
            assert!(names.insert(name.clone()), "{name}");
        }
    }

    #[test]
    fn a_template_repeats_arguments_and_commands() {
        let Commands { bytes, count } = Commands::expand("{ A # ; } B { m# } $h~$n $dump", 2, b"x y");
        let expected = "*2 $1 A $1 1 *2 $1 A $1 2 *5 $1 B $2 m1 $2 m2 $3 1 2 $3 x y ";
        assert_eq!((String::from_utf8(bytes).unwrap().replace("\r\n", " ").as_str(), count), (expected, 3));
    }
}
