//! Moving keys between databases.

use std::sync::atomic::Ordering;

use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::resp::{ReplyBuf, parse_int};

const OUT_OF_RANGE: CommandError = CommandError::Other("ERR DB index is out of range");

pub(crate) fn r#move(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, name, db] = args else { return Err(CommandError::Syntax) };
    let db = txn.engine.select(txn.db, db).map_err(CommandError::Other)?;
    if db == txn.db {
        return Err(CommandError::Other("ERR source and destination objects are the same"));
    }
    let from = txn.key(name);
    let to = txn.key_in(db, name);
    let can_move = txn.peek(&from).is_some() && txn.peek(&to).is_none();
    if can_move {
        txn.rename(&from, &to)?;
    }
    reply.integer(i64::from(can_move));
    Ok(())
}

pub(crate) fn swapdb(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, first, second] = args else { return Err(CommandError::Syntax) };
    if txn.engine.cluster_mode {
        return Err(CommandError::Other("ERR SWAPDB is not allowed in cluster mode"));
    }
    if txn.db.bucket().is_some() {
        return Err(CommandError::Other("ERR SWAPDB is not allowed in a bucket"));
    }
    let number = |text, error| parse_int(text).and_then(|db| i32::try_from(db).ok()).ok_or(CommandError::Other(error));
    let first = number(first, "ERR invalid first DB index")?;
    let second = number(second, "ERR invalid second DB index")?;
    let count = txn.engine.database_count.load(Ordering::Relaxed);
    let database = |db| u8::try_from(db).ok().filter(|db| *db < count).ok_or(OUT_OF_RANGE);
    let first = database(first)?;
    let second = database(second)?;
    if first != second {
        txn.swap(txn.db.with_number(first), txn.db.with_number(second));
    }
    reply.ok();
    Ok(())
}
