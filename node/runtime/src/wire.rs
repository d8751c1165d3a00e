//! The encoding of the ring's messages and stored state: MessagePack with field names (<https://msgpack.org>), so that
//! adjacent versions of this program understand each other.
//!
//! A reader skips unknown fields, and uses the default for a missing field. So a new field needs `#[serde(default)]`,
//! and nothing may be renamed. A new variant is sent only once the ring's feature level includes it: `levels.rs` in the
//! ring's crate explains how to add one, and `docs/internals/formats.md` lists what each version reads.
//! The golden tests pin the output of feature level 1. Cache data is not MessagePack: it travels as records in stream
//! frames.

use std::io;

use rmp_serde::Serializer;
use rmp_serde::config::BytesMode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[derive(Debug, thiserror::Error)]
pub enum WireError {
    #[error("a message cannot be encoded: {0}")]
    Encode(#[from] rmp_serde::encode::Error),
    #[error("a message does not decode: {0}")]
    Decode(#[from] rmp_serde::decode::Error),
}

impl From<WireError> for io::Error {
    fn from(error: WireError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// # Errors
/// MessagePack cannot represent the value, which is a bug in this program.
pub fn encode(value: &impl Serialize) -> Result<Vec<u8>, WireError> {
    encode_into(Vec::new(), value)
}

/// Appends to `bytes`. Reserving its capacity avoids copying a long message as it grows.
///
/// # Errors
/// As [`encode`].
pub fn encode_into(mut bytes: Vec<u8>, value: &impl Serialize) -> Result<Vec<u8>, WireError> {
    value.serialize(&mut Serializer::new(&mut bytes).with_struct_map().with_bytes(BytesMode::ForceAll))?;
    Ok(bytes)
}

/// # Errors
/// The bytes encode another type, or come from a much newer version.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    Ok(rmp_serde::from_slice(bytes)?)
}

/// An encoded message inside another one.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub struct Encoded(#[serde(with = "whole")] pub Vec<u8>);

/// Encodes and decodes a `Vec<u8>` with one copy. Serde's own code gives the same bytes, but handles them one by one.
pub(crate) mod whole {
    use std::fmt;

    use serde::de::value::SeqAccessDeserializer;
    use serde::de::{Error, SeqAccess, Visitor};
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        // An empty vector is encoded as an array.
        if bytes.is_empty() { serializer.collect_seq(bytes) } else { serializer.serialize_bytes(bytes) }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        deserializer.deserialize_byte_buf(BytesVisitor)
    }

    struct BytesVisitor;

    impl<'de> Visitor<'de> for BytesVisitor {
        type Value = Vec<u8>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("bytes")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
            Ok(bytes.to_vec())
        }

        fn visit_seq<A: SeqAccess<'de>>(self, bytes: A) -> Result<Vec<u8>, A::Error> {
            Vec::deserialize(SeqAccessDeserializer::new(bytes))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Older {
        member: u32,
        data: Vec<u8>,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Newer {
        /// A new first field, which would break a positional format.
        #[serde(default)]
        weights: BTreeMap<u32, String>,
        member: u32,
        data: Vec<u8>,
        #[serde(default)]
        is_new: bool,
    }

    #[test]
    fn neighbouring_versions_read_each_other() {
        let older = Older { member: 7, data: vec![0, 200, 255] };
        let newer =
            Newer { weights: BTreeMap::from([(1, "a".into())]), member: 7, data: vec![0, 200, 255], is_new: true };
        assert_eq!(decode::<Older>(&encode(&newer).unwrap()).unwrap(), older);
        let read: Newer = decode(&encode(&older).unwrap()).unwrap();
        assert_eq!(read, Newer { weights: BTreeMap::new(), member: 7, data: vec![0, 200, 255], is_new: false });
    }

    #[test]
    fn bytes_take_one_byte_each() {
        let bytes = encode(&vec![200_u8; 10_000]).unwrap();
        assert!(bytes.len() < 10_010, "{} bytes", bytes.len());
    }
}
