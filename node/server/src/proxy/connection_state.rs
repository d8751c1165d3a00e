//! Records the state that a client has set on its connection, so that it can be replayed at another member.
//!
//! The member that executes the session builds the state. It is kept as the requests that set it.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_engine::{CommandSpec, Handler, Protocol};
use ringmaster_ring::RingEpoch;
use serde::{Deserialize, Serialize};

use super::pool::Sharing;
use crate::net::requests::Requests;
use crate::routing::scope::is_subscription_command;
use crate::state::acl::{Acl, DEFAULT};
use crate::state::pubsub::{Kind, Name, push_head, subscription_of};

/// The single-valued settings, in the order in which they are replayed at the next member. Tickets hold their names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Setting {
    Pooled,
    User,
    Id,
    Protocol,
    Name,
    LibraryName,
    LibraryVersion,
    Evict,
    Touch,
    Database,
    RejectWhenThrottled,
    Proxied,
    Writer,
    LostWatch,
    Sidecar,
    Since,
}

/// Which replies a client wants (CLIENT REPLY).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) enum ReplyMode {
    #[default]
    On,
    Off,
    /// The current request is `CLIENT REPLY SKIP`, so the reply to the next request is skipped.
    SkipNext,
    Skip,
}

type Request = Vec<Vec<u8>>;

/// The request by which a subscriber that has moved stops counting at the primary.
pub(crate) const LEAVING: [&[u8]; 3] = [b"CLIENT", b"FORWARDED", b"LEAVING"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConnectionState {
    /// The user that the client has authenticated as.
    user: Option<Vec<u8>>,
    /// The last request that changed each setting.
    settings: BTreeMap<Setting, Request>,
    /// All `CLIENT TRACKING ON` requests, since each may have added prefixes.
    tracking: Requests,
    /// The `CLIENT CACHING` choice for the next command or transaction.
    pub(crate) caching: Option<bool>,
    subscriptions: BTreeSet<Name>,
    is_bound: bool,
}

impl ConnectionState {
    /// Whether a command may change the connection's state. If so, the request must be recorded once it is answered.
    pub(crate) fn is_affected_by(name: &[u8]) -> bool {
        matches!(name, b"auth" | b"client" | b"hello" | b"monitor" | b"select")
    }

    /// Whether a queued command may change the connection's state once EXEC runs it.
    pub(crate) fn is_affected_when_queued(spec: &CommandSpec) -> bool {
        Self::is_affected_by(spec.name.as_bytes())
            || matches!(spec.handler, Handler::Session(command) if is_subscription_command(command))
    }

    /// Records a request that was answered without an error.
    pub(crate) fn record(&mut self, args: &[&[u8]]) {
        let lower = |index: usize| args.get(index).map(|arg| arg.to_ascii_lowercase()).unwrap_or_default();
        match (lower(0).as_slice(), args) {
            (b"auth", [_, _]) => self.log_in(DEFAULT, args),
            (b"auth", [_, user, _]) => self.log_in(user, args),
            // MONITOR shows the commands of one primary.
            (b"monitor", _) => self.bind(),
            (b"select", _) => self.set(Setting::Database, args),
            (b"hello", [_, version, options @ ..]) => {
                self.set(Setting::Protocol, &[b"HELLO", version]);
                let mut options = options;
                while let [option, rest @ ..] = options {
                    options = match rest {
                        [user, password, rest @ ..] if option.eq_ignore_ascii_case(b"auth") => {
                            self.log_in(user, &[b"AUTH", user, password]);
                            rest
                        }
                        [name, rest @ ..] => {
                            self.set(Setting::Name, &[b"CLIENT", b"SETNAME", name]);
                            rest
                        }
                        [] => rest,
                    };
                }
            }
            (b"client", [_, _, value, ..]) => match (lower(1).as_slice(), lower(2).as_slice()) {
                (b"setname", _) => self.set(Setting::Name, args),
                (b"setinfo", b"lib-name") => self.set(Setting::LibraryName, args),
                (b"setinfo", b"lib-ver") => self.set(Setting::LibraryVersion, args),
                (b"no-evict", _) => self.set(Setting::Evict, args),
                (b"no-touch", _) => self.set(Setting::Touch, args),
                (b"tracking", _) if value.eq_ignore_ascii_case(b"on") => {
                    // Another member may not know the client after REDIRECT.
                    self.is_bound |= args.iter().any(|arg| arg.eq_ignore_ascii_case(b"redirect"));
                    self.tracking.add(args);
                }
                (b"tracking", _) => (self.tracking, self.caching) = (Requests::default(), None),
                (b"caching", choice) => self.caching = Some(choice == b"yes"),
                _ => {}
            },
            _ => {}
        }
    }

    fn log_in(&mut self, user: &[u8], auth: &[&[u8]]) {
        self.set_user(user);
        self.set(Setting::User, auth);
    }

    /// Takes over what the primary says about the session, and keeps what only the forwarding member has set.
    pub(crate) fn adopt(&mut self, mut reported: Self) {
        // The primary knows no password for a login that was introduced to it.
        let keeps_login = reported.user == self.user && !reported.settings.contains_key(&Setting::User);
        let is_kept = |setting: &Setting| match setting {
            Setting::User => keeps_login,
            _ => !(Setting::Protocol..=Setting::Database).contains(setting),
        };
        reported.settings.extend(std::mem::take(&mut self.settings).into_iter().filter(|(it, _)| is_kept(it)));
        *self = reported;
    }

    /// Like [`record`](Self::record), for a request that another member has answered. That member's report then
    /// replaces the result, but a primary of 0.4.0 sends none.
    pub(crate) fn record_forwarded(&mut self, args: &[&[u8]], acl: &Acl) {
        // Only the full name of a bucket has a zero byte.
        let bucket = |state: &Self| state.user.clone().filter(|user| user.contains(&0));
        let before = bucket(self);
        self.record(args);
        self.find_bucket(acl);
        if bucket(self) != before {
            self.settings.remove(&Setting::Database);
        }
    }

    /// Resolves the user to the full name of the bucket that the client's password opens. No member admits a client to
    /// a bucket by its short name alone.
    pub(crate) fn find_bucket(&mut self, acl: &Acl) {
        if let Some([_, name, password]) = self.settings.get(&Setting::User).map(Vec::as_slice)
            && self.user.as_ref() == Some(name)
            && let Some(user) = acl.authenticate(name, password)
        {
            self.set_user(user.full_name());
        }
    }

    /// Sets the client's user, whether or not it has sent a password.
    pub(crate) fn set_user(&mut self, user: &[u8]) {
        self.user = Some(user.to_vec());
    }

    /// Makes the primary reject requests that exceed the rate limit of the client's bucket, instead of delaying them.
    pub(crate) fn reject_when_throttled(&mut self) {
        self.set(Setting::RejectWhenThrottled, &[b"CLIENT", b"FORWARDED", b"IMPATIENT"]);
    }

    /// Tells the other member how a pooled connection is used.
    pub(crate) fn set_pooled(&mut self, sharing: Sharing) {
        self.set(Setting::Pooled, &[b"CLIENT", b"FORWARDED", sharing.name()]);
    }

    /// Makes the primary show this id for the client.
    pub(crate) fn set_id(&mut self, id: u64) {
        self.set(Setting::Id, &[b"CLIENT", b"FORWARDED", b"ID", id.to_string().as_bytes()]);
    }

    /// Tells the primary that the client treats the cluster as one server.
    pub(crate) fn set_proxied(&mut self, writer: u64) {
        self.set(Setting::Proxied, &[b"CLIENT", b"FORWARDED", b"PROXIED"]);
        if writer != 0 {
            self.set(Setting::Writer, &[b"CLIENT", b"FORWARDED", b"WRITER", writer.to_string().as_bytes()]);
        }
    }

    /// Tells the primary whether the client has watched keys elsewhere, so that its next EXEC must return null.
    pub(crate) fn set_lost_watch(&mut self, is_lost: bool) {
        match is_lost {
            true => self.set(Setting::LostWatch, &[b"CLIENT", b"FORWARDED", b"LOSTWATCH"]),
            false => drop(self.settings.remove(&Setting::LostWatch)),
        }
    }

    /// Makes the primary skip the messages that other members have published before `epoch`, and that may still be on
    /// their way to it. With `catches_up`, it first sends the keyspace notifications of its term so far.
    pub(crate) fn skip_messages_before(&mut self, epoch: Option<RingEpoch>, catches_up: bool) {
        let Some(epoch) = epoch else { return drop(self.settings.remove(&Setting::Since)) };
        let missing = if catches_up { self.subscriptions.len() } else { 0 };
        let [epoch, missing] = [epoch.to_string(), missing.to_string()];
        self.set(Setting::Since, &[b"CLIENT", b"FORWARDED", b"SINCE", epoch.as_bytes(), missing.as_bytes()]);
    }

    /// Tells the primary that the client has a sidecar, and whether it has already moved to another member.
    pub(crate) fn set_sidecar(&mut self, is_leaving: bool) {
        self.set(Setting::Sidecar, if is_leaving { &LEAVING } else { &[b"CLIENT", b"FORWARDED", b"SIDECAR"] });
        if is_leaving {
            self.settings.remove(&Setting::Id);
        }
    }

    /// The user name and the password with which the client has authenticated.
    pub(crate) fn credentials(&self) -> Option<(&[u8], &[u8])> {
        match self.settings.get(&Setting::User)?.as_slice() {
            [_, password] => Some((DEFAULT, password)),
            [_, user, password] => Some((user, password)),
            _ => None,
        }
    }

    pub(crate) fn subscriptions(&self) -> &BTreeSet<Name> {
        &self.subscriptions
    }

    /// The requests by which the client has set this state, apart from its login.
    pub(crate) fn own_requests(&self) -> Requests {
        let mut requests = Requests::default();
        let own = self.settings.range(Setting::Protocol..=Setting::Database);
        own.for_each(|(_, request)| requests.add(&request.iter().map(Vec::as_slice).collect::<Vec<_>>()));
        self.add_tracking(&mut requests);
        self.subscriptions.iter().for_each(|(kind, name)| requests.add(&[kind.confirmations().0.as_bytes(), name]));
        requests
    }

    fn add_tracking(&self, requests: &mut Requests) {
        requests.append(self.tracking.clone());
        if let Some(caching) = self.caching {
            requests.add(&[b"CLIENT", b"CACHING", if caching { b"YES" } else { b"NO" }]);
        }
    }

    pub(crate) fn has_lost_watch(&self) -> bool {
        self.settings.contains_key(&Setting::LostWatch)
    }

    pub(crate) fn user(&self) -> Option<&[u8]> {
        self.user.as_deref()
    }

    /// The library name that the client has reported, or an empty string.
    pub(crate) fn library(&self) -> &[u8] {
        self.settings.get(&Setting::LibraryName).and_then(|args| args.last()).map_or(&[], Vec::as_slice)
    }

    fn set(&mut self, setting: Setting, args: &[&[u8]]) {
        self.settings.insert(setting, args.iter().map(|arg| arg.to_vec()).collect());
    }

    /// Sets the requests that enable the client's key tracking, and its choice for the next command.
    pub(crate) fn track(&mut self, (requests, caching): (Requests, Option<bool>)) {
        (self.tracking, self.caching) = (requests, caching);
    }

    pub(crate) fn subscribe(&mut self, kind: Kind, name: &[u8]) {
        self.subscriptions.insert((kind, name.into()));
    }

    /// Records a message that confirms a subscribe or unsubscribe. Returns false for any other message. `ended` is
    /// called with a subscription that has ended.
    pub(crate) fn confirm(&mut self, message: &[u8], ended: impl FnOnce(Kind, &[u8])) -> bool {
        let Some((word, name)) = push_head(message) else { return false };
        let is = |confirmation: &str| confirmation.as_bytes() == word;
        let Some(kind) = Kind::ALL.into_iter().find(|kind| is(kind.confirmations().0) || is(kind.confirmations().1))
        else {
            return false;
        };
        match name {
            Some(name) if is(kind.confirmations().0) => self.subscribe(kind, name),
            Some(name) => {
                self.subscriptions.remove(&(kind, name.into()));
                ended(kind, name);
            }
            None => {}
        }
        true
    }

    /// Whether the client is still subscribed to a message's channel or pattern. True for other kinds of push.
    pub(crate) fn wants(&self, message: &[u8]) -> bool {
        subscription_of(message).is_none_or(|(kind, name)| self.subscriptions.contains(&(kind, name.into())))
    }

    /// Marks the connection as bound to its current primary: its state cannot be replayed at another member.
    pub(crate) fn bind(&mut self) {
        self.is_bound = true;
    }

    pub(crate) fn is_bound(&self) -> bool {
        self.is_bound
    }

    /// Whether the client may receive pushes: messages or invalidations.
    pub(crate) fn listens(&self) -> bool {
        self.is_subscribed() || self.tracks()
    }

    pub(crate) fn is_subscribed(&self) -> bool {
        !self.subscriptions.is_empty()
    }

    pub(crate) fn tracks(&self) -> bool {
        self.tracking.replies() > 0
    }

    pub(crate) fn protocol(&self) -> Protocol {
        let version = self.settings.get(&Setting::Protocol).and_then(|hello| hello.get(1));
        if version.is_some_and(|version| version == b"3") { Protocol::Resp3 } else { Protocol::Resp2 }
    }

    /// Returns the requests that replay this state at another member. That member marks its replies, so each
    /// request gets one. A client with an `introduction` needs no password.
    pub(crate) fn as_requests(&self, introduction: Option<[Vec<u8>; 3]>) -> Requests {
        let mut requests = Requests::default();
        let is_introduced = introduction.is_some();
        if let Some([user, addr, proof]) = introduction {
            requests.add(&[b"CLIENT", b"FORWARDED", b"MARKED", &user, &addr, &proof]);
            requests.add(&[b"CLIENT", b"FORWARDED", b"REPLAY", &user, &addr, &proof]);
        }
        let version: &[u8] = if self.protocol() == Protocol::Resp3 { b"3" } else { b"2" };
        for (setting, request) in &self.settings {
            match (setting, request.last()) {
                (Setting::User, _) if is_introduced => {}
                // Every user may call HELLO, but not every user may call CLIENT SETNAME.
                (Setting::Name, Some(name)) => requests.add(&[b"HELLO", version, b"SETNAME", name]),
                _ => requests.add(&request.iter().map(Vec::as_slice).collect::<Vec<_>>()),
            }
        }
        self.add_tracking(&mut requests);
        if is_introduced {
            requests.add(&[b"CLIENT", b"FORWARDED", b"LIVE"]);
        } else {
            requests.add(&[b"CLIENT", b"FORWARDED", b"MARKED"]);
        }
        for (kind, name) in &self.subscriptions {
            requests.add(&[kind.confirmations().0.as_bytes(), name]);
        }
        requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wire(state: &ConnectionState) -> String {
        String::from_utf8(state.as_requests(None).wire().to_vec()).unwrap()
    }

    #[test]
    fn a_later_setting_replaces_the_earlier_one() {
        let mut state = ConnectionState::default();
        for n in 0..100 {
            state.record(&[b"AUTH", format!("user-{n}").as_bytes(), b"pw"]);
            state.record(&[b"CLIENT", b"SETNAME", format!("name-{n}").as_bytes()]);
        }
        state.record(&[b"hello", b"3", b"setname", b"last", b"auth", b"ann", b"secret"]);
        assert_eq!(state.protocol(), Protocol::Resp3);
        let wire = wire(&state);
        assert!(wire.starts_with("*3\r\n$4\r\nAUTH\r\n$3\r\nann\r\n$6\r\nsecret\r\n*2\r\n$5\r\nHELLO\r\n"), "{wire}");
        assert!(wire.contains("last") && !wire.contains("-99"), "{wire}");
    }

    #[test]
    fn subscriptions_are_those_that_were_confirmed() {
        let mut state = ConnectionState::default();
        for (message, is_confirmation) in [
            (">3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n", true),
            (">3\r\n$10\r\npsubscribe\r\n$2\r\na*\r\n:2\r\n", true),
            (">3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$2\r\nhi\r\n", false),
            (">3\r\n$11\r\nunsubscribe\r\n$4\r\nnews\r\n:1\r\n", true),
            (">3\r\n$12\r\nsunsubscribe\r\n$-1\r\n:0\r\n", true),
            (">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n", false),
        ] {
            assert_eq!(state.confirm(message.as_bytes(), |_, _| {}), is_confirmation, "{message}");
        }
        assert!(state.is_subscribed());
        let wire = wire(&state);
        assert!(wire.ends_with("*2\r\n$10\r\npsubscribe\r\n$2\r\na*\r\n") && !wire.contains("news"), "{wire}");
    }
}
