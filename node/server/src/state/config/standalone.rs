//! The settings that only a standalone server's clients can change. In a cluster, the resource decides them.
//!
//! As in Redis, a change lasts until the process ends. The ring does not store it, so it can never override a flag.

use ringmaster_engine::Eviction;

use super::{Change, ValueType};
use crate::state::Shared;

const MEMORY: &str = "maxmemory";
const POLICY: &str = "maxmemory-policy";
const PASSWORD: &str = "requirepass";

/// `None` for any other setting.
pub(super) fn parse(shared: &Shared, name: &str, value: &str) -> Option<Result<Change, String>> {
    let (name, value) = match name {
        MEMORY => (MEMORY, ValueType::Bytes.read(value)),
        POLICY => (POLICY, policy(value).map(|policy| policy.name().to_owned())),
        // The next reload of the file would undo the change.
        PASSWORD if shared.acl.has_file() => {
            (PASSWORD, Err("change the user `default` in the configuration".to_owned()))
        }
        PASSWORD => (PASSWORD, Ok(value.to_owned())),
        _ => return None,
    };
    Some(value.map(|value| Change { name, value }))
}

/// Does nothing for any other setting.
pub(crate) fn apply(shared: &Shared, Change { name, value }: &Change) {
    match *name {
        MEMORY => {
            let bytes = super::number(value);
            *shared.memory_max_of_clients.lock() = Some(bytes);
            shared.engine.limits.set_memory_limit(bytes);
        }
        POLICY => policy(value).into_iter().for_each(|policy| shared.engine.limits.set_eviction(policy)),
        PASSWORD => shared.acl.set_passwords(Some(value.as_str()).filter(|password| !password.is_empty())),
        _ => {}
    }
}

fn policy(name: &str) -> Result<Eviction, String> {
    let unknown =
        || format!("argument(s) must be one of the following: {}", Eviction::ALL.map(Eviction::name).join(", "));
    Eviction::ALL.into_iter().find(|policy| policy.name().eq_ignore_ascii_case(name)).ok_or_else(unknown)
}
