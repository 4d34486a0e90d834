//! Derives a row type's schema version from its number of fields or variants.

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error as _, IgnoredAny, Visitor, value::Error},
    forward_to_deserialize_any,
};

/// The fields or variants of a type, whose number is its schema version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SchemaVersion {
    /// A type that cannot be extended, such as a number, string or list.
    Opaque,
    /// A struct with this number of fields.
    Fields(usize),
    /// An enum with these variant names.
    Variants(&'static [&'static str]),
}

impl SchemaVersion {
    /// Returns the schema of `T` by inspecting its `Deserialize` implementation.
    pub(super) fn of<T: DeserializeOwned>() -> Self {
        let mut schema = Self::Opaque;
        // `SchemaProbe` only records the type's fields or variants and supplies no data.
        // Deserialization therefore always fails, and the error is ignored.
        let _ = T::deserialize(SchemaProbe(&mut schema));
        schema
    }

    /// Returns the schema version that is needed to decode every value of the type.
    pub(super) fn latest(self) -> usize {
        match self {
            Self::Opaque => 1,
            Self::Fields(fields) => fields.max(1),
            Self::Variants(names) => names.len().max(1),
        }
    }

    /// Returns the schema version that is needed to decode this MessagePack value.
    pub(super) fn required_for(self, value: &[u8]) -> usize {
        let Self::Variants(names) = self else { return self.latest() };
        /// The MessagePack marker for a map with one entry, which starts an enum variant that has
        /// data.
        const MAP_OF_ONE: u8 = 0x81;
        let name = value.strip_prefix(&[MAP_OF_ONE]).unwrap_or(value);
        let name = String::deserialize(&mut rmp_serde::Deserializer::new(name));
        let index = name.ok().and_then(|name| names.iter().position(|variant| *variant == name));
        index.map_or(names.len(), |index| index + 1)
    }

    /// Truncates a MessagePack struct to its first `fields` fields.
    pub(super) fn truncate_fields(self, value: &[u8], fields: usize) -> Option<Vec<u8>> {
        let Self::Fields(_) = self else { return None };
        let (header, elements) = match value.split_first()? {
            (0x90..=0x9f, elements) => (vec![0x90 | u8::try_from(fields).ok()?], elements),
            // Arrays with more than 15 elements have a 16-bit length.
            (0xdc, tail) => {
                let [high, low] = u16::try_from(fields).ok()?.to_be_bytes();
                (vec![0xdc, high, low], tail.get(2..)?)
            }
            _ => return None,
        };
        let mut deserializer = rmp_serde::Deserializer::new(elements);
        for _ in 0..fields {
            IgnoredAny::deserialize(&mut deserializer).ok()?;
        }
        let retained_len = elements.len() - deserializer.get_ref().len();
        Some([&header[..], &elements[..retained_len]].concat())
    }
}

/// A deserializer that records a type's fields or variants and then fails.
struct SchemaProbe<'a>(&'a mut SchemaVersion);

impl<'de> Deserializer<'de> for SchemaProbe<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(""))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        *self.0 = SchemaVersion::Fields(fields.len());
        self.deserialize_any(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        *self.0 = SchemaVersion::Fields(fields);
        self.deserialize_any(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        *self.0 = SchemaVersion::Variants(variants);
        self.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct seq tuple map identifier ignored_any
    }
}
