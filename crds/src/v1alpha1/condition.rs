//! Schemas of the common status fields: conditions, the observed generation and timestamps.

use schemars::{Schema, SchemaGenerator, json_schema};

/// Value of `observedGeneration` before the first reconciliation. Tools such as kstatus, Flux and
/// `helm --wait` then report the object as in progress.
pub const NEVER_OBSERVED: i64 = -1;

/// Maximum length of a condition message in characters. The API server rejects a status that
/// exceeds it.
pub const MAX_CONDITION_MESSAGE_LEN: usize = 32_768;

/// Returns [`NEVER_OBSERVED`], for use as a serde default.
pub(crate) fn default_observed_generation() -> i64 {
    NEVER_OBSERVED
}

/// Returns the schema of `conditions`: standard `meta/v1` Conditions, keyed by type, with the usual
/// bounds.
pub(crate) fn conditions_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": 24,
        "x-kubernetes-list-type": "map",
        "x-kubernetes-list-map-keys": ["type"],
        "items": {
            "type": "object",
            "required": ["lastTransitionTime", "message", "reason", "status", "type"],
            "properties": {
                "type": {
                    "description": "The aspect of the object that this condition describes.",
                    "type": "string",
                    "maxLength": 316,
                },
                "status": {
                    "description": "Status of the condition: True, False or Unknown.",
                    "type": "string",
                    "enum": ["True", "False", "Unknown"],
                },
                "reason": {
                    "description": "Stable, machine-readable reason in CamelCase.",
                    "type": "string",
                    "minLength": 1,
                    "maxLength": 1024,
                },
                "message": {
                    "description": "Human-readable explanation.",
                    "type": "string",
                    "maxLength": MAX_CONDITION_MESSAGE_LEN,
                },
                "lastTransitionTime": {
                    "description": "When `status` last changed.",
                    "type": "string",
                    "format": "date-time",
                },
                "observedGeneration": {
                    "description": "`metadata.generation` this condition was computed for.",
                    "type": "integer",
                    "format": "int64",
                    "minimum": 0,
                    "maximum": MAX_GENERATION,
                },
            },
        },
    })
}

/// Returns the schema of `observedGeneration`.
pub(crate) fn observed_generation_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "integer",
        "format": "int64",
        "minimum": NEVER_OBSERVED,
        "maximum": MAX_GENERATION,
    })
}

/// Returns the schema of a timestamp.
pub(crate) fn date_time_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "format": "date-time" })
}

/// Maximum value of `observedGeneration`. JSON numbers lose integer precision above this value.
const MAX_GENERATION: i64 = (1 << 53) - 1;
