//! JSON encodings and schemas of values that occur in several types.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use heliograph_cluster_api::{RecoveryCode, model::Priority};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use utoipa::{
    ToSchema,
    openapi::{ObjectBuilder, Type, schema::SchemaType},
};

/// The priority of a message. Messages with a higher priority are delivered first.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(remote = "Priority", rename_all = "lowercase")]
#[schema(as = Priority)]
pub(crate) enum PriorityName {
    Low,
    Normal,
    High,
    Urgent,
}

/// Returns the schema of a priority that a sender chooses.
pub(crate) fn any_priority() -> ObjectBuilder {
    ObjectBuilder::new()
        .schema_type(SchemaType::from_iter([Type::String, Type::Number, Type::Null]))
        .description(Some(
            "`low`, `normal`, `high`, `urgent`, or 0 to 3. Other values are mapped to the nearest \
             priority. The default is `normal`.",
        ))
        .examples(["high"])
}

/// Returns the schema of the priority of a received message, given by name or by number.
pub(crate) fn exact_priority() -> ObjectBuilder {
    ObjectBuilder::new()
        .schema_type(SchemaType::from_iter([Type::String, Type::Integer]))
        .description(Some("The `priority` of the message, or its number from 0 to 3."))
        .pattern(Some("^(low|normal|high|urgent|[0-3])$"))
        .minimum(Some(0))
        .maximum(Some(3))
}

pub(crate) fn to_base64<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
    STANDARD.encode(bytes).serialize(out)
}

pub(crate) fn from_base64<'de, D: Deserializer<'de>>(input: D) -> Result<Bytes, D::Error> {
    STANDARD.decode(String::deserialize(input)?).map(Bytes::from).map_err(D::Error::custom)
}

pub(crate) fn optional_base64<S: Serializer>(
    bytes: &Option<Vec<u8>>,
    out: S,
) -> Result<S::Ok, S::Error> {
    bytes.as_ref().map(|bytes| STANDARD.encode(bytes)).serialize(out)
}

/// Writes a time to live in whole seconds. The gateway rejects 0, so the minimum is 1.
pub(crate) fn ttl_seconds<S: Serializer>(
    ttl: &Option<Duration>,
    out: S,
) -> Result<S::Ok, S::Error> {
    ttl.map(|ttl| ttl.as_secs().max(1)).serialize(out)
}

pub(crate) fn recovery_code<S: Serializer>(code: &RecoveryCode, out: S) -> Result<S::Ok, S::Error> {
    code.expose().serialize(out)
}

pub(crate) fn optional_recovery_code<S: Serializer>(
    code: &Option<RecoveryCode>,
    out: S,
) -> Result<S::Ok, S::Error> {
    code.as_ref().map(RecoveryCode::expose).serialize(out)
}

pub(crate) fn is_false(value: &bool) -> bool {
    !value
}
