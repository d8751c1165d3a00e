//! Parses the arguments of stream commands: IDs, intervals and trimming options.

use super::CommandError;
use super::options::{Words, int, is, unsigned};
use crate::keyspace::{EntryId, Stream};

const INVALID_ID: CommandError = CommandError::Other("ERR Invalid stream ID specified as stream command argument");
/// The maximum number of entries that an approximate trim removes, unless LIMIT is given.
const APPROXIMATE_LIMIT: usize = 10_000;

/// Parses an ID of the form `MS-SEQ` or `MS`. `seq` is the default for a missing sequence number.
pub(super) fn id(arg: &[u8], seq: u64) -> Result<EntryId, CommandError> {
    let number = |text: &[u8]| if text.is_empty() { None } else { unsigned(text) };
    let parsed = match arg.iter().position(|byte| *byte == b'-') {
        None => number(arg).map(|ms| EntryId { ms, seq }),
        Some(at) => {
            let (ms, rest) = arg.split_at(at);
            number(ms).zip(number(rest.get(1..).unwrap_or_default())).map(|(ms, seq)| EntryId { ms, seq })
        }
    };
    parsed.ok_or(INVALID_ID)
}

/// Like `id`, but also accepts `-` and `+` for the minimum and maximum IDs.
pub(super) fn id_or_end(arg: &[u8], seq: u64) -> Result<EntryId, CommandError> {
    match arg {
        b"-" => Ok(EntryId::MIN),
        b"+" => Ok(EntryId::MAX),
        _ => id(arg, seq),
    }
}

/// Parses the start of an interval. A leading `(` makes it exclusive.
pub(super) fn interval_start(arg: &[u8]) -> Result<EntryId, CommandError> {
    match arg {
        [b'(', text @ ..] if !text.is_empty() => {
            id(text, 0)?.next().ok_or(CommandError::Other("ERR invalid start ID for the interval"))
        }
        _ => id_or_end(arg, 0),
    }
}

pub(super) fn interval_end(arg: &[u8]) -> Result<EntryId, CommandError> {
    match arg {
        [b'(', text @ ..] if !text.is_empty() => {
            id(text, u64::MAX)?.previous().ok_or(CommandError::Other("ERR invalid end ID for the interval"))
        }
        _ => id_or_end(arg, u64::MAX),
    }
}

/// Splits the arguments after `IDS count` into the IDs and the rest. The caller supplies the two error messages, which
/// differ between commands.
pub(super) fn split_ids<'a, 'b>(
    count: &[u8],
    words: Words<'a, 'b>,
    bad_count: &'static str,
    too_few: &'static str,
) -> Result<(Words<'a, 'b>, Words<'a, 'b>), CommandError> {
    let count = int(count).ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    words.split_at_checked(count.ok_or(CommandError::Other(bad_count))?).ok_or(CommandError::Other(too_few))
}

/// How a deletion treats an entry that consumer groups refer to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ReferencePolicy {
    /// KEEPREF: the entry's ID stays in the groups' pending lists.
    #[default]
    Keep,
    /// DELREF: the entry is also removed from every group's pending list.
    Delete,
    /// ACKED: the entry is deleted only if all groups have read and acknowledged it.
    OnlyAcked,
}

impl ReferencePolicy {
    pub(super) fn parse(word: &[u8]) -> Option<Self> {
        let names = [("KEEPREF", Self::Keep), ("DELREF", Self::Delete), ("ACKED", Self::OnlyAcked)];
        names.into_iter().find(|(name, _)| is(word, name)).map(|(_, references)| references)
    }
}

/// The ID requested for a new entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewId {
    /// `*`
    Auto,
    /// `MS-*`
    AutoSeq(u64),
    Given(EntryId),
}

impl NewId {
    fn parse(arg: &[u8]) -> Result<Self, CommandError> {
        match arg {
            b"*" => Ok(Self::Auto),
            [ms @ .., b'-', b'*'] if !ms.is_empty() => unsigned(ms).map(Self::AutoSeq).ok_or(INVALID_ID),
            _ => id(arg, 0).map(Self::Given),
        }
    }

    /// Chooses the entry's ID. Returns `None` if it would not be greater than `last`.
    pub(super) fn resolve(self, last: EntryId, now_ms: u64) -> Option<EntryId> {
        let chosen = match self {
            Self::Auto if now_ms > last.ms => EntryId { ms: now_ms, seq: 0 },
            Self::Auto => last.next()?,
            Self::AutoSeq(ms) if ms == last.ms => EntryId { ms, seq: last.seq.checked_add(1)? },
            Self::AutoSeq(ms) => EntryId { ms, seq: 0 },
            Self::Given(id) => id,
        };
        (chosen > last).then_some(chosen)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Threshold {
    EntriesMax(usize),
    IdMin(EntryId),
}

/// A MAXLEN or MINID option. Copies may divide a stream into blocks differently, so `~` trims as exactly as `=`, but
/// removes at most `limit` entries per call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Trim {
    threshold: Threshold,
    limit: usize,
    pub(super) references: ReferencePolicy,
}

impl Trim {
    /// The entries to remove, oldest first.
    pub(super) fn surplus(self, stream: &Stream) -> impl Iterator<Item = EntryId> {
        let only_acked = self.references == ReferencePolicy::OnlyAcked;
        let (count, to) = self.bounds(stream);
        let read_by_all = stream.groups().filter(|_| only_acked).map(|(_, group)| group.last_id).fold(to, EntryId::min);
        let ids = stream.range(EntryId::MIN, read_by_all).map(|(id, _)| id);
        ids.filter(move |id| !only_acked || !stream.is_referenced(*id)).take(count)
    }

    /// How many entries to remove, and the last of them. `None` if there are none.
    pub(super) fn count_surplus(self, stream: &Stream) -> Option<(usize, EntryId)> {
        if self.references == ReferencePolicy::OnlyAcked {
            return (1..).zip(self.surplus(stream)).last();
        }
        let (count, to) = self.bounds(stream);
        stream.oldest(count, to)
    }

    /// The most entries, and the highest ID, that may be removed.
    fn bounds(self, stream: &Stream) -> (usize, EntryId) {
        match self.threshold {
            Threshold::EntriesMax(max) => (stream.len().saturating_sub(max).min(self.limit), EntryId::MAX),
            Threshold::IdMin(min) => min.previous().map_or((0, min), |to| (self.limit, to)),
        }
    }
}

/// The options before the ID of XADD, or after the key of XTRIM.
#[derive(Debug)]
pub(super) struct AddOrTrim<'a, 'b> {
    pub(super) trim: Option<Trim>,
    pub(super) create_stream: bool,
    pub(super) id: NewId,
    /// The arguments after the ID.
    pub(super) rest: &'b [&'a [u8]],
}

impl<'a, 'b> AddOrTrim<'a, 'b> {
    pub(super) fn parse(mut rest: &'b [&'a [u8]], is_add: bool) -> Result<Self, CommandError> {
        let mut threshold = None;
        let mut approximate = false;
        let mut limit = None;
        let mut create_stream = true;
        let mut id = NewId::Auto;
        let mut references = None;
        while let [word, tail @ ..] = rest {
            let is_threshold = is(word, "MAXLEN") || is(word, "MINID");
            rest = match tail {
                _ if is_add && *word == b"*" => {
                    rest = tail;
                    break;
                }
                [_, ..] if is_threshold => {
                    if threshold.is_some() {
                        return Err(CommandError::Other(
                            "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                        ));
                    }
                    let (sign, tail) = match tail {
                        [sign, tail @ ..] if !tail.is_empty() && matches!(*sign, b"~" | b"=") => (*sign, tail),
                        _ => (&b""[..], tail),
                    };
                    approximate = sign == b"~";
                    let [value, tail @ ..] = tail else { return Err(CommandError::Syntax) };
                    threshold = Some(if is(word, "MAXLEN") {
                        let negative = |_| CommandError::Other("ERR The MAXLEN argument must be >= 0.");
                        Threshold::EntriesMax(usize::try_from(int(value)?).map_err(negative)?)
                    } else {
                        Threshold::IdMin(self::id(value, 0)?)
                    });
                    tail
                }
                [value, tail @ ..] if is(word, "LIMIT") => {
                    let negative = |_| CommandError::Other("ERR The LIMIT argument must be >= 0.");
                    limit = Some(usize::try_from(int(value)?).map_err(negative)?);
                    tail
                }
                _ if is_add && is(word, "NOMKSTREAM") => {
                    create_stream = false;
                    tail
                }
                _ if references.is_none() && ReferencePolicy::parse(word).is_some() => {
                    references = ReferencePolicy::parse(word);
                    tail
                }
                _ if is_add => {
                    id = NewId::parse(word)?;
                    rest = tail;
                    break;
                }
                _ => return Err(CommandError::Syntax),
            };
        }
        if limit.is_some_and(|limit| limit > 0) && threshold.is_none() {
            return Err(CommandError::Other(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            ));
        }
        if !is_add && threshold.is_none() {
            return Err(CommandError::Other("ERR syntax error, XTRIM must be called with a trimming strategy"));
        }
        if limit.is_some() && !approximate {
            return Err(CommandError::Other("ERR syntax error, LIMIT cannot be used without the special ~ option"));
        }
        let limit = match limit {
            Some(0) => usize::MAX,
            Some(limit) => limit,
            None if approximate => APPROXIMATE_LIMIT,
            None => usize::MAX,
        };
        let references = references.unwrap_or_default();
        Ok(Self { trim: threshold.map(|threshold| Trim { threshold, limit, references }), create_stream, id, rest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_parsed_as_in_redis() {
        let of = |ms, seq| Ok(EntryId { ms, seq });
        assert_eq!(id(b"5-3", 9), of(5, 3));
        assert_eq!(id(b"5", 9), of(5, 9));
        assert_eq!(id_or_end(b"+", 0), Ok(EntryId::MAX));
        for invalid in ["", "-", "+", "5-", "-5", "a-1", "1-2-3", "1-*", "18446744073709551616"] {
            assert_eq!(id(invalid.as_bytes(), 0), Err(INVALID_ID), "{invalid}");
        }
        assert_eq!(interval_start(b"(5-3"), of(5, 4));
        assert_eq!(interval_end(b"(5-0"), of(4, u64::MAX));
        assert!(interval_end(b"(0-0").is_err());
        assert!(interval_start(b"(-").is_err());
    }

    #[test]
    fn a_new_id_is_greater_than_the_last() {
        let last = EntryId { ms: 7, seq: 3 };
        assert_eq!(NewId::Auto.resolve(last, 9), Some(EntryId { ms: 9, seq: 0 }));
        assert_eq!(NewId::Auto.resolve(last, 5), Some(EntryId { ms: 7, seq: 4 }));
        assert_eq!(NewId::AutoSeq(7).resolve(last, 0), Some(EntryId { ms: 7, seq: 4 }));
        assert_eq!(NewId::AutoSeq(6).resolve(last, 0), None);
        assert_eq!(NewId::Given(last).resolve(last, 0), None);
        assert_eq!(NewId::Auto.resolve(EntryId::MAX, 0), None);
    }
}
