//! Reads what configures a `redis-server` or `valkey-server`: its file, its arguments, and its images' variables.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use ringmaster_replay::split_words;
use ringmaster_server::{canonical_setting_name, setting_has_effect};

use super::mounts;
use crate::options::LOOPBACK;

const INCLUDE_DEPTH_MAX: usize = 8;
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The variables of the common images that hold arguments, without their prefix `REDIS_` or `VALKEY_`.
const ARGUMENT_VARIABLES: [&str; 2] = ["ARGS", "EXTRA_FLAGS"];
/// Those that hold one setting each.
const SETTING_VARIABLES: [(&str, &str); 7] = [
    ("PORT_NUMBER", "port"),
    ("AOF_ENABLED", "appendonly"),
    ("ACLFILE", "aclfile"),
    ("DISABLE_COMMANDS", "denied-commands"),
    ("ALLOW_REMOTE_CONNECTIONS", "bind"),
    ("TLS_ENABLED", "tls-port"),
    ("REPLICATION_MODE", "replicaof"),
];

/// One setting with its values.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Directive {
    /// In lower case, and not an alias.
    pub(super) name: String,
    pub(super) values: Vec<String>,
    /// Where it was given, for messages. They never show a value, which may be a password.
    pub(super) origin: String,
}

/// The directives in the order in which they apply: the file's, the variables', and then the arguments'. Mounted files
/// are read only if the arguments name none.
pub(super) fn read(arguments: &[OsString]) -> anyhow::Result<Vec<Directive>> {
    let mut all = from_words(to_text(arguments.iter().map(|word| word.as_encoded_bytes()))?, "the arguments")?;
    let mut of_variables = Vec::new();
    for (suffix, name) in SETTING_VARIABLES {
        let Some((origin, value)) = setting_variable(suffix)? else { continue };
        let value = match (name, value.to_ascii_lowercase().as_str()) {
            // These values ask for what a standalone server does anyway.
            ("tls-port", "no" | "false") | ("replicaof", "master" | "primary") | ("bind", "yes" | "true" | "1") => {
                continue;
            }
            ("bind", _) => LOOPBACK.to_owned(),
            _ => value,
        };
        of_variables.push(Directive { name: name.to_owned(), values: vec![value], origin });
    }
    let files = all.iter().take_while(|directive| directive.name == "include").count();
    if files == 0 {
        let include = |path: PathBuf| {
            let path = path.display().to_string();
            Directive { name: "include".to_owned(), values: vec![path.clone()], origin: path }
        };
        of_variables.splice(..0, mounts::config_file().map(include));
        of_variables.extend(mounts::overrides_file()?.map(include));
    }
    for suffix in ARGUMENT_VARIABLES {
        if let Some((name, text)) = setting_variable(suffix)? {
            let words = split(text.replace(['\r', '\n'], " ").as_bytes()).context(name.clone())?;
            of_variables.extend(from_words(words, &name)?);
        }
    }
    all.splice(files..files, of_variables);
    let mut dir = PathBuf::new();
    let mut all = expand_includes(all, &mut dir, 0)?;
    for Directive { values, .. } in all.iter_mut().filter(|it| ["aclfile", "unixsocket"].contains(&it.name.as_str())) {
        values
            .iter_mut()
            .filter(|path| !path.is_empty())
            .for_each(|path| *path = dir.join(&path).display().to_string());
    }
    Ok(all)
}

/// Like [`variable`], but as in Bitnami's images, a variable whose name ends in `_FILE` may name a file with the value.
pub(super) fn setting_variable(suffix: &str) -> anyhow::Result<Option<(String, String)>> {
    let Some((name, path)) = variable(&format!("{suffix}_FILE"))? else { return variable(suffix) };
    let text = read_text(Path::new(&path)).and_then(|text| Ok(String::from_utf8(text)?));
    let value = text.with_context(|| format!("{name}: cannot read {path}"))?.trim().to_owned();
    Ok((!value.is_empty()).then_some((name, value)))
}

/// The name and the value of `REDIS_<suffix>` or `VALKEY_<suffix>`, unless both are empty.
pub(super) fn variable(suffix: &str) -> anyhow::Result<Option<(String, String)>> {
    let read = |name: String| Some((std::env::var_os(&name).filter(|value| !value.is_empty())?, name));
    match ["REDIS", "VALKEY"].map(|prefix| read(format!("{prefix}_{suffix}"))) {
        [Some((one, _)), Some((other, _))] if one != other => bail!("REDIS_{suffix} and VALKEY_{suffix} differ"),
        [Some((value, name)), _] | [_, Some((value, name))] => {
            Ok(Some((name.clone(), value.into_string().ok().with_context(|| format!("{name} is not UTF-8"))?)))
        }
        [None, None] => Ok(None),
    }
}

/// A text file's content without a byte order mark, and with `\n` for every kind of line end.
pub(super) fn read_text(path: &Path) -> anyhow::Result<Vec<u8>> {
    ensure!(path.metadata()?.len() <= FILE_BYTES_MAX, "it is larger than {FILE_BYTES_MAX} bytes");
    let raw = std::fs::read(path)?;
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&raw);
    // A password may be any bytes.
    let bytes = if is_malformed { raw.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&raw) } else { text.as_bytes() };
    ensure!(!bytes.contains(&0), "it is not plain text: save it as UTF-8");
    let lines = bytes.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    Ok(lines.flat_map(|line| line.split(|byte| *byte == b'\r')).collect::<Vec<_>>().join(&b'\n'))
}

/// Parses `[FILE] --name value… --name value…`.
fn from_words(words: Vec<String>, origin: &str) -> anyhow::Result<Vec<Directive>> {
    let mut all: Vec<Directive> = Vec::new();
    let mut words = words.into_iter().peekable();
    let directive =
        |name: &str, values| Directive { name: canonical_setting_name(name), values, origin: origin.to_owned() };
    all.extend(words.next_if(|word| !word.starts_with("--")).map(|file| directive("include", vec![file])));
    while let Some(word) = words.next() {
        let flag = word.strip_prefix("--").with_context(|| format!("{origin}: only one file may precede the flags"))?;
        let (name, mut values) = match flag.split_at_checked(flag.find([' ', '=']).unwrap_or(flag.len())) {
            Some((name, rest)) if rest.starts_with(' ') => (name, split(rest.as_bytes()).context(origin.to_owned())?),
            Some((name, rest)) if !rest.is_empty() => (name, vec![rest.chars().skip(1).collect()]),
            // A first value may start with dashes, as a password might. Only `--save` may have none.
            _ => (flag, Vec::from_iter(words.next_if(|word| !(word.starts_with("--") && flag == "save")))),
        };
        // An unset shell variable would otherwise turn the next flag into the password.
        ensure!(!values.first().is_some_and(|value| is_flag(value)), "{origin}: --{name} needs a value");
        ensure!(!values.iter().any(|value| is_flag(value)), "{origin}: each flag must be an argument of its own");
        values.extend(std::iter::from_fn(|| words.next_if(|word| !word.starts_with("--"))));
        all.push(directive(name, values));
    }
    Ok(all)
}

fn is_flag(word: &str) -> bool {
    let name = word.strip_prefix("--").and_then(|flag| flag.split([' ', '=']).next());
    name.is_some_and(|name| setting_has_effect(&canonical_setting_name(name)).is_some())
}

/// Redis changes its working directory at each `dir`, so later relative paths begin at `dir`.
fn expand_includes(directives: Vec<Directive>, dir: &mut PathBuf, depth: usize) -> anyhow::Result<Vec<Directive>> {
    let mut all = Vec::new();
    for directive in directives {
        match (directive.name.as_str(), directive.values.as_slice()) {
            ("include", [pattern]) => {
                ensure!(depth < INCLUDE_DEPTH_MAX, "{pattern} includes itself");
                for path in included_files(dir, pattern).with_context(|| format!("{}: include", directive.origin))? {
                    let name = path.display().to_string();
                    let text = read_text(&path).with_context(|| format!("cannot read {name}"))?;
                    all.extend(expand_includes(from_file(&name, &text)?, dir, depth + 1)?);
                }
            }
            ("dir", [path]) if !path.is_empty() => {
                dir.push(path);
                all.push(Directive { values: vec![dir.display().to_string()], ..directive });
            }
            _ => all.push(directive),
        }
    }
    Ok(all)
}

/// In alphabetical order. A pattern with wildcards need not match any file.
fn included_files(dir: &Path, pattern: &str) -> anyhow::Result<Vec<PathBuf>> {
    if !pattern.contains(['*', '?', '[']) {
        return Ok(vec![dir.join(pattern)]);
    }
    let pattern = Path::new(&glob::Pattern::escape(&dir.to_string_lossy())).join(pattern);
    let options = glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
    Ok(glob::glob_with(&pattern.to_string_lossy(), options)?.collect::<Result<_, _>>()?)
}

fn from_file(path: &str, text: &[u8]) -> anyhow::Result<Vec<Directive>> {
    let lines = (1..).zip(text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii));
    let parse = |(number, line): (usize, &[u8])| {
        let origin = format!("{path}, line {number}");
        let mut words = split(line).context(origin.clone())?.into_iter();
        Ok(Directive {
            name: canonical_setting_name(&words.next().unwrap_or_default()),
            values: words.collect(),
            origin,
        })
    };
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with(b"#")).map(parse).collect()
}

fn split(line: &[u8]) -> anyhow::Result<Vec<String>> {
    to_text(split_words(line).context("the quotes are unbalanced")?.iter().map(Vec::as_slice))
}

fn to_text<'a>(words: impl Iterator<Item = &'a [u8]>) -> anyhow::Result<Vec<String>> {
    words.map(|word| Ok(str::from_utf8(word).ok().context("a setting is not UTF-8")?.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    fn shown(directives: Vec<Directive>) -> String {
        directives.iter().map(|it| format!("{}({})", it.name, it.values.join(","))).collect::<Vec<_>>().join(" ")
    }

    fn of_words(words: &str) -> anyhow::Result<String> {
        from_words(words.split('|').map(str::to_owned).collect(), "it").map(shown)
    }

    #[test]
    fn arguments_are_grouped_as_redis_groups_them() {
        for (words, expected) in [
            ("a.conf|--save|60|1|--LogLevel|warning", "include(a.conf) save(60,1) loglevel(warning)"),
            ("--save|--appendonly|no|--save||--save", "save() appendonly(no) save() save()"),
            ("--requirepass|--odd|--slaveof|a|1", "requirepass(--odd) replicaof(a,1)"),
            ("--maxmemory 1gb|--save \"\"|--requirepass=a=b c", "maxmemory(1gb) save() requirepass(a=b c)"),
        ] {
            assert_eq!(of_words(words).unwrap(), expected);
        }
        assert_eq!(
            of_words("--requirepass|--maxmemory|1gb").unwrap_err().to_string(),
            "it: --requirepass needs a value"
        );
        assert!(of_words("a.conf|b.conf").is_err() && of_words("--requirepass \"a").is_err());
    }

    #[test]
    fn a_file_gives_the_same_in_any_encoding_and_with_any_line_ends() {
        let plain = "# the caché\n\n  RequirePass \"sé cret\"\nsave 60 1\t300 10 \n";
        let utf_16 = |unit: fn(u16) -> [u8; 2]| format!("\u{feff}{plain}").encode_utf16().flat_map(unit).collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        let parse = |bytes: Vec<u8>| {
            std::fs::write(&file, bytes).unwrap();
            read_text(file.path()).and_then(|text| from_file("it", &text)).map(shown).map_err(|it| format!("{it:#}"))
        };
        let texts =
            [plain.to_owned(), format!("\u{feff}{plain}"), plain.replace('\n', "\r\n"), plain.replace('\n', "\r")];
        for bytes in
            texts.map(String::into_bytes).into_iter().chain([utf_16(u16::to_le_bytes), utf_16(u16::to_be_bytes)])
        {
            assert_eq!(parse(bytes).unwrap(), "requirepass(sé cret) save(60,1,300,10)");
        }
        assert_eq!(
            parse(b"# caf\xe9\r\nrequirepass caf\xe9".to_vec()).unwrap_err(),
            "it, line 2: a setting is not UTF-8"
        );
        assert_eq!(parse(b"\xef\xbb\xbf# caf\xe9\nport 1".to_vec()).unwrap(), "port(1)");
        assert!(parse(b"p\0o\0".to_vec()).unwrap_err().contains("UTF-8"));
    }

    #[test]
    fn garbage_never_loses_a_line() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..5_000 {
            let text: String = (0..12)
                .map(|_| *['a', ' ', '"', '\'', '\\', '*', '-', '=', 'é', '\n'].choose(&mut random).unwrap())
                .collect();
            let lines = text.lines().filter(|line| !line.trim().is_empty()).count();
            match from_file("it", text.as_bytes()) {
                Ok(all) => assert_eq!(all.len(), lines, "{text:?}"),
                Err(_) => assert!(text.contains(['"', '\'']), "{text:?}"),
            }
            drop(of_words(&format!("--{}", text.replace('\n', "|"))));
        }
    }
}
