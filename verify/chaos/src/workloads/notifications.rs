//! The two ways in which applications invalidate a local cache: `CLIENT TRACKING`, and a message after each write.

use std::time::Duration;

use anyhow::{bail, ensure};
use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_engine::Protocol;

use super::{Client, NewWorkload, Workload};
use crate::cluster::HANG_TIMEOUT;
use crate::request::{Outcome, number, request};
use crate::session::{PushEvent, Session};

/// Messages may be lost, so the subscriber gives up and subscribes again.
const MESSAGE_TIMEOUT: Duration = Duration::from_millis(500);

/// A client that has read a key must get an invalidation or lose its connection when the key changes.
struct Tracking<'a> {
    reader: Session<'a>,
    writer: Session<'a>,
    hash_tag: u32,
    serial: usize,
    cached_key: Option<String>,
}

pub fn start_tracking<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let (mut reader, writer) = (client.session(&mut rng), client.session(&mut rng));
    reader.protocol = Protocol::Resp3;
    Ok(Box::new(Tracking { reader, writer, hash_tag: rng.r#gen(), serial: 0, cached_key: None }))
}

impl Tracking<'_> {
    fn await_invalidation(&mut self, key: &str) -> anyhow::Result<()> {
        loop {
            let push = match self.reader.next_push(HANG_TIMEOUT)? {
                PushEvent::Push(push) => push,
                PushEvent::Disconnect => return Ok(()),
                PushEvent::Timeout => bail!("{key} changed, and its reader got no invalidation"),
            };
            let [_, keys] = push.elements() else { bail!("unexpected push: {push}") };
            if keys.is_null() || keys.elements().iter().any(|other| other.text() == key.as_bytes()) {
                return Ok(());
            }
        }
    }
}

impl Workload for Tracking<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        if let Some(key) = self.cached_key.take()
            && self.writer.call(request!("SET {key} 1"))?.is_acknowledged()?
        {
            self.await_invalidation(&key)?;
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

/// A subscriber that gets a message must see the write that its publisher pipelined before it.
struct Publishing<'a> {
    client: &'a Client<'a>,
    publisher: Session<'a>,
    subscriber: Session<'a>,
    reader: Session<'a>,
    page: usize,
}

pub fn start_publishing<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let [publisher, mut subscriber, reader] = std::array::from_fn(|_| client.session(&mut rng));
    subscriber.protocol = Protocol::Resp3;
    Ok(Box::new(Publishing { client, publisher, subscriber, reader, page: 0 }))
}

impl Workload for Publishing<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        if !self.subscriber.call(request!("SUBSCRIBE pages"))?.is_acknowledged()? {
            return Ok(());
        }
        self.page += 1;
        let page = self.page;
        self.publisher.send(vec![request!("SET page:{page} {page}"), request!("PUBLISH pages {page}")])?;
        let mut read = Outcome::Refused;
        while let PushEvent::Push(message) = self.subscriber.next_push(MESSAGE_TIMEOUT)? {
            if number(&message.elements()[2])? == Some(page) {
                read = self.reader.call(request!("GETDEL page:{page}"))?;
                break;
            }
        }
        let must_exist = self.publisher.receive()?[0].is_acknowledged()? && !self.client.tenant.may_evict_any_key();
        if let Some(reply) = read.reply()?.filter(|_| must_exist) {
            ensure!(number(reply)? == Some(page), "the message about page:{page} overtook its write");
        }
        Ok(())
    }
}
