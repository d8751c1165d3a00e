//! Client-side caching: CLIENT TRACKING, CACHING, TRACKINGINFO and GETREDIR, and recording the keys that a client
//! reads.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use ringmaster_engine::{CommandSpec, Flags, Keys, Protocol, ReplyBuf, text_of};
use ringmaster_runtime::feed::{Interest, Topic};

use super::{Call, RequestOutcome, Session, parse};
use crate::net::requests::Requests;
use crate::state::Shared;
use crate::state::thread::Thread;
use crate::state::tracking::{Audience, Options, Tracker};

const NO_REDIRECT: &str = "ERR REDIRECT is not supported on this port, where connections may reach different members: \
    use RESP3 without REDIRECT, or a cluster client on port 6379";
/// The maximum total length of the BCAST prefixes of one connection to a bucket.
const PREFIX_BYTES_MAX: usize = 16 << 10;

/// A connection's tracking state. Dropping it turns tracking off.
#[derive(Debug)]
pub(super) struct TrackingState {
    shared: Arc<Shared>,
    tracker: Arc<Tracker>,
    /// At the proxy port: while this guard exists, the other members send their invalidations to this member.
    _interest: Option<Interest>,
    /// The CLIENT CACHING choice for the next or the running command.
    caching: Option<bool>,
    /// The CLIENT TRACKING requests that enabled tracking, as the client sent them.
    setup_requests: Requests,
}

impl Drop for TrackingState {
    fn drop(&mut self) {
        self.shared.tracking.end(&self.tracker);
        *self.tracker.client.mail.tracking.lock() = None;
        self.shared.observe();
    }
}

impl TrackingState {
    /// The requests that set up the same tracking on another member, and the choice for the next command. `None` with
    /// REDIRECT, whose target is connected to this member.
    pub(super) fn export(&self) -> Option<(Requests, Option<bool>)> {
        self.tracker.options.redirect.is_none().then(|| (self.setup_requests.clone(), self.caching))
    }
}

/// `CLIENT TRACKING ON|OFF [REDIRECT id] [PREFIX prefix]… [BCAST] [OPTIN] [OPTOUT] [NOLOOP]`.
pub(super) fn tracking(call: &mut Call<'_>, on: bool, reply: &mut ReplyBuf) -> RequestOutcome {
    let mut interest = None;
    if on && call.session.peer.at_proxy_port {
        // The other members must report their changes before this client reads.
        let announcer = &call.shared().pubsub.announcer;
        let client = Arc::clone(&call.session.client);
        let (requested, barrier) = call.session.pending.tracking_setup.take().unwrap_or_else(|| {
            (announcer.want(call.session.db.bucket(), Topic::Invalidations), announcer.barrier(move || client.poke()))
        });
        if barrier.as_ref().is_some_and(|barrier| !barrier.is_open()) {
            call.session.pending.tracking_setup = Some((requested, barrier));
            return RequestOutcome::Parked;
        }
        interest = Some(requested);
    }
    set_tracking(call, on, interest, reply);
    RequestOutcome::Replied
}

fn set_tracking(call: &mut Call<'_>, on: bool, interest: Option<Interest>, reply: &mut ReplyBuf) {
    let audience = Audience { namespace: call.session.db.bucket(), is_proxied: call.session.peer.at_proxy_port };
    let mut options = Options::default();
    let mut prefixes: Vec<Box<[u8]>> = Vec::new();
    let mut rest = call.args_from(3);
    while let [option, tail @ ..] = rest {
        rest = tail;
        match option.to_ascii_uppercase().as_slice() {
            b"BCAST" => options.broadcast = true,
            b"OPTIN" => options.opt_in = true,
            b"OPTOUT" => options.opt_out = true,
            b"NOLOOP" => options.no_loop = true,
            b"REDIRECT" => {
                let Some((id, tail)) = rest.split_first() else { return reply.error("ERR syntax error") };
                let Some(id) = parse::<u64>(id) else {
                    return reply.error("ERR value is not an integer or out of range");
                };
                if id != 0 && audience.is_proxied {
                    return reply.error(NO_REDIRECT);
                }
                let target = call.shared().registry.find(id);
                if id != 0 && target.is_none_or(|target| target.mail.namespace() != audience.namespace) {
                    return reply.error("ERR The client ID you want redirect to does not exist");
                }
                (options.redirect, rest) = ((id != 0).then_some(id), tail);
            }
            b"PREFIX" => {
                let Some((prefix, tail)) = rest.split_first() else { return reply.error("ERR syntax error") };
                prefixes.push(Box::from(*prefix));
                rest = tail;
            }
            _ => return reply.error("ERR syntax error"),
        }
    }
    if !on {
        call.session.tracked = None;
        return reply.ok();
    }
    if !prefixes.is_empty() && !options.broadcast {
        return reply.error("ERR PREFIX option requires BCAST mode to be enabled");
    }
    if options.opt_in && options.opt_out {
        return reply.error("ERR You can't specify both OPTIN mode and OPTOUT mode");
    }
    if options.broadcast && (options.opt_in || options.opt_out) {
        return reply.error("ERR OPTIN and OPTOUT are not compatible with BCAST");
    }
    if let Some(tracked) = &call.session.tracked
        && tracked.tracker.options.broadcast != options.broadcast
    {
        return reply.error(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.",
        );
    }
    let shared = &call.thread.shared;
    let client = &call.session.client;
    // New prefixes are added to those that the connection already has.
    let mut all = call.session.tracked.as_ref().map(|tracked| tracked.tracker.prefixes.clone()).unwrap_or_default();
    let bytes: usize = all.iter().chain(&prefixes).map(|prefix| prefix.len()).sum();
    if audience.namespace.is_some() && bytes > PREFIX_BYTES_MAX {
        return reply.error("ERR the prefixes of a connection to a bucket are limited to 16 KiB in total");
    }
    if let Some(overlap) = overlap_error(&all, &prefixes) {
        return reply.error(&overlap);
    }
    if options.broadcast && prefixes.is_empty() {
        prefixes.push(Box::default());
    }
    all.extend(prefixes);
    client.listen_to_role();
    if options.no_loop && call.session.writer == 0 {
        // The ID is random, so that no other client can pass its writes off as this client's.
        call.session.writer = RandomState::new().hash_one(client.id) | 1;
    }
    *client.mail.tracking.lock() = Some(options);
    let client = Arc::clone(client);
    let registry = Arc::clone(&shared.registry);
    let writer = call.session.writer;
    let outbox = Arc::clone(&shared.outbox);
    let tracker = Arc::new(Tracker { client, registry, outbox, audience, options, writer, prefixes: all });
    shared.tracking.begin(&tracker);
    shared.observe();
    let tracked = call.session.tracked.get_or_insert_with(|| {
        let setup_requests = Requests::default();
        Box::new(TrackingState {
            shared: Arc::clone(shared),
            tracker: Arc::clone(&tracker),
            _interest: interest,
            caching: None,
            setup_requests,
        })
    });
    tracked.tracker = tracker;
    if !call.thread.config.cluster_mode || call.session.client.has_sidecar() {
        tracked.setup_requests.add(call.args);
    }
    reply.ok();
}

/// Returns an error if one prefix starts with another, because each change must be reported only once.
fn overlap_error(existing: &BTreeSet<Box<[u8]>>, given: &[Box<[u8]>]) -> Option<String> {
    given.iter().enumerate().find_map(|(at, prefix)| {
        let overlaps = |other: &&[u8]| other.starts_with(prefix) || prefix.starts_with(other);
        let (kind, other) = match existing.iter().map(|other| &**other).find(overlaps) {
            Some(other) => ("an existing", other),
            None => ("another provided", given.iter().skip(at + 1).map(|other| &**other).find(overlaps)?),
        };
        Some(format!(
            "ERR Prefix '{}' overlaps with {kind} prefix '{}'. Prefixes for a single client must not overlap.",
            text_of(prefix),
            text_of(other),
        ))
    })
}

/// `CLIENT CACHING YES|NO`.
pub(super) fn caching(call: &mut Call<'_>, reply: &mut ReplyBuf) {
    let yes = match call.arg(2).to_ascii_uppercase().as_slice() {
        b"YES" => true,
        b"NO" => false,
        _ => return reply.error("ERR syntax error"),
    };
    match &mut call.session.tracked {
        Some(tracked) if yes && !tracked.tracker.options.opt_in => {
            reply.error("ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.");
        }
        Some(tracked) if !yes && !tracked.tracker.options.opt_out => {
            reply.error("ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.");
        }
        Some(tracked) => {
            tracked.caching = Some(yes);
            reply.ok();
        }
        None => reply.error(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        ),
    }
}

/// `CLIENT GETREDIR`: -1 without tracking, 0 without a redirection.
pub(super) fn redirect_id(tracked: Option<&TrackingState>) -> i64 {
    match tracked {
        None => -1,
        Some(tracked) => tracked.tracker.options.redirect.map_or(0, |id| i64::try_from(id).unwrap_or(i64::MAX)),
    }
}

pub(super) fn info(call: &Call<'_>, reply: &mut ReplyBuf) {
    let tracked = call.session.tracked.as_deref();
    let mut flags = vec![if tracked.is_some() { "on" } else { "off" }];
    if let Some(TrackingState { tracker, caching, .. }) = tracked {
        let Options { redirect: _, broadcast, opt_in, opt_out, no_loop } = tracker.options;
        let named = [("bcast", broadcast), ("optin", opt_in), ("optout", opt_out), ("noloop", no_loop)];
        flags.extend(named.into_iter().filter(|(_, holds)| *holds).map(|(name, _)| name));
        match caching {
            Some(true) => flags.push("caching-yes"),
            Some(false) => flags.push("caching-no"),
            None => {}
        }
        if tracker.target().is_none() {
            flags.push("broken_redirect");
        }
    }
    reply.map(3);
    reply.bulk(b"flags");
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"redirect");
    reply.integer(redirect_id(call.session.tracked.as_deref()));
    reply.bulk(b"prefixes");
    let prefixes: Vec<_> = tracked.iter().flat_map(|tracked| &tracked.tracker.prefixes).collect();
    reply.array(prefixes.len());
    prefixes.iter().for_each(|prefix| reply.bulk(prefix));
}

/// Keys with longer names are not tracked.
const NAME_BYTES_MAX: usize = 4 << 10;

impl Session {
    pub(crate) fn is_tracked(&self) -> bool {
        self.tracked.is_some()
    }

    /// The handle for tracking the next command's reads, if the client wants them tracked and can receive
    /// invalidations.
    pub(crate) fn reader(&self, protocol: Protocol) -> Option<TrackedReader> {
        let TrackingState { tracker, caching, .. } = self.tracked.as_deref()?;
        let options = tracker.options;
        let tracks_reads = !options.broadcast
            && (!options.opt_in || *caching == Some(true))
            && (!options.opt_out || *caching != Some(false));
        let can_receive = options.redirect.is_some() || protocol == Protocol::Resp3;
        (tracks_reads && can_receive).then_some(TrackedReader { audience: tracker.audience, client: self.client.id })
    }

    /// Tracks the keys that a command reads. See [`TrackedReader::track`].
    pub(crate) fn track_reads(
        &self,
        thread: &Thread,
        request: (&CommandSpec, &[&[u8]]),
        protocol: Protocol,
        was_executed: bool,
    ) {
        if let Some(reader) = self.reader(protocol) {
            reader.track(thread, request, was_executed);
        }
        // At the proxy port, the invalidation for a client's own write may arrive after the reply, and the client would
        // read its stale cached value. So invalidate the keys now.
        let (spec, args) = request;
        if was_executed
            && self.peer.at_proxy_port
            && spec.flags.has(Flags::WRITE)
            && let Some(TrackingState { tracker, .. }) = self.tracked.as_deref()
            && !tracker.options.no_loop
            && let Ok(keys) = spec.keys_of(args)
        {
            keys.for_each(|key| thread.shared.tracking.forget_read(tracker.audience, self.client.id, key));
        }
    }

    /// For a command that the migration source executes, covers what [`Self::track_reads`] misses: a script's declared
    /// keys, and the client's own writes, whose invalidation could otherwise arrive well after the reply.
    pub(super) fn track_at_source(&self, thread: &Thread, (spec, args): (&CommandSpec, &[&[u8]]), protocol: Protocol) {
        let Some(TrackingState { tracker, .. }) = self.tracked.as_deref() else { return };
        let tracking = &thread.shared.tracking;
        let id = self.client.id;
        let script_reads = spec.flags.has(Flags::SCRIPT) && self.reader(protocol).is_some();
        for key in spec.keys_of(args).into_iter().flatten() {
            if script_reads && key.len() > NAME_BYTES_MAX {
                tracking.invalidate_for(tracker.audience, id, key);
            } else if script_reads {
                tracking.record_read(tracker.audience, id, key);
            } else if spec.flags.has(Flags::WRITE) {
                tracking.forget_read(tracker.audience, id, key);
            }
        }
    }

    /// Resets the CLIENT CACHING choice, which applies to one command or one transaction.
    pub(crate) fn reset_caching(&mut self) {
        if !self.is_queueing()
            && let Some(tracked) = &mut self.tracked
        {
            tracked.caching = None;
        }
    }

    /// Makes the client drop its cache, because it may have missed an invalidation.
    pub(crate) fn invalidate_all(&self) {
        if let Some(tracked) = &self.tracked {
            tracked.tracker.flush();
        }
    }
}

/// Identifies a connection whose reads are tracked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TrackedReader {
    audience: Audience,
    client: u64,
}

impl TrackedReader {
    /// Tracks the keys that a command is about to read. Call it again after execution, with `was_executed`: keys with
    /// long names could fill the memory, so they are invalidated at that point instead of tracked. For a script, the
    /// commands that it calls are tracked.
    pub(crate) fn track(self, thread: &Thread, (spec, args): (&CommandSpec, &[&[u8]]), was_executed: bool) {
        // A proxied script runs at another member, so only its declared keys are known here.
        let reads =
            if spec.flags.has(Flags::SCRIPT) { self.audience.is_proxied } else { spec.flags.has(Flags::READONLY) };
        if spec.keys == Keys::None || !reads {
            return;
        }
        let Ok(keys) = spec.keys_of(args) else { return };
        for key in keys.filter(|key| (key.len() > NAME_BYTES_MAX) == was_executed) {
            match was_executed {
                false => thread.shared.tracking.record_read(self.audience, self.client, key),
                true => thread.shared.tracking.invalidate_for(self.audience, self.client, key),
            }
        }
    }
}
