//! A fake API server for tests. It stores objects by path, supports watches, rejects requests on demand, and records
//! writes. Of server-side apply it implements what the operator relies on: other managers' fields and list entries are
//! preserved.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use kube::{Client, Config};
use serde_json::{Value, json};
use tokio::sync::watch;

#[derive(Clone, Default)]
pub(super) struct FakeApi(Arc<Mutex<Storage>>, watch::Sender<()>);

#[derive(Default)]
struct Storage {
    objects: BTreeMap<String, Value>,
    /// The methods and path fragments of requests to reject.
    refused: Vec<(Method, String)>,
    /// The API server rejects objects whose JSON contains one of these texts.
    forbidden: Vec<String>,
    /// If set, every request except those for the Lease gets a 429 with this `Retry-After`.
    overload: Option<u32>,
    /// The method and path of each write since the last `take_writes`.
    writes: Vec<String>,
    /// How often each path was read.
    reads: BTreeMap<String, usize>,
    /// Whether Services are assigned a cluster IP, as by a real API server.
    assigns_ips: bool,
    /// How many requests have arrived, not counting watches and the Lease.
    requests: u64,
    version: u64,
    /// Every change, for watches.
    changes: Vec<Change>,
}

#[derive(Clone)]
pub(super) struct Change {
    version: u64,
    pub(super) path: String,
    /// The type of the watch event.
    pub(super) kind: &'static str,
    pub(super) object: Arc<Value>,
}

impl FakeApi {
    /// Serves on loopback for as long as the test runs.
    pub(super) async fn serve(&self) -> SocketAddr {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().fallback(answer).with_state(self.clone());
        tokio::spawn(async move { axum::serve(listener, router).await });
        address
    }

    pub(super) async fn client(&self) -> Client {
        let address = self.serve().await;
        Client::try_from(Config::new(format!("http://{address}").parse().unwrap())).unwrap()
    }

    pub(super) fn put(&self, path: &str, object: Value) {
        self.storage().store(path, object);
        self.1.send_replace(());
    }

    /// Returns the changes from index `from` on, and advances `from` past them. Waits until there are some.
    pub(super) async fn changes(&self, from: &mut usize) -> Vec<Change> {
        let mut updates = self.1.subscribe();
        loop {
            let changes = self.storage().changes.get(*from..).unwrap_or_default().to_vec();
            if !changes.is_empty() {
                *from += changes.len();
                return changes;
            }
            updates.changed().await.unwrap();
        }
    }

    #[allow(dead_code, reason = "tests/many_clusters.rs counts")]
    pub(super) fn requests(&self) -> u64 {
        self.storage().requests
    }

    pub(super) fn object(&self, path: &str) -> Value {
        self.storage().objects.get(path).cloned().unwrap_or_default()
    }

    pub(super) fn remove(&self, path: &str) -> Value {
        self.storage().objects.remove(path).unwrap()
    }

    pub(super) fn change(&self, path: &str, change: impl FnOnce(&mut Value)) {
        let mut object = self.object(path);
        change(&mut object);
        self.put(path, object);
    }

    pub(super) fn refuse(&self, method: Method, part_of_path: &str) {
        self.storage().refused.push((method, part_of_path.to_owned()));
    }

    #[allow(dead_code, reason = "the test of many clusters uses it")]
    pub(super) fn assign_ips(&self) {
        self.storage().assigns_ips = true;
    }

    pub(super) fn forbid(&self, text: &str) {
        self.storage().forbidden.push(text.to_owned());
    }

    #[allow(dead_code, reason = "the test of many clusters uses it")]
    pub(super) fn set_overload(&self, retry_after_s: Option<u32>) {
        self.storage().overload = retry_after_s;
    }

    pub(super) fn refuse_nothing(&self) {
        self.storage().refused.clear();
    }

    pub(super) fn take_writes(&self) -> Vec<String> {
        std::mem::take(&mut self.storage().writes)
    }

    #[allow(dead_code, reason = "only the unit tests use it")]
    pub(super) fn take_reads(&self, path: &str) -> usize {
        self.storage().reads.remove(path).unwrap_or(0)
    }

    fn storage(&self) -> MutexGuard<'_, Storage> {
        self.0.lock().unwrap()
    }
}

async fn answer(State(api): State<FakeApi>, request: Request<Body>) -> Response {
    let (parts, body) = request.into_parts();
    let body = to_bytes(body, 1 << 20).await.unwrap();
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let path = parts.uri.path().to_owned();
    let query = parts.uri.query().unwrap_or_default().to_owned();
    if query.split('&').any(|part| part == "watch=true") {
        return watch_stream(api, path, query).into_response();
    }
    if !path.contains("/leases") {
        let mut storage = api.storage();
        storage.requests += 1;
        if let Some(seconds) = storage.overload {
            let headers = [("retry-after", seconds.to_string())];
            return (StatusCode::TOO_MANY_REQUESTS, headers, "Too many requests, please try again later.")
                .into_response();
        }
    }
    let (status, answer) = api.storage().answer(&parts.method, &path, &query, body);
    if parts.method != Method::GET {
        api.1.send_replace(());
    }
    (status, [("content-type", "application/json")], answer.to_string()).into_response()
}

/// Streams a collection's changes after the listed resource version, one per line.
fn watch_stream(api: FakeApi, path: String, query: String) -> Body {
    let since = query.split('&').find_map(|part| part.strip_prefix("resourceVersion=")?.parse().ok()).unwrap_or(0);
    let lines = futures::stream::unfold(0, move |mut from| {
        let api = api.clone();
        let selector = Selector::of(&query);
        let path = path.clone();
        async move {
            let changes = api.changes(&mut from).await.into_iter();
            let seen = changes.filter(|it| it.version > since && is_in(&it.path, &path) && selector.fits(&it.object));
            let lines: String =
                seen.map(|it| format!("{}\n", json!({"type": it.kind, "object": *it.object}))).collect();
            Some((Ok::<_, std::convert::Infallible>(lines), from))
        }
    });
    Body::from_stream(lines)
}

impl Storage {
    fn answer(&mut self, method: &Method, path: &str, query: &str, body: Value) -> (StatusCode, Value) {
        if self.refused.iter().any(|(refused, part)| refused == method && path.contains(part)) {
            return failure(StatusCode::FORBIDDEN, "Forbidden", "exceeded quota: small");
        }
        if let Some(text) =
            self.forbidden.iter().find(|text| !path.ends_with("/status") && body.to_string().contains(*text))
        {
            return failure(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", &format!("a policy forbids {text}"));
        }
        if query.contains("dryRun") && body.to_string().contains(UNCHECKABLE) {
            return failure(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", "failed calling a webhook");
        }
        if query.contains("dryRun") {
            return (StatusCode::CREATED, body);
        }
        if method == Method::GET {
            *self.reads.entry(path.to_owned()).or_default() += 1;
        } else {
            self.writes.push(format!("{method} {path}"));
        }
        match *method {
            Method::GET if is_collection(path) => (StatusCode::OK, self.list(path, query)),
            Method::GET => match self.objects.get(path) {
                Some(object) => (StatusCode::OK, object.clone()),
                None => failure(StatusCode::NOT_FOUND, "NotFound", "no such object"),
            },
            Method::POST => self.create(path, body),
            Method::PATCH => self.apply(path, &body),
            Method::PUT => self.replace(path, body),
            Method::DELETE => match self.objects.remove(path) {
                Some(object) => (StatusCode::OK, object),
                None => failure(StatusCode::NOT_FOUND, "NotFound", "no such object"),
            },
            _ => failure(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed", "not known here"),
        }
    }

    /// Stores an object with the next resource version.
    fn store(&mut self, path: &str, mut object: Value) -> Value {
        self.version += 1;
        object["metadata"]["resourceVersion"] = json!(self.version.to_string());
        if self.assigns_ips && path.contains("/services/") && object["spec"]["clusterIP"].is_null() {
            let [.., a, b, c] = self.version.to_be_bytes();
            object["spec"]["clusterIP"] = json!(format!("10.{a}.{b}.{c}"));
        }
        let kind = if self.objects.insert(path.to_owned(), object.clone()).is_some() { "MODIFIED" } else { "ADDED" };
        self.changes.push(Change {
            version: self.version,
            path: path.to_owned(),
            kind,
            object: Arc::new(object.clone()),
        });
        object
    }

    fn list(&self, path: &str, query: &str) -> Value {
        let selector = Selector::of(query);
        // The objects of one namespace are adjacent in the map.
        let first = if path.contains("/namespaces/") { format!("{path}/") } else { String::new() };
        let near = self.objects.range(first.clone()..).take_while(|(key, _)| key.starts_with(&first));
        let items = near.filter(|(key, object)| is_in(key, path) && selector.fits(object));
        let items: Vec<&Value> = items.map(|(_, object)| object).collect();
        let version = self.version.to_string();
        json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": version}, "items": items})
    }

    fn create(&mut self, path: &str, mut object: Value) -> (StatusCode, Value) {
        self.version += 1;
        let name = object["metadata"]["name"].as_str().map_or_else(|| self.version.to_string(), str::to_owned);
        let path = format!("{path}/{name}");
        if self.objects.contains_key(&path) {
            return failure(StatusCode::CONFLICT, "AlreadyExists", "there is one");
        }
        object["metadata"]["uid"] = json!(format!("uid-{}", self.version));
        (StatusCode::CREATED, self.store(&path, object))
    }

    /// Rejects an object that is based on an outdated resource version.
    fn replace(&mut self, path: &str, object: Value) -> (StatusCode, Value) {
        let version = |object: &Value| object["metadata"]["resourceVersion"].clone();
        if !version(&object).is_null()
            && self.objects.get(path).is_some_and(|stored| version(stored) != version(&object))
        {
            return failure(StatusCode::CONFLICT, "Conflict", "the object has been modified");
        }
        (StatusCode::OK, self.store(path, object))
    }

    fn apply(&mut self, path: &str, wanted: &Value) -> (StatusCode, Value) {
        let (path, is_status) = path.strip_suffix("/status").map_or((path, false), |path| (path, true));
        let new = || json!({"metadata": {"uid": format!("uid-{}", self.version + 1)}});
        let before = self.objects.get(path).cloned().unwrap_or_else(new);
        let mut after = before.clone();
        match is_status {
            // The status of our resources has no other manager, so it is replaced whole.
            true if !path.contains("/pods/") => after["status"] = wanted["status"].clone(),
            _ => merge(&mut after, wanted),
        }
        (StatusCode::OK, if after == before { after } else { self.store(path, after) })
    }
}

/// The keys that identify list entries. Lists without such keys are replaced as a whole.
const KEYS: [&str; 3] = ["port", "uid", "type"];
/// A dry run of an object that contains this text fails as if a webhook were down.
pub(super) const UNCHECKABLE: &str = "uncheckable";

fn merge(into: &mut Value, from: &Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => from.iter().for_each(|(key, from)| match key.as_str() {
            // An apply replaces a selector as a whole. Only a strategic merge patch lacks the cluster's label.
            "selector" if from.as_object().is_none_or(|selector| selector.len() > 1) => {
                drop(into.insert(key.clone(), from.clone()))
            }
            _ => merge(into.entry(key.clone()).or_insert(Value::Null), from),
        }),
        (Value::Array(into), Value::Array(from)) if from.iter().all(|entry| entry_key(entry).is_some()) => {
            for entry in from {
                match into.iter_mut().find(|present| entry_key(present) == entry_key(entry)) {
                    Some(present) => merge(present, entry),
                    None => into.push(entry.clone()),
                }
            }
        }
        (into, from) => *into = from.clone(),
    }
}

fn entry_key(entry: &Value) -> Option<&Value> {
    KEYS.iter().find_map(|key| entry.get(key))
}

/// The labels and fields by which a request selects objects.
struct Selector {
    labels: Vec<(String, String)>,
    fields: Vec<(String, String)>,
}

impl Selector {
    fn of(query: &str) -> Self {
        let query = query.replace("%2F", "/").replace("%3D", "=").replace("%2C", ",").replace("%21", "!");
        let rules = |of: &str| {
            let rules = query.split('&').find_map(|part| part.strip_prefix(of)).unwrap_or_default();
            let pairs = rules.split(',').filter_map(|rule| rule.split_once('='));
            pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
        };
        Self { labels: rules("labelSelector="), fields: rules("fieldSelector=") }
    }

    fn fits(&self, object: &Value) -> bool {
        let has_label = |key: &str, value: &str| object["metadata"]["labels"][key] == *value;
        let has_field =
            |path: &str, value: &str| object.pointer(&format!("/{}", path.replace('.', "/"))) == Some(&json!(value));
        self.labels.iter().all(|(key, value)| match key.strip_suffix('!') {
            Some(key) => !has_label(key, value),
            None => has_label(key, value),
        }) && self.fields.iter().all(|(path, value)| has_field(path, value))
    }
}

/// Whether an object's path belongs to a collection, either in its namespace or across all namespaces.
fn is_in(object: &str, collection: &str) -> bool {
    let Some((folder, _)) = object.rsplit_once('/') else { return false };
    let of_all = folder.split_once("/namespaces/").and_then(|(group, rest)| {
        let (_, kind) = rest.split_once('/')?;
        Some(format!("{group}/{kind}"))
    });
    folder == collection || of_all.as_deref() == Some(collection)
}

/// Whether a path names a kind of objects rather than one object.
fn is_collection(path: &str) -> bool {
    let rest: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    let rest = if rest.first() == Some(&"api") { &rest[2..] } else { &rest[3..] };
    if rest.first() == Some(&"namespaces") { rest.len() == 3 } else { rest.len() == 1 }
}

fn failure(status: StatusCode, reason: &str, message: &str) -> (StatusCode, Value) {
    let answer = json!({
        "apiVersion": "v1", "kind": "Status", "status": "Failure",
        "code": status.as_u16(), "reason": reason, "message": message,
    });
    (status, answer)
}
