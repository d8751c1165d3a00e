//! The schema of `spec.config`: server settings, by their `CONFIG SET` names.

use schemars::{Schema, SchemaGenerator, json_schema};

/// The limits on the number of settings and on the length of a value.
const SETTINGS_MAX: usize = 128;
const VALUE_LENGTH_MAX: usize = 1_024;

/// The operator checks the values with the members' own code.
pub(super) fn settings(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "additionalProperties": { "x-kubernetes-int-or-string": true, "maxLength": VALUE_LENGTH_MAX },
        "maxProperties": SETTINGS_MAX,
        "x-kubernetes-validations": [super::rules::setting_names()],
    })
}
