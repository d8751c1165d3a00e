//! Parses `rows.txt`, whose first lines describe its format.

use anyhow::Context;

use super::values::Kind;

pub struct Row {
    pub kind: Kind,
    pub requests: &'static str,
    pub expects_error: bool,
    /// 0 unless the row's record is short.
    pub repeats: usize,
}

pub fn all() -> anyhow::Result<Vec<Row>> {
    let mut rows = Vec::new();
    let mut kind = Kind::None;
    for line in lines().filter(|line| !line.starts_with("skip ")) {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            kind = Kind::parse(name)?;
            continue;
        }
        let (repeats, rest) = match line.strip_prefix("repeat ").and_then(|rest| rest.split_once(' ')) {
            Some((count, rest)) => (count.parse().with_context(|| format!("the count in {line}"))?, rest),
            None => (0, line),
        };
        let failing = rest.strip_prefix("error ");
        rows.push(Row { kind, requests: failing.unwrap_or(rest), expects_error: failing.is_some(), repeats });
    }
    Ok(rows)
}

fn lines() -> impl Iterator<Item = &'static str> {
    include_str!("rows.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_command_of_the_table_has_a_row() {
        let sent = all().unwrap().into_iter().flat_map(|row| row.requests.split("; "));
        let requests = sent.chain(lines().filter_map(|line| line.strip_prefix("skip ")));
        let named: BTreeSet<String> = requests.map(|it| it.split(' ').next().unwrap().to_lowercase()).collect();
        let table: BTreeSet<String> = ringmaster_engine::commands().map(|spec| spec.name.to_owned()).collect();
        assert_eq!(Vec::from_iter(table.symmetric_difference(&named)), [""; 0]);
    }
}
