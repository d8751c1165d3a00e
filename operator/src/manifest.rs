//! Reads users' manifest files as `kubectl apply -f` does: YAML or JSON, with one or more documents, in UTF-8 or
//! UTF-16.

mod field_path;
#[cfg(feature = "node")]
mod secrets;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::api::core::v1::Secret;
use ringmaster_plan::crd::{CacheBucket, CacheCluster};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use field_path::FieldPath;

const GROUP: &str = "cache.ringmaster.dev/";
const API_VERSION: &str = "cache.ringmaster.dev/v1alpha1";

/// The objects of one cluster in a manifest file.
#[derive(Debug)]
#[cfg_attr(not(feature = "node"), allow(dead_code, reason = "only the playground reads Secrets and buckets"))]
pub(crate) struct Documents {
    pub(crate) cluster: CacheCluster,
    /// The Secrets in the same file, by name.
    pub(crate) secrets: BTreeMap<String, Secret>,
    pub(crate) buckets: Vec<CacheBucket>,
}

/// Reads a file, or standard input if the path is `-`.
pub(crate) fn read(path: &Path) -> anyhow::Result<Documents> {
    let mut bytes = Vec::new();
    let name = match path.as_os_str() == "-" {
        true => {
            std::io::stdin().read_to_end(&mut bytes).context("the standard input")?;
            "the standard input".to_owned()
        }
        false => {
            bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
            path.display().to_string()
        }
    };
    decode(&bytes).and_then(|text| parse(&text)).context(name)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark.
fn decode(bytes: &[u8]) -> anyhow::Result<Cow<'_, str>> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let line = || text.lines().take_while(|line| !line.contains(char::REPLACEMENT_CHARACTER)).count() + 1;
    anyhow::ensure!(!is_malformed, "line {} is not UTF-8: save the file as UTF-8", line());
    Ok(text)
}

pub(crate) fn parse(text: &str) -> anyhow::Result<Documents> {
    let mut clusters = Vec::new();
    let mut buckets = Vec::new();
    let mut secrets = BTreeMap::new();
    for object in objects(text)? {
        match (object.kind(), object.api_version()) {
            ("CacheCluster", API_VERSION) => clusters.push(object.read::<CacheCluster>()?),
            ("CacheBucket", API_VERSION) => buckets.push(object.read::<CacheBucket>()?),
            (kind @ ("CacheCluster" | "CacheBucket"), version) if version.starts_with(GROUP) => {
                bail!("the apiVersion of a {kind} is {API_VERSION}, not {version}")
            }
            (kind, API_VERSION) if !["", "CacheBackup"].contains(&kind) => {
                bail!("there is no kind {kind}: the kinds are CacheCluster, CacheBucket and CacheBackup")
            }
            ("Secret", "v1") => {
                let secret: Secret = object.read()?;
                secrets.insert(secret.metadata.name.clone().unwrap_or_default(), secret);
            }
            ("", _) => bail!("a document has no `kind`"),
            // Other kinds are ignored, as a file for `kubectl apply` may contain them.
            _ => {}
        }
    }
    let names: Vec<&str> = clusters.iter().filter_map(|cluster| cluster.metadata.name.as_deref()).collect();
    ensure!(clusters.len() <= 1, "there are several CacheClusters ({}), but exactly one is needed", names.join(", "));
    let cluster = clusters.pop().with_context(|| format!("there is no CacheCluster (apiVersion: {API_VERSION})"))?;
    Ok(Documents { cluster, secrets, buckets })
}

/// One Kubernetes object in a manifest file.
struct Object<'a> {
    value: Value,
    /// The file's text and the document's index, if the object is a whole YAML document. Used for line numbers in
    /// errors.
    document: Option<(&'a str, usize)>,
}

impl Object<'_> {
    fn kind(&self) -> &str {
        self.value.get("kind").and_then(Value::as_str).unwrap_or_default()
    }

    fn api_version(&self) -> &str {
        self.value.get("apiVersion").and_then(Value::as_str).unwrap_or_default()
    }

    /// Rejects unknown fields, as kubectl does: they are usually typos, and the cluster would silently get a default.
    fn read<T: DeserializeOwned>(self) -> anyhow::Result<T> {
        let mut unknown = None;
        let mut on_ignored = |path: serde_ignored::Path<'_>| {
            let path = FieldPath::from(&path);
            // Our types have no `apiVersion` or `kind` field. An object that `kubectl get` printed may have the
            // `status` of a later version.
            if unknown.is_none() && !["apiVersion", "kind", "status"].into_iter().any(|key| path.begins_with(key)) {
                unknown = Some(path);
            }
        };
        let read = serde_path_to_error::deserialize(serde_ignored::Deserializer::new(&self.value, &mut on_ignored));
        let (path, why) = match (unknown, read) {
            (None, Ok(object)) => return Ok(object),
            (Some(path), _) => (path, format!("a {} has no such field", self.kind())),
            (None, Err(error)) => (FieldPath::from(error.path()), error.into_inner().to_string()),
        };
        let line = self.document.and_then(|(text, index)| path.line_in(text, index));
        bail!("{}{path}: {why}", line.map(|line| format!("line {line}: ")).unwrap_or_default())
    }
}

fn objects(text: &str) -> anyhow::Result<Vec<Object<'_>>> {
    let mut objects = Vec::new();
    // Try JSON first, because it has escapes that YAML lacks. YAML may also begin with a brace.
    let json: Result<Vec<Value>, _> = serde_json::Deserializer::from_str(text).into_iter().collect();
    if let Some(values) = json.ok().filter(|_| text.trim_start().starts_with('{')) {
        // The YAML parser can find line numbers in most JSON too.
        let document = (values.len() == 1).then_some((text, 0));
        values.into_iter().for_each(|value| unpack(value, document, &mut objects));
        return Ok(objects);
    }
    if text.trim().is_empty() {
        return Ok(objects);
    }
    for (index, document) in serde_yaml::Deserializer::from_str(text).enumerate() {
        let mut value = serde_yaml::Value::deserialize(document)?;
        value.apply_merge()?;
        unpack(serde_json::to_value(value)?, Some((text, index)), &mut objects);
    }
    Ok(objects)
}

/// Adds a document's objects. A list, as `kubectl get -o yaml` writes it, adds its items. An empty document adds
/// nothing.
fn unpack<'a>(mut value: Value, document: Option<(&'a str, usize)>, objects: &mut Vec<Object<'a>>) {
    match value.get_mut("items").map(Value::take) {
        Some(Value::Array(items)) => items.into_iter().for_each(|item| unpack(item, None, objects)),
        _ if value.is_null() => {}
        _ => objects.push(Object { value, document }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str = "apiVersion: cache.ringmaster.dev/v1alpha1\nkind: CacheCluster\nmetadata: {name: größe}\nspec:\n  shards: 1\n  copies: 2\n  memory: {max: 268435456}\n  resources: {requests: {cpu: 0.5}, limits: {cpu: 2}}\n";
    const SECRET: &str = "apiVersion: v1\nkind: Secret\nmetadata: {name: password}\nstringData: {password: secret}\n";

    fn read(bytes: &[u8]) -> anyhow::Result<Documents> {
        decode(bytes).and_then(|text| parse(&text))
    }

    fn refusal(text: &str) -> String {
        format!("{:#}", read(text.as_bytes()).unwrap_err())
    }

    #[test]
    fn a_file_means_the_same_however_it_was_saved() {
        let plain = read(PLAIN.as_bytes()).unwrap().cluster;
        let spec = &plain.spec;
        assert_eq!(
            (&*spec.memory.max, &*spec.resources.requests.cpu, &*spec.resources.limits.cpu),
            ("268435456", "0.5", "2")
        );
        let utf_16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            format!("\u{feff}{PLAIN}").encode_utf16().flat_map(unit).collect()
        };
        let json = serde_json::to_string_pretty(&plain).unwrap().replace("ß", "\\u00df").replace("  ", "\t");
        let saved = [
            format!("\u{feff}{PLAIN}").into_bytes(),
            PLAIN.replace('\n', "\r\n").into_bytes(),
            utf_16(u16::to_le_bytes),
            utf_16(u16::to_be_bytes),
            json.into_bytes(),
            format!("---\n# The cache of the shop\n---\n{SECRET}---\n{PLAIN}---\n").into_bytes(),
            format!("apiVersion: v1\nkind: List\nitems:\n- {}", PLAIN.trim_end().replace('\n', "\n  ")).into_bytes(),
        ];
        for bytes in saved {
            let read = read(&bytes).unwrap_or_else(|error| panic!("{error:#}: {}", String::from_utf8_lossy(&bytes)));
            assert_eq!(read.cluster, plain, "{}", String::from_utf8_lossy(&bytes));
        }
    }

    #[test]
    #[cfg(feature = "node")]
    fn the_password_is_that_of_the_secret_beside_the_cluster() {
        let with_auth = format!("{PLAIN}  auth: {{passwordSecret: {{name: password}}}}\n");
        let password = |text: &str| read(text.as_bytes()).unwrap().password();
        assert_eq!(password(&format!("{SECRET}---\n{with_auth}")).as_deref(), Some(&b"secret"[..]));
        let encoded = SECRET.replace("stringData: {password: secret}", "data: {password: c2VjcmV0}");
        assert_eq!(password(&format!("{encoded}---\n{with_auth}")).as_deref(), Some(&b"secret"[..]));
        assert_eq!((password(&with_auth), password(&format!("{SECRET}---\n{PLAIN}"))), (None, None));
    }

    #[test]
    fn a_misspelt_field_is_named_with_its_line() {
        let bucket = "apiVersion: cache.ringmaster.dev/v1alpha1\nkind: CacheBucket\nmetadata: {name: b}\nspec: {cluster: c, memroy: 1Mi}\n";
        let users = "  auth:\n    users:\n    - {name: a, rules: 'off'}\n    - {name: b, rules: 'off', nopas: true}\n";
        let json =
            serde_json::to_string_pretty(&serde_yaml::from_str::<Value>(&format!("{PLAIN}a: 1")).unwrap()).unwrap();
        let json_line = json.lines().position(|line| line.contains("\"a\"")).unwrap() + 1;
        for (text, named) in [
            (PLAIN.replace("268435456", "64Mi, polcy: noeviction"), "line 7: spec.memory.polcy: a CacheCluster"),
            (format!("{PLAIN}  storag:\n    type: Volume\n"), "line 9: spec.storag: a CacheCluster"),
            (format!("{PLAIN}  storage:\n    typ: Volume\n"), "line 10: spec.storage.typ: a CacheCluster"),
            (format!("{PLAIN}{users}"), "line 12: spec.auth.users.1.nopas: a CacheCluster"),
            (PLAIN.replace("shards", "shard"), "line 5: spec.shard: a CacheCluster"),
            (format!("{PLAIN}---\n{bucket}"), "line 13: spec.memroy: a CacheBucket"),
            (format!("{PLAIN}---\n{}", SECRET.replace("stringData", "stringdata")), "line 13: stringdata: a Secret"),
            (json, &format!("line {json_line}: a: a CacheCluster")),
        ] {
            assert_eq!(refusal(&text), format!("{named} has no such field"));
        }
        assert!(read(format!("{PLAIN}status: {{ofALaterVersion: 1}}\n").as_bytes()).is_ok());
    }

    #[test]
    fn a_file_that_cannot_be_used_says_why() {
        for (text, why) in [
            ("", "there is no CacheCluster"),
            (SECRET, "there is no CacheCluster"),
            (&format!("{PLAIN}---\n{}", PLAIN.replace("größe", "other")), "several CacheClusters (größe, other)"),
            (&PLAIN.replace("v1alpha1", "v1"), "is cache.ringmaster.dev/v1alpha1, not"),
            (&PLAIN.replace("kind", "sort"), "no `kind`"),
            (&PLAIN.replace("copies: 2", "copies: two"), "line 6: spec.copies: invalid type"),
            (&PLAIN.replace("kind: CacheCluster", "kind: Cachecluster"), "there is no kind Cachecluster"),
            (
                &PLAIN.replace("größe}", "größe, annotations: {team: }}"),
                "line 3: metadata.annotations.team: invalid type: null",
            ),
        ] {
            assert!(refusal(text).contains(why), "{}", refusal(text));
        }
        let in_code_page = read(b"# one\n# gr\xf6\xdfe\n").unwrap_err();
        assert_eq!(in_code_page.to_string(), "line 2 is not UTF-8: save the file as UTF-8");
    }
}
