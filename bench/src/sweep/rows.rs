//! Parses the sweep's table, `rows.txt`, and expands its set-ups and requests to RESP.
//!
//! A section opens with `[VALUE SMALL LARGE] SET-UP`. Each line below it is a row: a request of one or more commands
//! that leaves the keys at a steady size. The row is named after its first command, unless it starts with `name:`.
//! A seed other than 0 draws other sizes, shapes and options, so that tuning for the table's own does not pay.
//!
//! | notation | meaning |
//! |---|---|
//! | `;` | ends a command |
//! | `{ … }` | repeats the words, with `#` counting from 1 to the size |
//! | `$n`, `$h` | the size, and half of it |
//! | `$v` | as many letters as the size |
//! | `m1`, `n$h` and so on | members. A seed gives all those of a section a common prefix of up to 80 letters |
//! | `A\|B,C\|` | options: `A`, or `B C`, or nothing. Without a seed, the first |
//! | `~` | a space within an argument |
//! | `$header`, `$newline`, `$padding` | `#!lua`, a line break, and 190 letters |
//! | `$object` | `{"x":1}` |
//! | `$dump` | the server's own reply to `DUMP a` |
//! | `$script`, `$sha`, `$library` | a script that reads its key, its SHA-1, and the same as the function `read` |

use anyhow::Context as _;

use crate::client::Requests;
use crate::load::{ExpectedReply, Protocol, append_command, scrambled};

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
    value: String,
    /// Small, large, and ten times as large: bytes of a string, otherwise elements or keys.
    pub(super) sizes: [usize; 3],
    pub(super) set_up: String,
    pub(super) request: String,
}

/// Commands in RESP, which a client sends as one request.
#[derive(Default)]
pub(super) struct Commands {
    bytes: Vec<u8>,
    count: usize,
}

/// Draws what a seed varies. With the seed 0, it takes what the table says.
struct Draws {
    seed: u64,
    count: u64,
}

pub(super) fn all(seed: u64) -> anyhow::Result<Vec<Row>> {
    let mut draws = Draws { seed, count: 0 };
    let mut rows = Vec::new();
    let mut section = None;
    for line in TABLE.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some((header, set_up)) = line.strip_prefix('[').and_then(|rest| rest.split_once("] ")) {
            let [value, small, large] = header.split(' ').collect::<Vec<_>>()[..] else {
                anyhow::bail!("a section needs a name and two sizes: {line}");
            };
            let small = draws.size_near(small.parse()?);
            let large = draws.size_near(large.parse()?);
            let prefix = letters(if set_up.contains("m#") { draws.among(&[0, 0, 8, 20, 36, 80]) } else { 0 });
            let value = if prefix.is_empty() { value.to_owned() } else { format!("{value}+{}", prefix.len()) };
            section = Some((value, [small, large, 10 * large], draws.words(set_up, &prefix).0, prefix));
            continue;
        }
        let (value, sizes, set_up, prefix) =
            section.clone().with_context(|| format!("a row precedes the first section: {line}"))?;
        let (name, request) = line.split_once(": ").unwrap_or((first_word(line), line));
        let (request, options) = draws.words(request, &prefix);
        rows.push(Row { name: format!("{name}{options}").to_ascii_lowercase(), value, sizes, set_up, request });
    }
    Ok(rows)
}

impl Draws {
    fn among<T: Copy + Default>(&mut self, choices: &[T]) -> T {
        self.count += 1;
        let number = if self.seed == 0 { 0 } else { scrambled(scrambled(self.seed) ^ self.count) };
        choices.get(number as usize % choices.len()).copied().unwrap_or_default()
    }

    fn size_near(&mut self, size: usize) -> usize {
        size * self.among(&[100, 60, 70, 80, 130, 160, 200, 260]) / 100
    }

    /// Chooses a template's options, and gives its members the prefix. Also returns the options that are not the first.
    fn words(&mut self, template: &str, prefix: &str) -> (String, String) {
        let mut words = Vec::new();
        let mut chosen = String::new();
        for word in template.split(' ') {
            let options = Vec::from_iter(word.split('|'));
            let option = self.among(&options);
            if options.first() != Some(&option) {
                chosen += &format!(" ({})", option.replace(',', " "));
            }
            words.extend(if options.len() > 1 { option.split(',').collect() } else { vec![word] });
        }
        let with_prefix = |word: &str| {
            let (bound, name) = word.split_at(usize::from(word.starts_with('[')));
            let is_member = matches!(name.as_bytes(), [b'm' | b'n', b'#' | b'$' | b'0'..=b'9', ..]);
            format!("{bound}{}{name}", if is_member { prefix } else { "" })
        };
        (words.into_iter().map(with_prefix).collect::<Vec<_>>().join(" "), chosen)
    }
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
            let word = word.replace("$object", r#"{"x":1}"#);
            let word = word.replace('~', " ").replace("$n", &size.to_string()).replace("$h", &(size / 2).to_string());
            if word.contains("$v") { word.replace("$v", &letters(size)) } else { word }.into()
        }
    }
}

/// Letters without a short period, so that compression in `DUMP` has no unrealistic advantage.
fn letters(count: usize) -> String {
    (0..count as u64).map(|at| char::from(b'a' + (scrambled(at) % 26) as u8)).collect()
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
    const EXCLUDED: [(&str, &str); 9] = [
        ("clusterscan", "is SCAN over the slots of a cluster, and the sweep runs without cluster mode"),
        ("flushtag", "frees its keys later, so no request has a steady state; see docs/benchmarks/features.md"),
        ("ft._list", "uses no data"),
        ("ft.create", "leaves its work to another thread; see bench/search"),
        ("ft.dropindex", "leaves its work to another thread"),
        ("ft.info", "uses no data"),
        ("ft.search", "is measured by bench/search"),
        ("lolwut", "uses no data"),
        ("restore-asking", "is RESTORE under another name"),
    ];

    #[test]
    fn every_data_command_has_a_row_or_a_reason() {
        let rows = all(0).unwrap();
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
        for seed in 0..3 {
            let mut names = BTreeSet::new();
            for row in all(seed).unwrap() {
                let name = row.name_at(0);
                assert!(row.command_names().all(|command| lookup(command.as_bytes()).is_some()), "{name}");
                let request = Row { set_up: String::new(), ..row };
                assert!(request.command_names().any(|command| command == first_word(&request.name)), "{name}");
                assert!(names.insert(name.clone()), "{name}");
            }
        }
    }

    #[test]
    fn a_seed_draws_options_and_sizes_and_the_seed_0_takes_the_first() {
        let draw = |seed| Draws { seed, count: 0 }.words("ZCOUNT a [m$h max |A,n1", "x");
        let drawn: BTreeSet<_> = (0..20).map(draw).collect();
        let expected = [("ZCOUNT a [xm$h max ", ""), ("ZCOUNT a [xm$h max A xn1", " (A n1)")];
        assert_eq!(drawn, expected.map(|(words, options)| (words.to_owned(), options.to_owned())).into());
        assert_eq!(draw(0).1, "");
        let sizes = |seed| Vec::from_iter(all(seed).unwrap().iter().map(|row| row.sizes));
        assert!(sizes(0)[0] == [16, 10_000, 100_000] && sizes(1) == sizes(1) && sizes(1) != sizes(2));
    }

    #[test]
    fn a_template_repeats_arguments_and_commands() {
        let Commands { bytes, count } = Commands::expand("{ A # ; } B { m# } $h~$n $dump", 2, b"x y");
        let expected = "*2 $1 A $1 1 *2 $1 A $1 2 *5 $1 B $2 m1 $2 m2 $3 1 2 $3 x y ";
        assert_eq!((String::from_utf8(bytes).unwrap().replace("\r\n", " ").as_str(), count), (expected, 3));
    }
}
