//! The filters of CLIENT LIST and CLIENT KILL.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringmaster_engine::{DATABASES, parse_int, text_of};

use super::Call;
use crate::state::registry::Client;

const SYNTAX: &str = "ERR syntax error";
/// The client flags that Valkey accepts. The replication flags never match a client here.
const FLAGS: &str = "ABEIMNOPRSTUbcdeirtux";

type Filter = Box<dyn Fn(&Client) -> bool>;

/// The clients that pass all filters of the request, or the error to reply. `skips_me` is the default of `SKIPME`.
/// If a filter is repeated, the last one counts, except that IDs add up.
pub(super) fn select(call: &Call<'_>, mut skips_me: bool) -> Result<Vec<Arc<Client>>, String> {
    let mut filters = BTreeMap::new();
    let mut ids = Vec::new();
    let mut other_ids = Vec::new();
    let mut options = call.args_from(2);
    while !options.is_empty() {
        let [option, value, rest @ ..] = options else { return Err(SYNTAX.into()) };
        options = rest;
        match text_of(option).to_ascii_uppercase().as_str() {
            "SKIPME" if value.eq_ignore_ascii_case(b"yes") => skips_me = true,
            "SKIPME" if value.eq_ignore_ascii_case(b"no") => skips_me = false,
            "ID" => ids.extend(take_ids(value, &mut options)?),
            "NOT-ID" => other_ids.extend(take_ids(value, &mut options)?),
            option => drop(filters.insert(option.to_owned(), parse_filter(call, option, value)?)),
        }
    }
    other_ids.extend(skips_me.then(|| call.session.client.public_id()));
    let mut clients = visible(call);
    let is_selected = |id| (ids.is_empty() || ids.contains(&id)) && !other_ids.contains(&id);
    clients.retain(|client| is_selected(client.public_id()));
    clients.retain(|client| filters.values().all(|filter| filter(client)));
    Ok(clients)
}

/// The clients of this member that the caller may see. A bucket sees only its own. If the caller sees the cluster as
/// one server, its request goes to all members, so each client must be listed by only one of them.
pub(super) fn visible(call: &Call<'_>) -> Vec<Arc<Client>> {
    let mut clients = call.shared().registry.all();
    if !call.thread.config.cluster_mode {
        clients.retain(|client| !client.is_unlisted.load(Ordering::Relaxed));
    } else if call.session.peer.at_proxy_port || call.session.peer.is_proxied {
        clients.retain(|client| !client.addr.is_forwarded());
    }
    if call.session.identity.bucket().is_some() {
        let bucket = call.session.client.names.lock().user.clone();
        clients.retain(|client| client.names.lock().user == bucket && !client.is_unlisted.load(Ordering::Relaxed));
    }
    clients
}

/// Parses the ID in `first`, and consumes any further IDs at the start of `rest`.
fn take_ids(first: &[u8], rest: &mut &[&[u8]]) -> Result<Vec<u64>, String> {
    let more: Vec<i64> = rest.iter().map_while(|id| parse_int(id)).collect();
    *rest = rest.get(more.len()..).unwrap_or_default();
    [parse_int(first).ok_or(SYNTAX)?].into_iter().chain(more).map(|id| positive("client-id", id)).collect()
}

fn positive(name: &str, number: i64) -> Result<u64, String> {
    u64::try_from(number)
        .ok()
        .filter(|number| *number > 0)
        .ok_or_else(|| format!("ERR {name} should be greater than 0"))
}

/// Parses one filter. `option` must be in upper case.
fn parse_filter(call: &Call<'_>, option: &str, value: &[u8]) -> Result<Filter, String> {
    let (name, is_negated) = option.strip_prefix("NOT-").map_or((option, false), |name| (name, true));
    let text = String::from_utf8_lossy(value).into_owned();
    let now_ms = call.shared().clock.now_ms();
    let number = |name: &str| parse_int(value).ok_or_else(|| format!("ERR {name} is not an integer or out of range"));
    let filter: Filter = match name {
        "ADDR" => Box::new(move |client| client.addr.to_string() == text),
        "LADDR" => Box::new(move |client| client.laddr.to_string() == text),
        "IP" => Box::new(move |client| text.parse() == Ok(client.addr.ip())),
        // An empty name means "not set", and matches no client.
        "NAME" | "LIB-NAME" | "LIB-VER" if text.is_empty() => Box::new(|_| false),
        "NAME" => Box::new(move |client| client.names.lock().name == text),
        "LIB-NAME" => Box::new(move |client| client.names.lock().lib_name == text),
        "LIB-VER" => Box::new(move |client| client.names.lock().lib_ver == text),
        "USER" => {
            // A bucket must not learn which other users exist.
            if call.session.identity.bucket().is_none() && call.shared().acl.user(value).is_none() {
                return Err(format!("ERR No such user '{text}'"));
            }
            let user = value.to_vec();
            Box::new(move |client| client.names.lock().user == user)
        }
        "TYPE" => match text.to_ascii_lowercase().as_str() {
            "normal" => Box::new(|client| !client.is_subscriber()),
            "pubsub" => Box::new(Client::is_subscriber),
            // Members replicate on another port, so no client has these types.
            "master" | "primary" | "replica" | "slave" => Box::new(|_| false),
            _ => return Err(format!("ERR Unknown client type '{text}'")),
        },
        "MAXAGE" if !is_negated => {
            let seconds = positive("maxage", number("maxage")?)?;
            Box::new(move |client| client.age_ms(now_ms) / 1_000 >= seconds)
        }
        "IDLE" if !is_negated => {
            let seconds = positive("idle", number("idle")?)?;
            let me = call.session.client.id;
            Box::new(move |client| client.id != me && client.idle_ms(now_ms) / 1_000 >= seconds)
        }
        "DB" => {
            let db = u8::try_from(number(option)?).ok().filter(|db| *db < DATABASES);
            let db = db.ok_or_else(|| format!("ERR {option} number should be between 0 and {}", DATABASES - 1))?;
            Box::new(move |client| client.info.db.load(Ordering::Relaxed) == db)
        }
        "FLAGS" if has_all(FLAGS, &text) => Box::new(move |client| has_all(&client.flags(), &text)),
        "CAPA" if has_all("r", &text) => Box::new(move |client| has_all(client.capabilities(), &text)),
        "FLAGS" | "CAPA" => {
            let name = name.to_ascii_lowercase();
            let filter = if is_negated { option } else { "provided" };
            return Err(format!("ERR Unknown {name} found in the {filter} filter: {text}"));
        }
        _ => return Err(SYNTAX.into()),
    };
    Ok(Box::new(move |client| filter(client) != is_negated))
}

fn has_all(letters: &str, required: &str) -> bool {
    required.chars().all(|letter| letters.contains(letter))
}
