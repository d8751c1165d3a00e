//! Commands on all keys or functions of a shard. The source may divide the slots differently, or not at all.
//!
//! Clients send such a command to each of our shards, so each answers for its own slots only.

use ringmaster_engine::{Merge, ReplyBuf};
use ringmaster_ring::{Slot, SlotRange};
use ringmaster_script::library_name;
use ringmaster_source::SourceTopology;

use super::cursor::{Cursor, page};
use super::request::{Request, bulk, encode, error, integer, is_null};
use super::router::{Answer, Context, Failure, Router};
use crate::proxy::merge::{Join, OK, elements, keys_in, text};

/// The maximum number of RANDOMKEY calls to find a key in our slots.
const DRAWS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Count,
    List,
    Scan,
    Random,
    FlushDatabase,
    FlushAll,
    ChangeFunctions,
    Kill,
}

#[derive(Debug)]
pub(crate) struct KeyspaceCommand {
    pub(crate) action: Action,
    pub(crate) args: Vec<Vec<u8>>,
    pub(crate) slots: Vec<SlotRange>,
}

/// A shard of the source that has some of our slots.
#[derive(Clone, Copy)]
pub(super) struct SourceShard {
    /// The source shard's first slot.
    pub(super) slot: Slot,
    /// All of its slots are ours.
    is_all_ours: bool,
}

pub(super) fn overlapping_shards(topology: &SourceTopology, ours: &[SlotRange]) -> Vec<SourceShard> {
    let all = topology.shards.iter().map(|shard| &shard.slots);
    all.filter(|theirs| theirs.iter().any(|range| ours.iter().any(|our| our.overlaps(range))))
        .filter_map(|theirs| {
            Some(SourceShard {
                slot: theirs.first()?.first,
                is_all_ours: SlotRange::difference(theirs, ours).is_empty(),
            })
        })
        .collect()
}

impl KeyspaceCommand {
    pub(super) async fn run(&self, router: &mut Router, context: Context<'_>) -> Answer {
        let shards = overlapping_shards(&context.servers().await?.topology, &self.slots);
        let args: Vec<&[u8]> = self.args.iter().map(Vec::as_slice).collect();
        let merge = match self.action {
            Action::Scan => return self.scan(router, context, &shards, &args).await,
            Action::Count => Merge::Sum,
            Action::List => Merge::Concat,
            Action::Random => Merge::Random,
            Action::Kill => Merge::AnySuccess,
            Action::FlushDatabase | Action::FlushAll | Action::ChangeFunctions => Merge::Same,
        };
        let mut replies = Vec::new();
        for source in shards {
            match self.at_shard(router, context, source, &args).await {
                Ok(reply) | Err(Failure::Error(reply)) => replies.push(reply),
                unknown => return unknown,
            }
        }
        Ok(match self.action {
            _ if !replies.is_empty() => {
                Join::Plain(merge).apply(&replies.iter().map(Vec::as_slice).collect::<Vec<_>>())
            }
            // This shard has no slots yet.
            Action::Count => integer(0),
            Action::List => self.filter(&[]),
            Action::Random => encode(context.protocol, ReplyBuf::null),
            _ => OK.to_vec(),
        })
    }

    async fn at_shard(&self, router: &mut Router, context: Context<'_>, source: SourceShard, args: &[&[u8]]) -> Answer {
        let SourceShard { slot, is_all_ours } = source;
        let read = Request::read(slot, args);
        match self.action {
            // Counting by slot would take a scan. One of our shards reports all keys of the server, so the sum is
            // right.
            Action::Count if !self.has(slot) => Ok(integer(0)),
            Action::Count => router.call(context, &read).await,
            Action::List => Ok(self.filter(&router.call(context, &read).await?)),
            Action::Random => {
                for _ in 0..DRAWS {
                    let key = router.call(context, &read).await?;
                    if is_null(&key) || self.has(Slot::of_key(text(&key))) {
                        return Ok(key);
                    }
                }
                Ok(encode(context.protocol, ReplyBuf::null))
            }
            Action::FlushDatabase | Action::FlushAll if !is_all_ours => self.flush(router, context, slot, args).await,
            Action::ChangeFunctions if !is_all_ours => change_shared_functions(router, context, slot, args).await,
            _ => router.call(context, &Request::write(slot, args)).await,
        }
    }

    async fn scan(&self, router: &mut Router, context: Context<'_>, shards: &[SourceShard], args: &[&[u8]]) -> Answer {
        let [name, cursor, options @ ..] = args else { return Err(syntax_error()) };
        let Cursor { shard, position } = Cursor::parse(cursor).map_err(|why| Failure::Error(error(why)))?;
        let Some(source) = shards.get(shard) else { return Ok(Cursor::default().reply(&self.filter(&[]))) };
        let request = Request::read(source.slot, &[&[*name, position.to_string().as_bytes()], options].concat());
        let reply = router.call(context, &request).await?;
        let (position, found) = page(&reply).ok_or(Failure::UnknownOutcome)?;
        let shard = if position == 0 { (shard + 1) % shards.len() } else { shard };
        Ok(Cursor { shard, position }.reply(&self.filter(found)))
    }

    /// Deletes our keys one by one. A flush at the source would also delete keys that our other shards have written
    /// after their own flush.
    async fn flush(&self, router: &mut Router, context: Context<'_>, slot: Slot, args: &[&[u8]]) -> Answer {
        let is_mode = |arg: &&[u8]| arg.eq_ignore_ascii_case(b"sync") || arg.eq_ignore_ascii_case(b"async");
        if args.len() > 2 || !args.get(1).is_none_or(is_mode) {
            return Err(syntax_error());
        }
        // Probe with invalid arguments. A source that has disabled the command must keep its keys, and any other source
        // only rejects the arguments.
        let probe = Request::read(slot, &[args.first().copied().unwrap_or_default(), b"dry", b"run"]);
        match router.call(context, &probe).await {
            Err(Failure::Error(why)) if why.starts_with(b"-ERR syntax") || why.starts_with(b"-ERR wrong number") => {}
            other => return other,
        }
        let mut databases = vec![context.db];
        if self.action == Action::FlushAll {
            let info = router.call(context, &Request::read(slot, &[b"INFO", b"keyspace"])).await?;
            let number = |line: &str| line.strip_prefix("db")?.split_once(':')?.0.parse::<u8>().ok();
            databases = String::from_utf8_lossy(text(&info)).lines().filter_map(number).collect();
        }
        for db in databases {
            self.delete_keys(router, Context { db, ..context }, slot).await?;
        }
        Ok(OK.to_vec())
    }

    async fn delete_keys(&self, router: &mut Router, context: Context<'_>, slot: Slot) -> Result<(), Failure> {
        let mut cursor = b"0".to_vec();
        loop {
            let reply = router.call(context, &Request::read(slot, &[b"SCAN", &cursor, b"COUNT", b"1000"])).await?;
            let [next, found] = elements(&reply)[..] else { return Err(Failure::UnknownOutcome) };
            let unlink = |key| Request::write(Slot::of_key(key), &[b"UNLINK", key]);
            let requests: Vec<_> = elements(&self.filter(found)).into_iter().map(text).map(unlink).collect();
            for answer in router.call_all(context, &requests.iter().collect::<Vec<_>>()).await {
                answer?;
            }
            cursor = text(next).to_vec();
            if cursor == b"0" {
                return Ok(());
            }
        }
    }

    fn has(&self, slot: Slot) -> bool {
        self.slots.iter().any(|range| range.contains(slot))
    }

    /// Filters an encoded array of keys down to those in our slots.
    fn filter(&self, keys: &[u8]) -> Vec<u8> {
        keys_in(&self.slots, &[keys])
    }
}

/// Applies a change to the source's functions. Several of our shards send the same change to this server, so it also
/// succeeds if it is already applied.
async fn change_shared_functions(router: &mut Router, context: Context<'_>, slot: Slot, args: &[&[u8]]) -> Answer {
    let answer = router.call(context, &Request::write(slot, args)).await;
    let (Err(Failure::Error(refusal)), Some(code)) = (&answer, args.last()) else { return answer };
    if refusal.starts_with(b"-ERR Library not found") {
        return Ok(OK.to_vec());
    }
    let Some(name) = library_name(code).ok().filter(|_| refusal.ends_with(b"already exists\r\n")) else {
        return answer;
    };
    let list = Request::read(slot, &[b"FUNCTION", b"LIST", b"WITHCODE", b"LIBRARYNAME", name.as_bytes()]);
    let libraries = router.call(context, &list).await?;
    let is_loaded = elements(&libraries).into_iter().flat_map(elements).any(|field| text(field) == *code);
    if is_loaded { Ok(bulk(name.as_bytes())) } else { answer }
}

fn syntax_error() -> Failure {
    Failure::Error(error("ERR syntax error"))
}
