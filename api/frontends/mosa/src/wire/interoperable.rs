//! Checks that every common JSON parser can read a value.
//!
//! The gateway passes a sender's custom fields to the recipient unchanged. Some valid JSON makes
//! parsers fail, such as `1e999` or deeply nested arrays (RFC 8259, sections 6, 8.2 and 9). One
//! such field would keep the recipient from reading any message in the same response.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// Maximum nesting of arrays and objects. The lowest default limit among common parsers is 64
/// (.NET), and a response adds levels of its own.
pub(crate) const MAX_DEPTH: u8 = 32;

/// Returns `true` if all numbers in `value` fit a 64-bit float, all strings are valid Unicode, and
/// the nesting is at most [`MAX_DEPTH`] levels deep.
pub(crate) fn is_interoperable(value: &RawValue) -> bool {
    Check { remaining_depth: MAX_DEPTH }.deserialize(value).is_ok()
}

/// Visits a value without storing it. `serde_json` rejects the numbers and strings while it parses
/// them, so only the depth is checked here.
#[derive(Clone, Copy)]
struct Check {
    remaining_depth: u8,
}

impl Check {
    fn nested<E: Error>(self) -> Result<Self, E> {
        let remaining_depth = self.remaining_depth.checked_sub(1);
        Ok(Self { remaining_depth: remaining_depth.ok_or_else(|| E::custom("nested too deeply"))? })
    }
}

impl<'de> DeserializeSeed<'de> for Check {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Check {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let check = self.nested()?;
        while items.next_element_seed(check)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let check = self.nested()?;
        while fields.next_entry_seed(check, check)?.is_some() {}
        Ok(())
    }
}
