//! Lenient decoding for watched objects. Without it, one undecodable object would fail the whole list, and with it the
//! watch of all namespaces.

use std::borrow::Cow;
use std::fmt;

use kube::Resource;
use kube::api::ObjectMeta;
use serde::de::{self, DeserializeOwned, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// serde_json fails at 128 levels. No field that the operator reads is nested even half as deep.
const DEPTH_MAX: usize = 64;

/// An object without its `managedFields`, or only its metadata if the rest cannot be decoded.
#[derive(Clone, Debug)]
pub(crate) enum MaybeDecoded<K> {
    Readable(K),
    Unreadable(Box<UnreadableObject>),
}

/// The usable parts of an object that cannot be decoded.
#[derive(Clone, Debug)]
pub(crate) struct UnreadableObject {
    pub(crate) metadata: ObjectMeta,
    pub(crate) status: Value,
    /// Whether `spec.maintenance.paused` is set.
    pub(crate) is_paused: bool,
    /// The entries of `spec.auth.users`.
    pub(crate) users: Vec<Value>,
    /// The field, and what is wrong with it.
    pub(crate) why: String,
}

impl<K> MaybeDecoded<K> {
    pub(super) fn readable(&self) -> Option<&K> {
        match self {
            Self::Readable(object) => Some(object),
            Self::Unreadable(_) => None,
        }
    }
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for MaybeDecoded<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Pruner { depth: 0 }.deserialize(deserializer)?;
        serde_path_to_error::deserialize(&value).map(Self::Readable).or_else(|error| {
            let metadata = value.get("metadata").unwrap_or(&Value::Null);
            let metadata = ObjectMeta::deserialize(metadata).map_err(de::Error::custom)?;
            tracing::warn!(%error, name = ?metadata.name, namespace = ?metadata.namespace, "failed to decode an object");
            let status = value.get("status").cloned().unwrap_or_default();
            let is_paused = value.pointer("/spec/maintenance/paused") == Some(&Value::Bool(true));
            let users = value.pointer("/spec/auth/users").and_then(Value::as_array).cloned().unwrap_or_default();
            let why = error.to_string();
            Ok(Self::Unreadable(Box::new(UnreadableObject { metadata, status, is_paused, users, why })))
        })
    }
}

impl<K: Resource> Resource for MaybeDecoded<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::kind(kind)
    }

    fn group(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::group(kind)
    }

    fn version(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::version(kind)
    }

    fn plural(kind: &Self::DynamicType) -> Cow<'_, str> {
        K::plural(kind)
    }

    fn metadata_api() -> bool {
        K::metadata_api()
    }

    fn meta(&self) -> &ObjectMeta {
        match self {
            Self::Readable(object) => object.meta(),
            Self::Unreadable(object) => &object.metadata,
        }
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        match self {
            Self::Readable(object) => object.meta_mut(),
            Self::Unreadable(object) => &mut object.metadata,
        }
    }
}

/// Deserializes a value, skipping `metadata.managedFields` and anything nested too deep. serde_json can skip a value of
/// any depth.
#[derive(Clone, Copy)]
struct Pruner {
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for Pruner {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        match self.depth < DEPTH_MAX {
            true => deserializer.deserialize_any(self),
            false => IgnoredAny::deserialize(deserializer).map(|_| Value::Null),
        }
    }
}

impl<'de> Visitor<'de> for Pruner {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            if self.depth == 1 && key == "managedFields" {
                entries.next_value::<IgnoredAny>()?;
            } else {
                map.insert(key, entries.next_value_seed(Self { depth: self.depth + 1 })?);
            }
        }
        Ok(map.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element_seed(Self { depth: self.depth + 1 }).transpose()).collect()
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Value, E> {
        Ok(flag.into())
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use kube::api::{ObjectList, WatchEvent};

    use super::*;

    fn pod(name: &str, fields: &str, spec: &str) -> String {
        let metadata = format!(r#"{{"name": "{name}", "managedFields": [{{"fieldsV1": {fields}}}]}}"#);
        format!(r#"{{"apiVersion": "v1", "kind": "Pod", "metadata": {metadata}, "spec": {spec}}}"#)
    }

    #[test]
    fn an_undecodable_or_too_deep_object_does_not_affect_others() {
        let deep = format!("{}1{}", r#"{"a":"#.repeat(5_000), "}".repeat(5_000));
        let spec = r#"{"containers": [{"name": "c"}], "priority": -1, "hostIPC": true, "hostname": null}"#;
        let pods = [pod("deep-fields", &deep, spec), pod("deep-spec", "{}", &format!(r#"{{"nodeName": {deep}}}"#))];
        let list = format!(r#"{{"metadata": {{}}, "items": [{}]}}"#, pods.join(","));
        let listed = serde_json::from_str::<ObjectList<MaybeDecoded<Pod>>>(&list).unwrap().items;
        let specs: Vec<_> = listed.iter().map(|pod| pod.readable().and_then(|pod| pod.spec.clone())).collect();
        assert_eq!(specs, [Some(serde_json::from_str(spec).unwrap()), None]);
        for (pod, name) in pods.iter().zip(["deep-fields", "deep-spec"]) {
            let event = serde_json::from_str(&format!(r#"{{"type": "ADDED", "object": {pod}}}"#)).unwrap();
            let WatchEvent::<MaybeDecoded<Pod>>::Added(pod) = event else { panic!("another event") };
            assert_eq!((pod.meta().name.as_deref(), &pod.meta().managed_fields), (Some(name), &None));
        }
    }
}
