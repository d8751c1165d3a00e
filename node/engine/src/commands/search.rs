//! The search commands (`FT.*`). Their replies have the shapes of Redis's, which differ between RESP2 and RESP3.

use ringmaster_search::{Error, Field, FieldKind, Hit, Request, Schema};

use super::options::is;
use super::{CommandError, CommandResult};
use crate::engine::Txn;
use crate::keyspace::{IndexStatus, SearchIndex, lanes_of};
use crate::resp::{Protocol, ReplyBuf, text_of};
use crate::table::KeyUse;

const READS: KeyUse = KeyUse { reads: true, writes: false };

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        if error == Error::Busy { Self::NotPermitted } else { Self::Formatted(format!("ERR {error}")) }
    }
}

pub(crate) fn ft_create(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, name, options @ ..] = args else { return Err(CommandError::Syntax) };
    let exists = txn.index(name)?.is_some();
    txn.check_rights(args, &Schema::parse(options)?, READS)?;
    if exists {
        return Err(CommandError::Other("Index already exists"));
    }
    txn.create_index(name, options)?;
    reply.ok();
    Ok(())
}

/// `index [DD]`. With DD, it deletes the documents too.
pub(crate) fn ft_dropindex(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let (name, deletes) = match args {
        // Some clients send an empty argument instead of none.
        [_, name] | [_, name, b""] => (name, false),
        [_, name, option] if is(option, "DD") => (name, true),
        _ => return Err(CommandError::Syntax),
    };
    let index = txn.index(name)?.ok_or(CommandError::Other("Unknown Index name"))?;
    txn.check_rights(args, &index.schema, KeyUse { writes: deletes, ..READS })?;
    let keys = if deletes { txn.indexed_keys(&index)? } else { Vec::new() };
    txn.reserve_removal(keys.len(), keys.iter().map(|key| key.len()).sum())?;
    txn.drop_index(&index);
    keys.iter().for_each(|key| _ = txn.delete(&txn.key(key)));
    reply.ok();
    Ok(())
}

pub(crate) fn ft_list(txn: &mut Txn<'_>, _: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let indexes = txn.indexes()?;
    reply.set(indexes.len());
    indexes.iter().for_each(|index| reply.bulk(&index.name));
    Ok(())
}

pub(crate) fn ft_search(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, name, options @ ..] = args else { return Err(CommandError::Syntax) };
    let index =
        txn.index(name)?.ok_or_else(|| CommandError::Formatted(format!("ERR {}: no such index", text_of(name))))?;
    txn.check_rights(args, &index.schema, READS)?;
    let request = Request::parse(&index.schema, options)?;
    let has_scores = request.has_scores;
    let has_content = request.has_content();
    let results = txn.search(&index, Some(request), args)?;
    let parts = 1 + usize::from(has_scores) + usize::from(has_content);
    let is_resp3 = reply.protocol() == Protocol::Resp3;
    let label = |name: &str, reply: &mut ReplyBuf| is_resp3.then(|| reply.simple(name));
    if is_resp3 {
        reply.map(5);
        reply.simple("attributes");
        reply.array(0);
        ["format", "STRING", "results"].iter().for_each(|word| reply.simple(word));
        reply.array(results.hits.len());
    } else {
        reply.array(1 + results.hits.len() * parts);
        reply.count(results.total);
    }
    for Hit { key, score, fields } in &results.hits {
        if is_resp3 {
            reply.map(parts + 1);
        }
        label("id", reply);
        reply.bulk(key);
        if has_scores {
            label("score", reply);
            reply.double(*score);
        }
        if has_content {
            label("extra_attributes", reply);
            reply.map(fields.len());
            fields.iter().flat_map(|(name, value)| [name, value]).for_each(|text| reply.bulk(text));
        }
        if is_resp3 {
            reply.simple("values");
            reply.array(0);
        }
    }
    if is_resp3 {
        reply.simple("total_results");
        reply.count(results.total);
        reply.simple("warning");
        reply.array(0);
    }
    Ok(())
}

pub(crate) fn ft_info(txn: &mut Txn<'_>, args: &[&[u8]], reply: &mut ReplyBuf) -> CommandResult {
    let [_, name] = args else { return Err(CommandError::Syntax) };
    let index = txn.index(name)?.ok_or(CommandError::Other("Unknown index name"))?;
    txn.check_rights(args, &index.schema, READS)?;
    txn.update_unless_building(&index, args)?;
    let schema = &index.schema;
    reply.map(10 + usize::from(schema.stop_words.is_some()));
    reply.simple("index_name");
    reply.bulk(name);
    reply.simple("index_options");
    reply.array(0);
    reply.simple("index_definition");
    reply.map(3);
    ["key_type", if schema.is_json { "JSON" } else { "HASH" }, "prefixes"].iter().for_each(|word| reply.simple(word));
    reply.array(schema.prefixes.len());
    schema.prefixes.iter().for_each(|prefix| reply.bulk(prefix));
    reply.simple("default_score");
    reply.double(schema.score);
    reply.simple("attributes");
    reply.array(schema.fields.len());
    schema.fields.iter().for_each(|field| write_field(field, reply));
    write_status(&index, reply);
    if let Some(words) = &schema.stop_words {
        reply.simple("stopwords_list");
        reply.array(words.len());
        words.iter().for_each(|word| reply.bulk(word));
    }
    Ok(())
}

fn write_field(Field { identifier, name, kind, flags, .. }: &Field, reply: &mut ReplyBuf) {
    let mut options = ReplyBuf::new(reply.protocol());
    let mut count = 0;
    let mut option = |name: &str, write: &dyn Fn(&mut ReplyBuf)| {
        options.simple(name);
        write(&mut options);
        count += 1;
    };
    option("identifier", &|reply| reply.bulk(identifier.as_bytes()));
    option("attribute", &|reply| reply.bulk(name.as_bytes()));
    option("type", &|reply| reply.simple(kind.name()));
    match kind {
        FieldKind::Text { weight } => option("WEIGHT", &|reply| reply.double(*weight)),
        FieldKind::Tag { separator } => option("SEPARATOR", &|reply| reply.bulk(separator.as_slice())),
        FieldKind::Numeric => {}
        FieldKind::Vector(vector) => {
            option("algorithm", &|reply| reply.simple(if vector.is_approximate { "HNSW" } else { "FLAT" }));
            option("data_type", &|reply| reply.simple(vector.type_name()));
            option("dim", &|reply| reply.count(vector.dimensions));
            option("distance_metric", &|reply| reply.simple(vector.metric_name()));
            if vector.is_approximate {
                option("M", &|reply| reply.count(vector.m));
                option("ef_construction", &|reply| reply.count(vector.ef_construction));
            }
        }
    }
    if reply.protocol() == Protocol::Resp3 {
        reply.map(count + 1);
        reply.raw(options.as_bytes());
        reply.simple("flags");
        reply.array(flags.len());
    } else {
        reply.array(2 * count + flags.len());
        reply.raw(options.as_bytes());
    }
    flags.iter().for_each(|flag| reply.simple(flag.name()));
}

/// Writes six names, each with its value.
fn write_status(index: &SearchIndex, reply: &mut ReplyBuf) {
    let backlog = index.backlog();
    let IndexStatus { documents, bytes, failures, last_failure, lacks_memory } = &backlog.status;
    let lanes = lanes_of(index.db);
    reply.simple("num_docs");
    reply.count(*documents);
    reply.simple("total_index_memory_sz_mb");
    reply.double(*bytes as f64 / f64::from(1 << 20));
    reply.simple("hash_indexing_failures");
    reply.count(*failures);
    reply.simple("indexing");
    reply.count(backlog.build.is_some().into());
    reply.simple("percent_indexed");
    reply.double(backlog.build.map_or(1.0, |build| (build.lane - lanes.start) as f64 / (lanes.len() + 1) as f64));
    reply.simple("Index Errors");
    reply.map(4);
    reply.simple("indexing failures");
    reply.count(*failures);
    reply.simple("last indexing error");
    reply.bulk(last_failure.as_ref().map_or(b"N/A", |(_, cause)| cause.as_bytes()));
    reply.simple("last indexing error key");
    reply.bulk(last_failure.as_ref().map_or(b"N/A", |(key, _)| key));
    reply.simple("background indexing status");
    reply.simple(if *lacks_memory { "OOM failure" } else { "OK" });
}
