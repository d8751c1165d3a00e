//! Wording that messages share.

use std::fmt::Display;

/// A count with its noun: `1 shard`, `2 shards`, `2 copies`.
#[must_use]
pub fn counted(count: impl Display, noun: &str) -> String {
    match (count.to_string().as_str(), noun.strip_suffix("py")) {
        ("1", _) => format!("1 {noun}"),
        (count, Some(stem)) => format!("{count} {stem}pies"),
        (count, None) => format!("{count} {noun}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_count_of_one_is_singular() {
        let texts = [counted(0, "key"), counted(1, "copy"), counted(2, "copy"), counted(11, "shard")];
        assert_eq!(texts, ["0 keys", "1 copy", "2 copies", "11 shards"]);
    }
}
