//! Translates each request of the HTTP API into Redis commands. `docs/use/http.md` lists the routes.

use std::borrow::Cow;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use percent_encoding::percent_decode_str;
use ringmaster_runtime::env::boot_now;
use serde::de::{DeserializeOwned, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::failure::Failure;
use super::query::{Query, seconds};
use super::{Api, BUFFER_BYTES, Response, respond};
use crate::frontend::adapter::{Refusal, Values};

const ITEMS_MAX: usize = 1_000;
const TOO_MANY_ITEMS: &str = "a list may have 1000 items at most";
/// The first and the longest pause between the polls of a request that waits for a refill. The request cannot block at
/// the primary, because it shares the upstream connection with other clients.
const PAUSE_FIRST: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The maximum `wait`. It is limited because the disconnect of a waiting client is not detected.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A command whose second word is its key.
type Command<'a> = Vec<Cow<'a, [u8]>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyList {
    #[serde(deserialize_with = "bounded")]
    keys: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Items {
    #[serde(deserialize_with = "bounded")]
    items: Vec<Item>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Item {
    key: String,
    value: String,
    ttl: Option<f64>,
    #[serde(default, deserialize_with = "bounded")]
    tags: Vec<String>,
}

impl Api {
    pub(super) async fn route(&mut self, head: &Parts, body: &mut Incoming) -> Result<Response, Failure> {
        let query = |allowed: &[&str]| Query::parse(head.uri.query(), allowed);
        let path = head.uri.path().strip_prefix('/').unwrap_or_default();
        let (first, name) = path.split_once('/').map_or((path, None), |(first, name)| (first, Some(name)));
        let name: Option<Cow<'_, [u8]>> = name.map(|name| percent_decode_str(name).into());
        // A request that exceeds its bucket's rate limit is rejected, unless a part of it has already been executed.
        self.adapter.rejects_when_throttled = self.adapter.session.identity.bucket().is_some();
        match (first, name.as_deref(), &head.method) {
            // An empty name usually comes from an unset variable in the client, and must not delete all keys.
            ("keys" | "tags", Some([]), _) => Err(Failure::bad("the name behind the slash is empty")),
            ("keys", Some(key), &Method::GET) => self.get(key, &query(&["fill", "below", "wait"])?).await,
            ("keys", Some(key), &Method::HEAD) => self.get(key, &query(&[])?).await,
            ("keys", Some(key), &Method::PUT) => {
                let query = query(&["ttl", "tag"])?;
                let condition = condition_of(&head.headers)?;
                self.check_fits_bucket(body)?;
                let mut command = set(key, self.read(body).await?.into(), query.ttl, &query.tags)?;
                command.splice(3..3, condition.into_iter().map(Cow::Borrowed));
                match self.adapter.call(&words(&command)).await?? {
                    [None, ..] => Err(Failure::new(StatusCode::PRECONDITION_FAILED, "not stored: the condition fails")),
                    _ => Ok(no_content()),
                }
            }
            ("keys", Some(key), &Method::DELETE) => {
                query(&[])?;
                if !condition_of(&head.headers)?.is_empty() {
                    return Err(Failure::bad("DELETE takes no condition"));
                }
                self.adapter.call(&[b"UNLINK", key]).await??;
                Ok(no_content())
            }
            ("keys", Some(_), _) => Err(Failure::not_allowed("GET, HEAD, PUT, DELETE")),
            ("keys", None, &Method::DELETE) => {
                // A client that sends a body may expect a batch delete, like /get and /put. That mistake must not
                // delete all keys.
                if !self.read(body).await?.trim_ascii().is_empty() {
                    let why = "DELETE /keys deletes all keys, and takes no body: delete one by DELETE /keys/KEY";
                    return Err(Failure::bad(why));
                }
                query(&[])?;
                self.adapter.clear();
                let mut steps = self.adapter.add(&[b"FLUSHDB", b"ASYNC"]);
                self.adapter.complete().await?;
                steps.try_for_each(|step| self.adapter.reply(step).map(drop))?;
                Ok(no_content())
            }
            ("tags", Some(tag), &Method::DELETE) => {
                query(&[])?;
                self.adapter.call(&[b"FLUSHTAG", tag]).await??;
                Ok(no_content())
            }
            ("keys", None, _) | ("tags", Some(_), _) => Err(Failure::not_allowed("DELETE")),
            ("get", None, &Method::POST) => {
                let base64 = query(&["base64"])?.base64;
                let KeyList { keys } = json(&self.read(body).await?)?;
                self.get_many(&keys, base64).await
            }
            ("put", None, &Method::POST) => {
                let base64 = query(&["base64"])?.base64;
                let Items { items } = json(&self.read(body).await?)?;
                self.put_many(&items, base64).await
            }
            ("get" | "put", None, _) => Err(Failure::not_allowed("POST")),
            _ => {
                Err(Failure::new(StatusCode::NOT_FOUND, "no such path: there are /keys/KEY, /tags/TAG, /get and /put"))
            }
        }
    }

    async fn get(&mut self, key: &[u8], query: &Query) -> Result<Response, Failure> {
        let Some(fill) = query.fill else {
            if query.below.or(query.wait).is_some() {
                return Err(Failure::bad("below and wait need fill"));
            }
            return Ok(value_response(self.adapter.call(&[b"GET", key]).await??));
        };
        let wait = query.wait.unwrap_or_default();
        if wait > WAIT_MAX {
            return Err(Failure::bad(format!("wait may be {} seconds at most", WAIT_MAX.as_secs())));
        }
        let [fill, below] = [fill, query.below.unwrap_or_default()].map(|duration| duration.as_secs_f64().to_string());
        let command: [&[u8]; 6] = [b"GETEX", key, b"FILL", fill.as_bytes(), b"BELOW", below.as_bytes()];
        let until = boot_now().plus(wait);
        let mut pause = PAUSE_FIRST;
        loop {
            let values = self.adapter.call(&command).await??;
            let left = until.since(boot_now());
            if values != Values::default() || left.is_zero() {
                return Ok(value_response(values));
            }
            tokio::time::sleep(pause.min(left)).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    async fn get_many(&mut self, keys: &[String], base64: bool) -> Result<Response, Failure> {
        let commands: Vec<Command<'_>> = keys.iter().map(|key| vec![b"GET".into(), key.as_bytes().into()]).collect();
        let bytes_max = self.adapter.thread.limits().replies.hard_bytes();
        let mut body = b"{\"values\":[".to_vec();
        self.execute_all(&commands, |number, reply| {
            let value = match reply {
                // As for MGET.
                Err(refusal) if refusal.code() == b"WRONGTYPE" => None,
                reply => reply.map(|[value, ..]| value)?,
            };
            let text = value.map(|value| match base64 {
                true => Ok(Cow::Owned(BASE64_STANDARD.encode(value))),
                false => std::str::from_utf8(value).map(Cow::Borrowed),
            });
            let text = text.transpose().map_err(|_| {
                let why = format!("the value of keys[{number}] is not UTF-8: ask with ?base64");
                Failure::new(StatusCode::UNPROCESSABLE_ENTITY, why)
            })?;
            if number > 0 {
                body.push(b',');
            }
            if serde_json::to_writer(&mut body, &text).is_err() || body.len() > bytes_max {
                return Err(Failure::too_large(format!("the values have more than {bytes_max} bytes: ask for fewer")));
            }
            Ok(body.len())
        })
        .await?;
        body.extend_from_slice(b"]}\n");
        Ok(respond(StatusCode::OK, Some(("application/json", body))))
    }

    async fn put_many(&mut self, items: &[Item], base64: bool) -> Result<Response, Failure> {
        // All items are checked before the first is stored.
        let mut commands = Vec::with_capacity(items.len());
        for (number, Item { key, value, ttl, tags }) in items.iter().enumerate() {
            let value = match base64 {
                true => BASE64_STANDARD.decode(value).map(Cow::Owned),
                false => Ok(value.as_bytes().into()),
            };
            let value = value.map_err(|_| Failure::bad(format!("the value of items[{number}] is not base64")))?;
            let ttl = ttl.map(|ttl| seconds("ttl", ttl)).transpose()?;
            commands.push(set(key.as_bytes(), value, ttl, tags)?);
        }
        let held_bytes = commands.iter().flatten().map(|word| word.len()).sum();
        self.execute_all(&commands, |_, reply| Ok(reply.map(|_| held_bytes)?)).await?;
        Ok(no_content())
    }

    /// Executes commands in batches, up to the first failure. `take` gets each reply with its index, and returns the
    /// caller's memory use in bytes.
    async fn execute_all(
        &mut self,
        commands: &[Command<'_>],
        mut take: impl FnMut(usize, Result<Values<'_>, Refusal<'_>>) -> Result<usize, Failure>,
    ) -> Result<(), Failure> {
        let mut done = 0;
        while done < commands.len() {
            self.adapter.clear();
            let mut count = 0;
            for command in commands.iter().skip(done) {
                count = self.adapter.add(&words(command)).end;
                // Only the first command may be rejected by the bucket's rate limit. Otherwise a long batch would never
                // succeed.
                if self.adapter.rejects_when_throttled || self.adapter.is_full() {
                    break;
                }
            }
            self.adapter.complete().await?;
            let held_bytes = (0..count).try_fold(0, |_, step| take(done + step, self.adapter.reply(step)))?;
            self.adapter.record_memory(BUFFER_BYTES + held_bytes, 0);
            done += count;
        }
        Ok(())
    }
}

fn set<'a>(
    key: &'a [u8],
    value: Cow<'a, [u8]>,
    ttl: Option<Duration>,
    tags: &'a [String],
) -> Result<Command<'a>, Failure> {
    let mut command: Command<'a> = vec![b"SET".into(), key.into(), value];
    match ttl {
        Some(Duration::ZERO) => return Err(Failure::bad("ttl has to be more than 0: leave it out for no limit")),
        Some(ttl) => command.extend([b"PX".into(), ttl.as_millis().max(1).to_string().into_bytes().into()]),
        None => {}
    }
    if !tags.is_empty() {
        command.extend([b"TAGS".into(), tags.len().to_string().into_bytes().into()]);
        command.extend(tags.iter().map(|tag| tag.as_bytes().into()));
    }
    Ok(command)
}

/// The options of SET that the conditional headers stand for.
fn condition_of(headers: &HeaderMap) -> Result<Vec<&[u8]>, Failure> {
    let given = |name| headers.get(name).map(HeaderValue::as_bytes);
    match (given(header::IF_MATCH), given(header::IF_NONE_MATCH)) {
        (None, None) => Ok(Vec::new()),
        (None, Some(b"*")) => Ok(vec![b"NX"]),
        (Some(b"*"), None) => Ok(vec![b"XX"]),
        (Some(tag), None) => {
            // A proxy that compresses a response marks its ETag as weak.
            let tag = tag.strip_prefix(b"W/").unwrap_or(tag);
            Ok(vec![b"IFTOKEN", tag.strip_prefix(b"\"").and_then(|tag| tag.strip_suffix(b"\"")).unwrap_or(tag)])
        }
        (_, Some(_)) => Err(Failure::bad("If-None-Match takes * alone, and does not go with If-Match")),
    }
}

fn value_response([value, token, _]: Values<'_>) -> Response {
    let status = if value.is_some() { StatusCode::OK } else { StatusCode::NOT_FOUND };
    let mut response = respond(status, value.map(|value| ("application/octet-stream", value.to_vec())));
    let tag = token.and_then(|token| HeaderValue::from_bytes(&[b"\"", token, b"\""].concat()).ok());
    response.headers_mut().extend(tag.map(|tag| (header::ETAG, tag)));
    response
}

fn no_content() -> Response {
    respond(StatusCode::NO_CONTENT, None)
}

fn words<'a>(command: &'a Command<'_>) -> Vec<&'a [u8]> {
    command.iter().map(|word| &**word).collect()
}

fn json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(body).map_err(|error| match error.to_string() {
        text if text.starts_with(TOO_MANY_ITEMS) => Failure::too_large(TOO_MANY_ITEMS),
        text => Failure::bad(format!("the body is not the JSON that this path takes: {text}")),
    })
}

/// Reads a list, and fails as soon as it has more than `ITEMS_MAX` items: a body of empty strings would take eight
/// times its size in memory.
fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    struct Bounded<T>(Vec<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Bounded<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element()? {
                if self.0.len() == ITEMS_MAX {
                    return Err(A::Error::custom(TOO_MANY_ITEMS));
                }
                self.0.push(item);
            }
            Ok(self.0)
        }
    }

    deserializer.deserialize_seq(Bounded(Vec::new()))
}
