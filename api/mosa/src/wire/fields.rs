//! JSON objects from clients: each field is judged by itself and named when it is wrong.

use std::borrow::Cow;

use heliograph_cluster_api::model::{DeviceId, IdError, MAX_MESSAGE_ID_BYTES, MessageId, Priority};
use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};
use serde_json::value::RawValue;

use heliograph_server::{FieldError, Problem, exact_integer};

use crate::codes;

/// Fields of one object; a phone sends below ten.
const MAX_FIELDS: usize = 256;

/// A JSON object whose values are not yet parsed.
#[derive(Debug)]
pub(crate) struct JsonObject<'a>(Vec<(Cow<'a, str>, &'a RawValue)>);

impl<'de: 'a, 'a> Deserialize<'de> for JsonObject<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ObjectVisitor;
        impl<'de> Visitor<'de> for ObjectVisitor {
            type Value = JsonObject<'de>;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a JSON object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut fields = Vec::with_capacity(8);
                while let Some((CowStr(name), value)) =
                    map.next_entry::<CowStr<'de>, &RawValue>()?
                {
                    if fields.len() == MAX_FIELDS {
                        return Err(serde::de::Error::custom("too many fields"));
                    }
                    fields.push((name, value));
                }
                Ok(JsonObject(fields))
            }
        }
        deserializer.deserialize_map(ObjectVisitor)
    }
}

/// A string, borrowed where it has no escapes.
#[derive(Deserialize)]
#[serde(transparent)]
struct CowStr<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'a> JsonObject<'a> {
    /// Parses a body.
    pub(crate) fn parse(bytes: &'a [u8]) -> Result<Self, Problem> {
        serde_json::from_slice(bytes).map_err(|error| {
            Problem::from(codes::BAD_JSON).detail(format!(
                "Send one JSON object in UTF-8; line {}, column {} is not.",
                error.line(),
                error.column()
            ))
        })
    }

    /// All fields.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&str, &'a RawValue)> {
        self.0.iter().map(|(name, value)| (name.as_ref(), *value))
    }

    /// A field's value; the last one where it comes twice; `null` is absent.
    fn get(&self, name: &str) -> Option<&'a RawValue> {
        let (_, value) = self.0.iter().rev().find(|(key, _)| key == name)?;
        (value.get() != "null").then_some(*value)
    }

    /// Whether the field is there.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// An optional field of any type that serde knows. `expected` says what it must be.
    pub(crate) fn optional<T: Deserialize<'a>>(
        &self,
        name: &'static str,
        expected: &'static str,
    ) -> Result<Option<T>, FieldError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        serde_json::from_str(value.get())
            .map(Some)
            .map_err(|_| field_error(name, "wrong_type", expected))
    }

    /// An optional whole number. JSON knows one kind of numbers: 7.0 is one, and some languages write it so.
    pub(crate) fn integer<T: TryFrom<u64>>(
        &self,
        name: &'static str,
        expected: &'static str,
    ) -> Result<Option<T>, FieldError> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let text = value.get();
        let number =
            text.parse().ok().or_else(|| u64::try_from(exact_integer(text.parse().ok()?)?).ok());
        let number = number.and_then(|number| T::try_from(number).ok());
        number.map(Some).ok_or_else(|| field_error(name, "wrong_type", expected))
    }

    /// An optional string.
    pub(crate) fn string(&self, name: &'static str) -> Result<Option<Cow<'a, str>>, FieldError> {
        Ok(self.optional::<CowStr<'a>>(name, "must be a string")?.map(|text| text.0))
    }

    /// A string that must be there.
    pub(crate) fn required_string(&self, name: &'static str) -> Result<Cow<'a, str>, FieldError> {
        self.string(name)?.ok_or_else(|| missing_field(name))
    }

    /// A device id that must be there.
    pub(crate) fn device_id(&self, name: &'static str) -> Result<DeviceId, FieldError> {
        parse_device_id(name, &self.required_string(name)?)
    }

    /// A message id, if there is one.
    pub(crate) fn message_id(&self, name: &'static str) -> Result<Option<MessageId>, FieldError> {
        self.string(name)?.map(|text| parse_message_id(name, &text)).transpose()
    }

    /// A priority that we have told, as word, number, or number in a string.
    pub(crate) fn strict_priority(&self, name: &'static str) -> Result<Priority, FieldError> {
        let value = self.get(name).map_or("", |value| value.get().trim_matches('"'));
        let is_level =
            |number: &f64| exact_integer(*number).is_some_and(|level| (0..=3).contains(&level));
        let number = || value.parse().ok().filter(is_level).map(priority_from_number);
        parse_priority(value).or_else(number).ok_or_else(|| {
            field_error(name, "unknown_value", "must be low, normal, high or urgent, or 0 to 3")
        })
    }

    /// A priority as word, number, or number in a string: the nearest that we have. Normal where there is none.
    pub(crate) fn lenient_priority(&self, name: &'static str) -> Result<Priority, FieldError> {
        let Some(value) = self.get(name) else { return Ok(Priority::default()) };
        let nearest = match serde_json::from_str::<CowStr<'_>>(value.get()) {
            Ok(CowStr(word)) => nearest_priority(&word),
            Err(_) => value.get().parse().ok().map(priority_from_number),
        };
        nearest.ok_or_else(|| field_error(name, "wrong_type", "must be a word or a number"))
    }
}

/// The priority that somebody's word or number comes nearest to.
fn nearest_priority(text: &str) -> Option<Priority> {
    let matches_any = |words: &[&str]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
    let number = || text.trim().parse().ok().map(priority_from_number);
    Some(match parse_priority(text).or_else(number) {
        Some(priority) => priority,
        None if matches_any(&["critical", "emergency", "highest", "immediate"]) => Priority::Urgent,
        None if matches_any(&["important"]) => Priority::High,
        None if matches_any(&["lowest", "background", "bulk"]) => Priority::Low,
        None => Priority::Normal,
    })
}

fn priority_from_number(number: f64) -> Priority {
    Priority::ALL[3 - number.clamp(0.0, 3.0).round() as usize]
}

/// A priority from a word or digit.
pub(crate) fn parse_priority(text: &str) -> Option<Priority> {
    Priority::ALL.into_iter().find(|priority| {
        text.eq_ignore_ascii_case(priority.name())
            || text.as_bytes() == [b'0' + priority.level()].as_slice()
    })
}

/// A device id from text.
pub(crate) fn parse_device_id(name: &'static str, text: &str) -> Result<DeviceId, FieldError> {
    DeviceId::new(text).map_err(|error| id_error(name, error))
}

/// A message id from text.
pub(crate) fn parse_message_id(name: &'static str, text: &str) -> Result<MessageId, FieldError> {
    // There is to be room for a mark.
    if text.len() > MAX_MESSAGE_ID_BYTES {
        return Err(id_error(name, IdError::TooLong { max_bytes: MAX_MESSAGE_ID_BYTES }));
    }
    parse_delivered_message_id(name, text)
}

/// The id under which a mailbox shows a message, perhaps with a mark.
pub(crate) fn parse_delivered_message_id(
    name: &'static str,
    text: &str,
) -> Result<MessageId, FieldError> {
    MessageId::new(text).map_err(|error| id_error(name, error))
}

fn id_error(name: &'static str, error: IdError) -> FieldError {
    let code = match error {
        IdError::TooLong { .. } => "too_long",
        IdError::Empty | IdError::ControlCharacter => "invalid",
    };
    FieldError { field: name, code, detail: error.to_string().into() }
}

/// A field error.
pub(crate) fn field_error(
    name: &'static str,
    code: &'static str,
    detail: impl Into<Cow<'static, str>>,
) -> FieldError {
    FieldError { field: name, code, detail: detail.into() }
}

/// The error of a field that must be there.
pub(crate) fn missing_field(name: &'static str) -> FieldError {
    field_error(name, "missing", "must be present")
}

/// Gathers the errors of all fields, so that a client learns of all at once.
#[derive(Debug, Default)]
pub(crate) struct FieldErrors(Vec<FieldError>);

impl FieldErrors {
    /// The value, or `None` with its error noted.
    pub(crate) fn check<T>(&mut self, result: Result<T, FieldError>) -> Option<T> {
        result.map_err(|error| self.0.push(error)).ok()
    }

    /// Notes an error.
    pub(crate) fn push(&mut self, error: FieldError) {
        self.0.push(error);
    }

    /// The problem, when there were errors.
    pub(crate) fn finish(self) -> Result<(), Problem> {
        if self.0.is_empty() { Ok(()) } else { Err(self.0.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integer_fields_accept_floats_without_fraction() {
        let read = |text: &str| {
            let body = format!("{{\"n\": {text}}}");
            let object = JsonObject::parse(body.as_bytes()).unwrap();
            object.integer::<u32>("n", "must be a whole number")
        };
        for text in ["7", "7.0", "7e0", "0.7e1"] {
            assert_eq!(read(text).unwrap(), Some(7), "{text}");
        }
        assert_eq!(read("null").unwrap(), None);
        for text in ["7.5", "-7", "-7.0", "4294967296", "4294967296.0", "1e300", "\"7\"", "true"] {
            assert_eq!(read(text).unwrap_err().code, "wrong_type", "{text}");
        }
        let object = JsonObject::parse(b"{\"p\": 2.0, \"q\": 4.0}").unwrap();
        assert_eq!(object.strict_priority("p").unwrap(), Priority::High);
        assert!(object.strict_priority("q").is_err());
    }
}
