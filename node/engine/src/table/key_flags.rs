//! The flags with which `COMMAND GETKEYSANDFLAGS` describes a request's access to a key. They refine the [`KeyUse`]
//! that ACL checks use.

use super::{CommandSpec, KeyUse};

/// Commands that overwrite a key, regardless of its previous value.
const REPLACE: &str = "bitop copy georadius georadiusbymember geosearchstore mset msetex psetex rename restore \
    restore-asking sdiffstore set setex sinterstore sort sunionstore zdiffstore zinterstore zrangestore zunionstore";
/// Commands that write a key only if it is absent.
const CREATE: &str = "msetnx renamenx setnx";
/// Commands that remove keys without returning them.
const REMOVE: &str = "del delex delifeq unlink";
/// Commands that add to a value without changing its existing contents.
const INSERT: &str = "append blmove brpoplpush hsetex hsetnx linsert lmove lpush lpushx pfadd rpoplpush rpush rpushx sadd smove \
    xgroup|create xgroup|createconsumer";
/// Commands that remove parts of a value without returning them.
const DELETE: &str = "hdel lrem ltrim srem xackdel xautoclaim xdel xdelex xgroup|delconsumer xgroup|destroy xtrim \
    zrem zremrangebylex zremrangebyrank zremrangebyscore";
/// Commands that remove a value, or parts of it, from a key and return what they removed.
const TAKE: &str = "blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin getdel hgetdel lmove lmpop lpop rename renamenx \
    rpop rpoplpush smove spop zmpop zpopmax zpopmin";

/// The flags of one key of a request.
pub(super) fn key_flags(
    spec: &CommandSpec,
    args: &[&[u8]],
    KeyUse { reads, writes }: KeyUse,
) -> &'static [&'static str] {
    let is_request = |name: &str| match name.split_once('|') {
        Some((container, subcommand)) => {
            container == spec.name && args.get(1).is_some_and(|given| given.eq_ignore_ascii_case(subcommand.as_bytes()))
        }
        None => name == spec.name,
    };
    let is_among = |names: &str| names.split_ascii_whitespace().any(is_request);
    match (reads, writes) {
        _ if is_among(REMOVE) => &["RM", "delete"],
        (false, false) => &["RO"],
        // Clients expect PFCOUNT to be `RW`, since in Redis it may store its estimate.
        (true, false) if spec.name == "pfcount" => &["RW", "access"],
        (true, false) => &["RO", "access"],
        (true, true) if spec.name == "pfmerge" => &["RW", "access", "insert"],
        (true, true) if is_among(TAKE) => &["RW", "access", "delete"],
        (true, true) => &["RW", "access", "update"],
        (false, true) if is_among(REPLACE) => &["OW", "update"],
        (false, true) if is_among(CREATE) => &["OW", "insert"],
        (false, true) if is_among(INSERT) => &["RW", "insert"],
        (false, true) if is_among(DELETE) => &["RW", "delete"],
        (false, true) => &["RW", "update"],
    }
}
