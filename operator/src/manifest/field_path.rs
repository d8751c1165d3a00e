//! The path of a field in an object, and a way to find its line in a YAML document.

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// The keys and indexes that lead to a field.
#[derive(Debug, Default)]
pub(super) struct FieldPath(Vec<String>);

impl FieldPath {
    pub(super) fn begins_with(&self, key: &str) -> bool {
        self.0.first().is_some_and(|first| first == key)
    }

    /// The line of the field in the document with this index. `None` if the field came from a merge key.
    pub(super) fn line_in(&self, text: &str, index: usize) -> Option<usize> {
        // serde_yaml reports positions only in errors, so the search deliberately fails at the field.
        let document = serde_yaml::Deserializer::from_str(text).nth(index)?;
        Some(Search(&self.0).deserialize(document).err()?.location()?.line())
    }
}

impl From<&serde_ignored::Path<'_>> for FieldPath {
    fn from(path: &serde_ignored::Path<'_>) -> Self {
        use serde_ignored::Path;
        let (parent, step) = match path {
            Path::Root => return Self::default(),
            Path::Seq { parent, index } => (parent, Some(index.to_string())),
            Path::Map { parent, key } => (parent, Some(key.clone())),
            Path::Some { parent } | Path::NewtypeStruct { parent } | Path::NewtypeVariant { parent } => (parent, None),
        };
        let mut path = Self::from(*parent);
        path.0.extend(step);
        path
    }
}

impl From<&serde_path_to_error::Path> for FieldPath {
    fn from(path: &serde_path_to_error::Path) -> Self {
        let step = |segment: &serde_path_to_error::Segment| match segment {
            serde_path_to_error::Segment::Seq { index } => index.to_string(),
            other => other.to_string(),
        };
        Self(path.iter().map(step).collect())
    }
}

impl fmt::Display for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&if self.0.is_empty() { "the object".to_owned() } else { self.0.join(".") })
    }
}

/// Follows a path through a value, and deliberately fails at the path's last step.
struct Search<'a>(&'a [String]);

impl<'de> DeserializeSeed<'de> for Search<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        value.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Search<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map or a list")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let (step, rest) = self.0.split_first().ok_or_else(found)?;
        while let Some(is_step) = map.next_key_seed(Key { wanted: step, is_last: rest.is_empty() })? {
            if is_step { map.next_value_seed(Search(rest))? } else { map.next_value::<IgnoredAny>().map(drop)? }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let (step, rest) = self.0.split_first().ok_or_else(found)?;
        for _ in 0..step.parse().unwrap_or(0_usize) {
            items.next_element::<IgnoredAny>()?;
        }
        items.next_element_seed(Search(rest)).map(drop)
    }
}

/// Returns whether a key is the wanted one. At the last step it fails on the key itself, because the value may begin on
/// a later line.
struct Key<'a> {
    wanted: &'a str,
    is_last: bool,
}

impl<'de> DeserializeSeed<'de> for Key<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, key: D) -> Result<bool, D::Error> {
        key.deserialize_str(self)
    }
}

impl Visitor<'_> for Key<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: de::Error>(self, key: &str) -> Result<bool, E> {
        if key == self.wanted && self.is_last { Err(found()) } else { Ok(key == self.wanted) }
    }
}

fn found<E: de::Error>() -> E {
    E::custom("here")
}
