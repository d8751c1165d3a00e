//! How members write what they tell each other about the ring, and what they keep of it: MessagePack with the names of
//! fields (<https://msgpack.org>), so that neighbouring versions of this program understand each other.
//!
//! A reader skips fields that it does not know, and takes the default for a field that is missing. So a new field has a
//! default (`#[serde(default)]`), and nothing is renamed. A new variant is sent only once the ring's feature level has
//! it: `levels.rs` in the ring's crate says how to add one, and `docs/internals/formats.md` what each version reads.
//! `tests/golden.rs` keeps what feature level 1 wrote. Data travels as records in frames of a stream, which are not MessagePack.

use std::io;

use rmp_serde::Serializer;
use rmp_serde::config::BytesMode;
use serde::Serialize;
use serde::de::DeserializeOwned;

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
/// The value has a shape that MessagePack has no word for: a fault of this program.
pub fn encode(value: &impl Serialize) -> Result<Vec<u8>, WireError> {
    encode_into(Vec::new(), value)
}

/// Appends to `bytes`, whose capacity spares a long message from being copied as it grows.
///
/// # Errors
/// As [`encode`].
pub fn encode_into(mut bytes: Vec<u8>, value: &impl Serialize) -> Result<Vec<u8>, WireError> {
    value.serialize(&mut Serializer::new(&mut bytes).with_struct_map().with_bytes(BytesMode::ForceAll))?;
    Ok(bytes)
}

/// # Errors
/// Something else was written, or something that a much newer version means.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    Ok(rmp_serde::from_slice(bytes)?)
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
        /// A field in front, where a format by position would go wrong.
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
