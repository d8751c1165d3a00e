//! Settings by the names of `CONFIG SET`.

use schemars::{Schema, SchemaGenerator, json_schema};

/// How many there may be, and how long a value.
const SETTINGS_MAX: usize = 128;
const VALUE_LENGTH_MAX: usize = 1_024;

/// Which names there are, members know. The operator asks their code.
pub(super) fn settings(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "additionalProperties": { "x-kubernetes-int-or-string": true, "maxLength": VALUE_LENGTH_MAX },
        "maxProperties": SETTINGS_MAX,
    })
}
