//! The ways in which applications invalidate a local cache: `CLIENT TRACKING`, keyspace notifications, and a message
//! after each write. A client that hears of a write reads it at once at every copy, before the writer has its reply.

use std::time::Duration;

use anyhow::{bail, ensure};
use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_engine::Protocol;

use super::{Client, NewWorkload, Workload};
use crate::cluster::HANG_TIMEOUT;
use crate::request::{Outcome, Request, number, request, words};
use crate::session::{PushEvent, Route, Session};

/// Messages may be lost, so the subscriber gives up and subscribes again.
const MESSAGE_TIMEOUT: Duration = Duration::from_millis(500);
const SET_AND_PUBLISH: &str = "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('PUBLISH', ARGV[2], ARGV[1])";

/// A session at each copy.
struct Readers<'a> {
    client: &'a Client<'a>,
    sessions: Vec<Session<'a>>,
}

impl<'a> Readers<'a> {
    fn new(client: &'a Client<'a>) -> Self {
        let copies = client.cluster.scenario.shards * client.cluster.scenario.copies;
        Self {
            client,
            sessions: (0..copies).map(|index| Session::new(client, Route::Copy(index), Protocol::Resp2)).collect(),
        }
    }

    fn read(&mut self, key: &str) -> anyhow::Result<Vec<Outcome>> {
        self.sessions.iter_mut().try_for_each(|session| session.send(vec![request!("GET {key}")]))?;
        Ok(self.sessions.iter_mut().map(Session::receive).collect::<anyhow::Result<Vec<_>>>()?.concat())
    }

    /// Checks the reads that followed the news of an acknowledged write.
    fn check(&self, reads: &[Outcome], key: &str, value: usize) -> anyhow::Result<()> {
        for read in reads.iter().filter(|_| !self.client.tenant.may_evict_any_key()) {
            let Some(reply) = read.reply()? else { continue };
            ensure!(number(reply)? == Some(value), "the news of {key} overtook its write: a copy has {reply}");
        }
        Ok(())
    }
}

/// A client that has read a key must get an invalidation or lose its connection when the key changes.
struct Tracking<'a> {
    reader: Session<'a>,
    writer: Session<'a>,
    copies: Readers<'a>,
    hash_tag: u32,
    serial: usize,
    cached_key: Option<String>,
}

pub fn start_tracking<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let mut reader = client.session(&mut rng);
    let writer = client.session(&mut rng);
    let copies = Readers::new(client);
    reader.protocol = Protocol::Resp3;
    Ok(Box::new(Tracking { reader, writer, copies, hash_tag: rng.r#gen(), serial: 0, cached_key: None }))
}

impl Tracking<'_> {
    /// Returns the key's invalidation, a general one or a disconnect as `Some`, with whether it names the key.
    fn await_invalidation(&mut self, key: &str, timeout: Duration) -> anyhow::Result<Option<bool>> {
        loop {
            let push = match self.reader.next_push(timeout)? {
                PushEvent::Push(push) => push,
                PushEvent::Disconnect => return Ok(Some(false)),
                PushEvent::Timeout => return Ok(None),
            };
            let [_, keys] = push.elements() else { bail!("unexpected push: {push}") };
            if keys.is_null() || keys.elements().iter().any(|other| other.text() == key.as_bytes()) {
                return Ok(Some(!keys.is_null()));
            }
        }
    }

    fn change(&mut self, key: &str) -> anyhow::Result<()> {
        self.writer.send(vec![request!("SET {key} 1")])?;
        let early = self.await_invalidation(key, MESSAGE_TIMEOUT)?;
        // A slot that migrates also invalidates its keys by name.
        let is_of_write = early == Some(true) && !self.copies.client.cluster.scenario.moves_slots();
        let reads = if is_of_write { self.copies.read(key)? } else { Vec::new() };
        if self.writer.receive()?[0].is_acknowledged()? {
            let has_news = early.is_some() || self.await_invalidation(key, HANG_TIMEOUT)?.is_some();
            ensure!(has_news, "{key} changed, and its reader got no invalidation");
            self.copies.check(&reads, key, 1)?;
        }
        Ok(())
    }
}

impl Workload for Tracking<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        if let Some(key) = self.cached_key.take() {
            self.change(&key)?;
        }
        self.serial += 1;
        let key = format!("{{{}}}tracked{}", self.hash_tag, self.serial);
        // The first request routes a cluster client to the key's shard.
        let requests = vec![request!("EXISTS {key}"), request!("CLIENT TRACKING ON"), request!("GET {key}")];
        let outcomes = self.reader.pipeline(requests)?;
        self.cached_key = (outcomes[1].is_acknowledged()? && outcomes[2].is_acknowledged()?).then_some(key);
        Ok(())
    }
}

/// A subscriber must see the write behind a message: from a pipeline, a transaction, a script or a notification.
struct Publishing<'a> {
    publisher: Session<'a>,
    subscriber: Session<'a>,
    copies: Readers<'a>,
    page: usize,
}

pub fn start_publishing<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let publisher = client.session(&mut rng);
    // A cluster client would get only the notifications of one shard.
    let mut subscriber = client.proxy_session();
    subscriber.protocol = Protocol::Resp3;
    // A migration sets the notifications that it needs.
    if rng.gen_bool(0.5) && client.cluster.scenario.successor_shards.is_none() {
        subscriber.retry(&request!("CONFIG SET notify-keyspace-events K$"))?;
    }
    Ok(Box::new(Publishing { publisher, subscriber, copies: Readers::new(client), page: 0 }))
}

impl Workload for Publishing<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        self.page += 1;
        let page = self.page;
        let key = format!("page:{}", self.page);
        // The first news of the write is its notification, if those are on and the page is even.
        let channel = format!("__keyspace@0__:{key}");
        let heard = if page.is_multiple_of(2) { &channel } else { "pages" };
        if !self.subscriber.call(request!("SUBSCRIBE {heard}"))?.is_acknowledged()? {
            return Ok(());
        }
        let commands = [format!("SET {key} {page}"), format!("PUBLISH {heard} {page}")].map(|line| words(&line));
        let script = ["EVAL", SET_AND_PUBLISH, "1", &key, &page.to_string(), heard].map(Vec::from);
        self.publisher.send(match page % 3 {
            0 => commands.map(Request::Single).into(),
            1 => vec![Request::Transaction(commands.into())],
            _ => vec![Request::Single(script.into())],
        })?;
        let mut reads = Vec::new();
        while let PushEvent::Push(message) = self.subscriber.next_push(MESSAGE_TIMEOUT)? {
            let [_, from, payload] = message.elements() else { bail!("unexpected push: {message}") };
            if from.text() == channel.as_bytes() || payload.text() == page.to_string().as_bytes() {
                reads = self.copies.read(&key)?;
                break;
            }
        }
        if self.publisher.receive()?[0].is_acknowledged()? {
            self.copies.check(&reads, &key, page)?;
        }
        self.publisher.call(request!("DEL {key}"))?;
        if page.is_multiple_of(200) {
            // This ends the subscriptions, which would pile up.
            self.subscriber.reconnect();
        }
        Ok(())
    }
}
