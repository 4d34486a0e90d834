//! How many fields or variants a type has: what its readers know.

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error as _, IgnoredAny, Visitor, value::Error},
    forward_to_deserialize_any,
};

/// What can be added to a type, and how much of it there is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SchemaVersion {
    /// Nothing: it is a number, a text, a list.
    Opaque,
    /// Fields.
    Fields(usize),
    /// Variants, by name.
    Variants(&'static [&'static str]),
}

impl SchemaVersion {
    /// The shape of `T`, as it asks a deserializer for it.
    pub(super) fn of<T: DeserializeOwned>() -> Self {
        let mut schema = Self::Opaque;
        // It always fails: there is nothing to be read.
        let _ = T::deserialize(SchemaProbe(&mut schema));
        schema
    }

    /// How much of it one must know to read everything of the type.
    pub(super) fn latest(self) -> usize {
        match self {
            Self::Opaque => 1,
            Self::Fields(fields) => fields.max(1),
            Self::Variants(names) => names.len().max(1),
        }
    }

    /// How much of it one must know to read this value, which is MessagePack.
    pub(super) fn required_for(self, value: &[u8]) -> usize {
        let Self::Variants(names) = self else { return self.latest() };
        /// A map of one entry, which is how a variant with something in it begins.
        const MAP_OF_ONE: u8 = 0x81;
        let name = value.strip_prefix(&[MAP_OF_ONE]).unwrap_or(value);
        let name = String::deserialize(&mut rmp_serde::Deserializer::new(name));
        let index = name.ok().and_then(|name| names.iter().position(|variant| *variant == name));
        index.map_or(names.len(), |index| index + 1)
    }

    /// The value, which is MessagePack, without all fields but the first ones.
    pub(super) fn truncate_fields(self, value: &[u8], fields: usize) -> Option<Vec<u8>> {
        let Self::Fields(_) = self else { return None };
        let (header, elements) = match value.split_first()? {
            (0x90..=0x9f, elements) => (vec![0x90 | u8::try_from(fields).ok()?], elements),
            // More than 15.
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

/// Notes what a type asks for, and gives it nothing.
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
