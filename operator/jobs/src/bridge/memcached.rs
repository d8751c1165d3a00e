//! Warms a cluster with the items of memcached servers.
//!
//! memcached cannot report every change, so a copied item may become outdated. TTLs are therefore capped.

mod client;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use client::Client;
use futures::future::try_join_all;
use ringmaster_plan::counted;
use ringmaster_ring::{BridgePhase, SourceUrl};
use ringmaster_source::Source;
use tokio::fs::File;
use tokio::io::{AsyncBufReadExt, AsyncSeekExt, AsyncWriteExt, BufReader, BufWriter};

use super::loader::Loader;
use super::server::now;
use super::{Bridge, Origin};
use crate::backup::Failure;

/// The requests for this many keys fit into the socket's buffers, so they can be sent before any reply is read.
const BATCH_KEYS: usize = 100;

pub(super) async fn warm(bridge: &Arc<Bridge>, url: &SourceUrl) -> Result<(), Failure> {
    let mut servers = connect(bridge, url).await?;
    let items = servers.iter().map(|server| server.items).sum();
    bridge.update_report(|report| {
        (report.phase, report.keys_total, report.keys_done, report.bytes_done) = (BridgePhase::Copying, items, 0, 0);
    });
    let mut loader = Loader::begin(bridge).await?;
    let mut ambiguous = 0;
    for _ in 0..servers.len() {
        let Some((server, others)) = servers.split_first_mut() else { break };
        let mut listing = spool_keys(server, &bridge.task.spool_dir).await?;
        while let Some(mut keys) = next_keys(bridge, &mut listing).await? {
            // Skip keys that are on several servers: only the application's hashing determines which one has the
            // current value.
            let elsewhere = try_join_all(others.iter_mut().map(|other| other.existing_keys(&keys))).await?.concat();
            ambiguous += keys.extract_if(.., |key| elsewhere.contains(key)).count();
            copy(bridge, server, &keys, &mut loader).await?;
        }
        servers.rotate_left(1);
    }
    if ambiguous > 0 {
        bridge.warn(format!("Left out {} whose keys are on several memcached servers.", counted(ambiguous, "item")));
    }
    loader.flush().await
}

/// Connects to each server once, even if the URL names it twice. Otherwise all its keys would seem to be on two
/// servers.
async fn connect(bridge: &Bridge, url: &SourceUrl) -> Result<Vec<Client>, Failure> {
    let login = match &bridge.task.origin {
        Origin::Server(_, secret) => Source::new(url.clone(), secret.clone()).login()?,
        Origin::Local(_) | Origin::Bucket(..) => None,
    };
    let mut servers = BTreeMap::new();
    for address in &url.hosts {
        let server = Client::connect(address, login.as_deref()).await?;
        servers.insert(server.peer, server);
    }
    Ok(servers.into_values().collect())
}

/// Spools the server's keys to a file, because memcached's LRU crawler does no other work while it waits for a slow
/// reader.
async fn spool_keys(server: &mut Client, spool_dir: &Path) -> Result<BufReader<File>, Failure> {
    let mut file = BufWriter::new(File::from_std(tempfile::tempfile_in(spool_dir).map_err(spool_failed)?));
    let mut next = server.begin_listing().await?;
    while let Some(mut key) = next {
        key.push(b'\n');
        file.write_all(&key).await.map_err(spool_failed)?;
        next = server.next_key().await?;
    }
    file.flush().await.map_err(spool_failed)?;
    file.rewind().await.map_err(spool_failed)?;
    Ok(BufReader::new(file.into_inner()))
}

async fn next_keys(bridge: &Bridge, listing: &mut BufReader<File>) -> Result<Option<Vec<Vec<u8>>>, Failure> {
    let mut keys = Vec::new();
    let mut lines = listing.split(b'\n');
    while keys.len() < BATCH_KEYS
        && let Some(line) = lines.next_segment().await.map_err(spool_failed)?
    {
        let key: Vec<u8> = percent_encoding::percent_decode(&line).collect();
        if !bridge.skips(&key) && client::can_request(&key) {
            keys.push(key);
        }
    }
    Ok(Some(keys).filter(|keys| !keys.is_empty()))
}

async fn copy(bridge: &Bridge, server: &mut Client, keys: &[Vec<u8>], loader: &mut Loader) -> Result<(), Failure> {
    let requested_at = now();
    let max_ttl_s = bridge.task.max_ttl_s;
    server.request_items(keys).await?;
    for key in keys {
        let Some(item) = server.next_item().await? else { continue };
        let ttl_s = item.ttl_s.unwrap_or(max_ttl_s).min(max_ttl_s);
        loader.put_string(key, &item.value, item.flags, Some(requested_at.0 + u64::from(ttl_s) * 1_000)).await?;
        bridge.update_report(|report| {
            report.keys_done += 1;
            report.bytes_done += item.value.len() as u64;
        });
    }
    Ok(())
}

fn spool_failed(error: io::Error) -> Failure {
    Failure::new("SpoolFailed", format!("cannot keep the list of keys in a temporary file: {error}"))
}
