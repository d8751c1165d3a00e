//! Quantities as users write them: a string with a suffix, or a plain YAML number.

use std::ops::Deref;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// An amount such as `1Gi`, `500m` or `268435456`, exactly as the user wrote it. It is validated where it is used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Amount(pub String);

impl Deref for Amount {
    type Target = str;
    fn deref(&self) -> &str {
        &self.0
    }
}

impl From<&str> for Amount {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl Amount {
    pub(super) fn is_none(&self) -> bool {
        self.0.is_empty()
    }
}

/// The CPU schema also admits values that are neither strings nor numbers. They become a string that later fails
/// validation, because the operator could not see an undecodable object or update its status.
impl<'de> Deserialize<'de> for Amount {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(match Value::deserialize(deserializer)? {
            Value::String(text) => text,
            Value::Null => String::new(),
            other => other.to_string(),
        }))
    }
}

/// A string or an integer. The API server's schemas have no type that also allows fractions: see [`Cpu`](super::Cpu).
impl JsonSchema for Amount {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Amount".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        // The derive makes it nullable unless told otherwise. `definitions` removes the keyword afterwards.
        json_schema!({ "x-kubernetes-int-or-string": true, "maxLength": 32, "nullable": false })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_taken_as_they_are_written() {
        for (yaml, text) in [
            ("268435456", "268435456"),
            ("0.5", "0.5"),
            ("2", "2"),
            ("1Gi", "1Gi"),
            ("'2'", "2"),
            ("{a: 1}", "{\"a\":1}"),
        ] {
            assert_eq!(serde_yaml::from_str::<Amount>(yaml).unwrap(), text.into(), "{yaml}");
        }
    }
}
