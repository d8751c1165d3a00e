//! Decodes the fields that hold Kubernetes objects, and reports what is wrong with them.

use serde::de::DeserializeOwned;

use crate::crd::Embedded;

/// The maximum JSON size of one field. Pod settings are copied into every member's objects, which the operator lists.
const FIELD_BYTES_MAX: usize = 16 << 10;

/// Returns the entries that decode, and reports the first one that does not decode or for which `problem` gives a
/// reason.
pub(super) fn decode<T: DeserializeOwned>(
    field: &'static str,
    entries: &[Embedded],
    reject: &mut impl FnMut(&'static str, &str),
    mut problem: impl FnMut(&T) -> Option<String>,
) -> Vec<T> {
    if serde_json::to_vec(entries).is_ok_and(|json| json.len() > FIELD_BYTES_MAX) {
        reject(field, &format!("must be at most {} KiB as JSON", FIELD_BYTES_MAX >> 10));
        return Vec::new();
    }
    let decoded: Vec<Result<T, String>> = entries.iter().map(Embedded::decode).collect();
    let problems = decoded.iter().map(|entry| entry.as_ref().map_or_else(|why| Some(why.clone()), &mut problem));
    if let Some((number, why)) = (1..).zip(problems).find_map(|(number, why)| Some((number, why?))) {
        let entry = if entries.len() > 1 { format!("entry {number}: ") } else { String::new() };
        reject(field, &format!("{entry}{why:.500}"));
    }
    decoded.into_iter().flatten().collect()
}
