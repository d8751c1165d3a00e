//! CEL rules that were added after their fields were released. Each lets a stored value pass while it is unchanged, so
//! that a resource that breaks the rule can still be edited, and its status written.

use jiff::tz::TimeZoneDatabase;
use serde_json::{Value, json};

/// The API server estimates the cost of a rule on a map from its greatest size.
pub(super) const KEYS_MAX: usize = 256;

/// What Kubernetes accepts as the key of a label or an annotation, apart from the length of its prefix.
const KEY: &str = "^([A-Za-z0-9]([-A-Za-z0-9.]*[A-Za-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$";
const OBJECT_NAME: &str = "^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$";
/// The settings that members accept, one per line. A test of the operator compares the file with the members' own list.
const SETTING_NAMES: &str = include_str!("setting_names.txt");

/// For a map of labels or annotations.
pub(super) fn keys(field: &str) -> Value {
    let message = format!(
        "the keys of {field} must be at most 63 letters, digits, '-', '_' and '.', after an optional prefix, for example example.com/cost-center"
    );
    of_new_keys(&format!("key.matches('{KEY}')"), &message)
}

/// For a field that names a Kubernetes object, or is empty.
pub(super) fn object_name(field: &str) -> Value {
    let message = format!("{field} must be the name of a Kubernetes object: lowercase letters, digits, '-' and '.'");
    of_new_value(&format!("self.matches('{OBJECT_NAME}')"), &message)
}

/// Refuses abbreviations such as `CEST`, and cities without their region. The operator checks the other names.
pub(super) fn time_zone() -> Value {
    let database = TimeZoneDatabase::bundled();
    let names = database.available().map(|name| name.as_str().to_ascii_lowercase());
    let without_region: Vec<String> = names.filter(|name| !name.contains('/')).collect();
    let message = "maintenance.window.timeZone must be an IANA name such as Europe/Berlin or UTC";
    of_new_value(&format!("self.contains('/') || self.lowerAscii() in {}", json!(without_region)), message)
}

pub(super) fn setting_names() -> Value {
    let message = "config lists a setting that is unknown or cannot be set here: check its spelling, and use memory.max for maxmemory, memory.policy for maxmemory-policy, auth for requirepass, and storage for appendonly and save";
    of_new_keys(&format!("key.lowerAscii() in {}", json!(Vec::from_iter(SETTING_NAMES.lines()))), message)
}

/// With `optionalOldSelf`, the rule also applies to a new resource or field.
fn of_new_value(rule: &str, message: &str) -> Value {
    let rule = format!("oldSelf.hasValue() && oldSelf.value() == self || {rule}");
    json!({"rule": rule, "message": message, "optionalOldSelf": true})
}

fn of_new_keys(rule: &str, message: &str) -> Value {
    let of_all = format!("self.all(key, oldSelf.hasValue() && key in oldSelf.value() || {rule})");
    // A message expression cannot read an optional `oldSelf`, so it may name a key that was stored already.
    let with_key = format!("self.filter(key, !({rule}))[0] + {}", json!(format!(": {message}")));
    json!({"rule": of_all, "message": message, "messageExpression": with_key, "optionalOldSelf": true})
}
