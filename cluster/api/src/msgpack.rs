//! Decodes the MessagePack that `rmp_serde` writes for rows, log entries and requests.
//!
//! The decoder of `rmp_serde` lets the input choose the kind of each value. It therefore compiles
//! code for every kind of MessagePack value into every struct, enum and field name. This decoder
//! reads only the kind that the type expects, and leaves rare types to `rmp_serde`. For example, it
//! does not decode a `Vec<u8>` from a value that was encoded with `serde_bytes`.

use rmp::{Marker, decode as read};
pub use rmp_serde::decode::Error;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

/// Maximum nesting of arrays and maps. Valid data has about 10 levels. The limit keeps malformed
/// input for a recursive type from overflowing the stack.
const MAX_DEPTH: u32 = 128;

/// Decodes a value whose structs are arrays of fields. Ignores any bytes after the value.
///
/// # Errors
/// Returns [`Error::LengthMismatch`] if a struct has more fields than its type, and another
/// [`Error`] for any other input that does not match the type.
pub fn decode<'de, T: Deserialize<'de>>(input: &'de [u8]) -> Result<T, Error> {
    T::deserialize(&mut Decoder::<false> { input, remaining: 0, depth: 0 })
}

/// Like [`decode`], but a struct may also be a map from field names to values.
///
/// # Errors
/// Fails like [`decode`].
pub fn decode_named<'de, T: Deserialize<'de>>(input: &'de [u8]) -> Result<T, Error> {
    T::deserialize(&mut Decoder::<true> { input, remaining: 0, depth: 0 })
}

struct Decoder<'de, const NAMED: bool> {
    input: &'de [u8],
    /// The number of unread items in the innermost array or map.
    remaining: u32,
    depth: u32,
}

impl<'de, const NAMED: bool> Decoder<'de, NAMED> {
    fn peek(&self) -> Marker {
        self.input.first().map_or(Marker::Reserved, |byte| Marker::from_u8(*byte))
    }

    fn is_at_map(&self) -> bool {
        matches!(self.peek(), Marker::FixMap(_) | Marker::Map16 | Marker::Map32)
    }

    fn take(&mut self, len: u32) -> Result<&'de [u8], Error> {
        let taken = self.input.split_off(..len as usize);
        taken.ok_or_else(|| Error::InvalidDataRead(std::io::ErrorKind::UnexpectedEof.into()))
    }

    fn read_str(&mut self) -> Result<&'de str, Error> {
        let len = read::read_str_len(&mut self.input)?;
        Ok(str::from_utf8(self.take(len)?)?)
    }

    fn read_bin(&mut self) -> Result<&'de [u8], Error> {
        let len = read::read_bin_len(&mut self.input)?;
        self.take(len)
    }

    fn enter_array(&mut self) -> Result<u32, Error> {
        let len = read::read_array_len(&mut self.input)?;
        self.enter(len)
    }

    fn enter_map(&mut self) -> Result<u32, Error> {
        let len = read::read_map_len(&mut self.input)?;
        self.enter(len)
    }

    /// Starts an array or map of `len` items. Returns the argument for [`Self::leave`].
    fn enter(&mut self, len: u32) -> Result<u32, Error> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(Error::DepthLimitExceeded);
        }
        Ok(std::mem::replace(&mut self.remaining, len))
    }

    fn leave(&mut self, outer_remaining: u32) -> Result<(), Error> {
        self.depth -= 1;
        match std::mem::replace(&mut self.remaining, outer_remaining) {
            0 => Ok(()),
            unread => Err(Error::LengthMismatch(unread)),
        }
    }

    /// Starts an enum, which is a variant's name or a map from that name to the variant's content.
    /// Returns `true` if it is a map.
    fn enter_enum(&mut self) -> Result<bool, Error> {
        if !self.is_at_map() {
            return Ok(false);
        }
        match read::read_map_len(&mut self.input)? {
            1 => Ok(true),
            len => Err(Error::LengthMismatch(len)),
        }
    }
}

/// Implements methods of [`Deserializer`] with one expression.
macro_rules! methods {
    ($($name:ident)+ => |$this:ident, $visitor:ident| $body:expr) => {
        $(fn $name<V: Visitor<'de>>(self, $visitor: V) -> Result<V::Value, Error> {
            let $this = self;
            $body
        })+
    };
}

impl<'de, const NAMED: bool> Deserializer<'de> for &mut Decoder<'de, NAMED> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    methods!(deserialize_any deserialize_ignored_any deserialize_char deserialize_f32
        deserialize_f64
        => |this, visitor| rmp_serde::Deserializer::new(&mut this.input).deserialize_any(visitor));

    methods!(deserialize_bool
        => |this, visitor| visitor.visit_bool(read::read_bool(&mut this.input)?));

    methods!(deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
        => |this, visitor| visitor.visit_u64(read::read_int(&mut this.input)?));

    methods!(deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        => |this, visitor| visitor.visit_i64(read::read_int(&mut this.input)?));

    methods!(deserialize_identifier
        => |this, visitor| visitor.visit_borrowed_str(this.read_str()?));

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let bytes = self.read_bin()?.try_into().map_err(|_| Error::OutOfRange)?;
        visitor.visit_u128(u128::from_be_bytes(bytes))
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        rmp_serde::Deserializer::new(&mut self.input).deserialize_i128(visitor)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.peek() {
            Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
                visitor.visit_borrowed_str(self.read_str()?)
            }
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.peek() {
            Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => {
                visitor.visit_borrowed_bytes(self.read_bin()?)
            }
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.peek() != Marker::Null {
            return visitor.visit_some(self);
        }
        self.take(1)?;
        visitor.visit_none()
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        read::read_nil(&mut self.input)?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match read::read_marker(&mut self.input)? {
            Marker::FixArray(0) | Marker::Null => visitor.visit_unit(),
            marker => Err(Error::TypeMismatch(marker)),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let outer_remaining = self.enter_array()?;
        let value = visitor.visit_seq(Items(self))?;
        self.leave(outer_remaining)?;
        Ok(value)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let outer_remaining = self.enter_map()?;
        let value = visitor.visit_map(Items(self))?;
        self.leave(outer_remaining)?;
        Ok(value)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // `NAMED` is a constant, so `decode` compiles no code for field names.
        if NAMED && self.is_at_map() {
            return self.deserialize_map(visitor);
        }
        self.deserialize_seq(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let has_content = self.enter_enum()?;
        visitor.visit_enum(Variant { decoder: self, has_content })
    }
}

/// The items of the innermost array or map.
struct Items<'a, 'de, const NAMED: bool>(&'a mut Decoder<'de, NAMED>);

impl<'de, const NAMED: bool> SeqAccess<'de> for Items<'_, 'de, NAMED> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.0.remaining == 0 {
            return Ok(None);
        }
        self.0.remaining -= 1;
        Ok(Some(seed.deserialize(&mut *self.0)?))
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.0.remaining as usize)
    }
}

impl<'de, const NAMED: bool> MapAccess<'de> for Items<'_, 'de, NAMED> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.0)
    }
}

/// A variant of an enum.
struct Variant<'a, 'de, const NAMED: bool> {
    decoder: &'a mut Decoder<'de, NAMED>,
    has_content: bool,
}

impl<'a, 'de, const NAMED: bool> Variant<'a, 'de, NAMED> {
    fn content(self) -> Result<&'a mut Decoder<'de, NAMED>, Error> {
        if self.has_content { Ok(self.decoder) } else { Err(Error::TypeMismatch(Marker::Null)) }
    }
}

impl<'de, const NAMED: bool> EnumAccess<'de> for Variant<'_, 'de, NAMED> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(&mut *self.decoder)?, self))
    }
}

impl<'de, const NAMED: bool> VariantAccess<'de> for Variant<'_, 'de, NAMED> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        if self.has_content {
            read::read_nil(&mut self.decoder.input)?;
        }
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.content()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.content()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.content()?.deserialize_struct("", fields, visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

    use bytes::Bytes;
    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};

    use super::{Error, decode, decode_named};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Empty;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Value {
        Unit,
        Numbers(u8, u64, i64, u128, f64, bool),
        Text { text: String, letter: char, bytes: Bytes, array: [u8; 2] },
        Library(Duration, SocketAddr, (), Empty),
        Map(BTreeMap<u16, Option<Value>>),
        List(Vec<Value>),
    }

    fn sample() -> Value {
        let bytes = Bytes::from(vec![7; 300]);
        Value::List(vec![
            Value::Numbers(200, u64::MAX, i64::MIN, u128::MAX - 1, 0.5, true),
            Value::Text { text: "é".repeat(40), letter: 'é', bytes, array: [1, 255] },
            Value::Library(Duration::from_millis(1500), "[::1]:80".parse().unwrap(), (), Empty),
            Value::Map([(1, None), (300, Some(Value::Unit))].into()),
            Value::Unit,
        ])
    }

    #[test]
    fn values_round_trip_with_and_without_field_names() {
        let positional = rmp_serde::to_vec(&sample()).unwrap();
        let named = rmp_serde::to_vec_named(&sample()).unwrap();
        assert_eq!(decode::<Value>(&positional).unwrap(), sample());
        assert_eq!(decode_named::<Value>(&positional).unwrap(), sample());
        assert_eq!(decode_named::<Value>(&named).unwrap(), sample());
        assert!(decode::<Value>(&named).is_err());
    }

    #[test]
    fn truncated_input_is_rejected() {
        let bytes = rmp_serde::to_vec(&sample()).unwrap();
        assert!((0..bytes.len()).all(|len| decode::<Value>(&bytes[..len]).is_err()));
    }

    #[test]
    fn additional_field_is_a_length_mismatch() {
        let bytes = rmp_serde::to_vec(&[(1, 2, 3)]).unwrap();
        assert!(matches!(decode::<Vec<(u8, u8)>>(&bytes), Err(Error::LengthMismatch(_))));
    }

    #[test]
    fn deep_nesting_is_rejected() {
        let bytes = b"\x81\xa4List\x91".repeat(100_000);
        assert!(matches!(decode::<Value>(&bytes), Err(Error::DepthLimitExceeded)));
    }

    proptest! {
        #[test]
        fn corrupt_input_fails_or_decodes_as_in_rmp_serde(index: prop::sample::Index, byte: u8) {
            let mut bytes = rmp_serde::to_vec(&sample()).unwrap();
            *index.get_mut(&mut bytes) = byte;
            if let Ok(value) = decode::<Value>(&bytes) {
                // Compare the text, because a corrupt number can be NaN.
                let expected: Value = rmp_serde::from_slice(&bytes).unwrap();
                prop_assert_eq!(format!("{value:?}"), format!("{expected:?}"));
            }
        }
    }
}
