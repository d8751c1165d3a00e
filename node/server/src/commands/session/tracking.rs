//! CLIENT TRACKING, CACHING, TRACKINGINFO and GETREDIR; and noting what a connection reads.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringmaster_engine::{CommandSpec, Flags, Keys, Protocol, ReplyBuf, text_of};

use super::{Call, Session, parse};
use crate::net::requests::Requests;
use crate::state::Shared;
use crate::state::registry::Client;
use crate::state::thread::Thread;
use crate::state::tracking::Options;

/// A connection's part in tracking. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct Tracked {
    shared: Arc<Shared>,
    client: u64,
    options: Options,
    /// What CLIENT CACHING said of the next command, or of the one that runs.
    next: Option<bool>,
    /// The requests that began it, as the client sent them.
    asked: Requests,
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.shared.tracking.end(self.client);
        self.shared.observe();
    }
}

impl Tracked {
    /// The requests with which another member does the same. None if it cannot: the client that is told is connected to this one.
    pub(super) fn as_requests(&self) -> Option<Requests> {
        let mut requests = self.asked.clone();
        if let Some(next) = self.next {
            requests.add(&[b"CLIENT", b"CACHING", if next { b"YES" } else { b"NO" }]);
        }
        self.options.redirect.is_none().then_some(requests)
    }
}

/// `CLIENT TRACKING ON|OFF [REDIRECT id] [PREFIX prefix]… [BCAST] [OPTIN] [OPTOUT] [NOLOOP]`.
pub(super) fn tracking(call: &mut Call<'_>, on: bool, reply: &mut ReplyBuf) {
    let mut options = Options::default();
    let mut prefixes: Vec<Box<[u8]>> = Vec::new();
    let mut rest = call.args_from(3);
    while let [option, behind @ ..] = rest {
        rest = behind;
        match option.to_ascii_uppercase().as_slice() {
            b"BCAST" => options.broadcast = true,
            b"OPTIN" => options.opt_in = true,
            b"OPTOUT" => options.opt_out = true,
            b"NOLOOP" => options.no_loop = true,
            b"REDIRECT" => {
                let Some((id, behind)) = rest.split_first() else { return reply.error("ERR syntax error") };
                let Some(id) = parse::<u64>(id) else {
                    return reply.error("ERR value is not an integer or out of range");
                };
                if id != 0 && call.shared().registry.find(id).is_none() {
                    return reply.error("ERR The client ID you want redirect to does not exist");
                }
                (options.redirect, rest) = ((id != 0).then_some(id), behind);
            }
            b"PREFIX" => {
                let Some((prefix, behind)) = rest.split_first() else { return reply.error("ERR syntax error") };
                prefixes.push(Box::from(*prefix));
                rest = behind;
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
        && tracked.options.broadcast != options.broadcast
    {
        return reply.error(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.",
        );
    }
    let shared = &call.thread.shared;
    let client = &call.session.client;
    // What is asked for comes to what the connection hears of already.
    let mut all = shared.tracking.prefixes(client.id);
    if let Some(overlap) = overlap(&all, &prefixes) {
        return reply.error(&overlap);
    }
    if options.broadcast && prefixes.is_empty() {
        prefixes.push(Box::default());
    }
    all.extend(prefixes);
    client.listen_to_role();
    shared.tracking.begin(client, options, all);
    shared.observe();
    let tracked = call.session.tracked.get_or_insert_with(|| {
        let asked = Requests::default();
        Box::new(Tracked { shared: Arc::clone(shared), client: client.id, options, next: None, asked })
    });
    tracked.options = options;
    if !call.thread.config.cluster_mode {
        tracked.asked.add(call.args);
    }
    reply.ok();
}

/// What is wrong with these prefixes, if one is the beginning of another: each change is told once.
fn overlap(present: &BTreeSet<Box<[u8]>>, given: &[Box<[u8]>]) -> Option<String> {
    given.iter().enumerate().find_map(|(at, prefix)| {
        let overlaps = |other: &&[u8]| other.starts_with(prefix) || prefix.starts_with(other);
        let (kind, other) = match present.iter().map(|other| &**other).find(overlaps) {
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
        Some(tracked) if yes && !tracked.options.opt_in => {
            reply.error("ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.");
        }
        Some(tracked) if !yes && !tracked.options.opt_out => {
            reply.error("ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.");
        }
        Some(tracked) => {
            tracked.next = Some(yes);
            reply.ok();
        }
        None => reply.error(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        ),
    }
}

/// `CLIENT GETREDIR`: -1 without tracking, 0 without a redirection.
pub(super) fn redirection(session: &Session) -> i64 {
    match &session.tracked {
        None => -1,
        Some(tracked) => tracked.options.redirect.map_or(0, |id| i64::try_from(id).unwrap_or(i64::MAX)),
    }
}

pub(super) fn info(call: &Call<'_>, reply: &mut ReplyBuf) {
    let tracked = call.session.tracked.as_deref();
    let mut flags = vec![if tracked.is_some() { "on" } else { "off" }];
    if let Some(Tracked { options, next, .. }) = tracked {
        let Options { redirect, broadcast, opt_in, opt_out, no_loop } = *options;
        let named = [("bcast", broadcast), ("optin", opt_in), ("optout", opt_out), ("noloop", no_loop)];
        flags.extend(named.into_iter().filter(|(_, holds)| *holds).map(|(name, _)| name));
        match next {
            Some(true) => flags.push("caching-yes"),
            Some(false) => flags.push("caching-no"),
            None => {}
        }
        if redirect.is_some_and(|id| call.shared().registry.find(id).is_none()) {
            flags.push("broken_redirect");
        }
    }
    reply.map(3);
    reply.bulk(b"flags");
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"redirect");
    reply.integer(redirection(call.session));
    reply.bulk(b"prefixes");
    let prefixes = call.shared().tracking.prefixes(call.session.client.id);
    reply.array(prefixes.len());
    prefixes.iter().for_each(|prefix| reply.bulk(prefix));
}

/// Keys with longer names are not remembered.
const NAME_BYTES_MAX: usize = 4 << 10;

impl Session {
    pub(crate) fn is_tracked(&self) -> bool {
        self.tracked.is_some()
    }

    /// Who is to hear of changes of what the next command reads, if this connection wants that, and can be told.
    pub(crate) fn reader(&self, protocol: Protocol) -> Option<Reader> {
        let Tracked { options, next, .. } = self.tracked.as_deref()?;
        let wanted = !options.broadcast
            && (!options.opt_in || *next == Some(true))
            && (!options.opt_out || *next != Some(false));
        let can_hear = options.redirect.is_some() || protocol == Protocol::Resp3;
        (wanted && can_hear).then_some(Reader(self.client.id))
    }

    /// Notes what a command reads, as [`Reader::note`] does.
    pub(crate) fn note_reads(
        &self,
        thread: &Thread,
        request: (&CommandSpec, &[&[u8]]),
        protocol: Protocol,
        was_executed: bool,
    ) {
        if let Some(reader) = self.reader(protocol) {
            reader.note(thread, request, was_executed);
        }
    }

    /// What CLIENT CACHING said holds for one command, or for one transaction.
    pub(crate) fn end_caching(&mut self) {
        if !self.is_queueing()
            && let Some(tracked) = &mut self.tracked
        {
            tracked.next = None;
        }
    }

    /// The member's role has changed: changes elsewhere are not heard of here.
    pub(crate) fn forget_tracked(&self, shared: &Shared) {
        if let Some(tracked) = &self.tracked {
            let find = |id| -> Option<Arc<Client>> { shared.registry.find(id) };
            shared.tracking.forget_all(tracked.client, find);
        }
    }
}

/// A connection whose reads are noted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader(u64);

impl Reader {
    /// Notes what a command is about to read. To be called again once it was executed: keys with long names are not remembered, since they
    /// could fill the memory, and the client is told at once not to rely on them. Of scripts the commands count that they call.
    pub(crate) fn note(self, thread: &Thread, (spec, args): (&CommandSpec, &[&[u8]]), was_executed: bool) {
        let reads = spec.flags.has(Flags::READONLY) && !spec.flags.has(Flags::SCRIPT);
        if spec.keys == Keys::None || !reads {
            return;
        }
        let Ok(keys) = spec.keys_of(args) else { return };
        let registry = &thread.shared.registry;
        for key in keys.filter(|key| (key.len() > NAME_BYTES_MAX) == was_executed) {
            match was_executed {
                false => thread.shared.tracking.note(self.0, key, |id| registry.find(id)),
                true => thread.shared.tracking.tell_reader(self.0, key, |id| registry.find(id)),
            }
        }
    }
}
