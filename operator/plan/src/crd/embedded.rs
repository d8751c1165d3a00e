//! Kubernetes objects inside the resource. Their schemas would double the size of the CRD, so the API server stores
//! them unchecked, and the operator checks them.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Some Kubernetes types hold arbitrary JSON. Copied into a pod, a deep value would make lists of pods undecodable.
const DEPTH_MAX: usize = 16;

/// An object as the user wrote it. Any JSON decodes, so a mistake in it never makes the resource unreadable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Embedded(Value);

impl Embedded {
    /// Decodes it strictly. The error names the field that is unknown or has the wrong type.
    pub(crate) fn decode<T: DeserializeOwned>(&self) -> Result<T, String> {
        if depth(&self.0) > DEPTH_MAX {
            return Err(format!("is nested more than {DEPTH_MAX} levels deep"));
        }
        let mut value = self.0.clone();
        quote_quantities(&mut value, false);
        let mut unknown = None;
        // `?` stands for an `Option` in the path.
        let mut record = |path: serde_ignored::Path<'_>| unknown = Some(path.to_string().replace("?.", ""));
        let decoded = serde_path_to_error::deserialize(serde_ignored::Deserializer::new(&value, &mut record));
        match unknown {
            Some(path) => Err(format!("unknown field {path}")),
            None => decoded.map_err(|error| error.to_string()),
        }
    }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Kubernetes accepts `cpu: 0.5`, but the Rust type of a quantity needs a string.
fn quote_quantities(value: &mut Value, is_quantity: bool) {
    match value {
        Value::Number(number) if is_quantity => *value = number.to_string().into(),
        Value::Array(items) => items.iter_mut().for_each(|item| quote_quantities(item, false)),
        Value::Object(fields) => {
            for (name, field) in fields {
                let holds_quantities = ["limits", "requests", "sizeLimit", "divisor"].contains(&name.as_str());
                quote_quantities(field, is_quantity || holds_quantities);
            }
        }
        _ => {}
    }
}

impl JsonSchema for Embedded {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Embedded".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        // The API server does not mirror the contents of an atomic object in `managedFields`.
        json_schema!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "x-kubernetes-map-type": "atomic"})
    }
}
