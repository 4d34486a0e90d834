//! Reads and edits rows as MessagePack values.
//!
//! In both formats, a row is one version byte and one value. A struct is an array of its fields, a
//! newtype is its content, a variant without data is its name, and any other variant is a map with
//! one entry.

use bytes::Bytes;
use rmpv::Value;

use super::{Result, RowError::Malformed};

/// The version byte of all rows that do not belong to an entity, and of rows that are not structs
/// or enums.
pub(super) const PLAIN_VERSION: u8 = 1;

/// Decodes a row without its version byte.
pub(super) fn decode(row: &[u8]) -> Result<Value> {
    read(row.get(1..).ok_or(Malformed)?)
}

/// Decodes a value that has no version byte.
pub(super) fn read(mut bytes: &[u8]) -> Result<Value> {
    let value = read_prefix(&mut bytes)?;
    if bytes.is_empty() { Ok(value) } else { Err(Malformed) }
}

/// Decodes the value at the start of `bytes`, and advances `bytes` past it.
pub(super) fn read_prefix(bytes: &mut &[u8]) -> Result<Value> {
    rmpv::decode::read_value(bytes).map_err(|_| Malformed)
}

/// Encodes `value` after `prefix`.
pub(super) fn write(prefix: &[u8], value: &Value) -> Vec<u8> {
    let mut bytes = prefix.to_vec();
    rmpv::encode::write_value(&mut bytes, value).expect("writing to a vector cannot fail");
    bytes
}

/// Encodes a row that has [`PLAIN_VERSION`].
pub(super) fn encode(value: &Value) -> Bytes {
    write(&[PLAIN_VERSION], value).into()
}

/// Encodes a struct in an entity, whose version is its number of fields.
pub(super) fn encode_struct(value: &Value) -> Bytes {
    let fields = value.as_array().map_or(1, Vec::len);
    write(&[u8::try_from(fields).expect("no struct has more than 255 fields")], value).into()
}

/// Encodes a variant in an entity, whose version is its position among `names`, starting at 1.
pub(super) fn encode_variant(names: &[&str], name: &str, data: Option<Value>) -> Result<Bytes> {
    let (version, _) = (1..).zip(names).find(|(_, it)| **it == name).ok_or(Malformed)?;
    let value = data.map_or_else(|| name.into(), |data| Value::Map(vec![(name.into(), data)]));
    Ok(write(&[version], &value).into())
}

/// Edits a struct in an entity that has `count` fields in format 1.
pub(super) fn edit_struct(
    row: &[u8],
    count: usize,
    edit: impl FnOnce(&mut Vec<Value>) -> Result<()>,
) -> Result<Bytes> {
    let mut value = decode(row)?;
    edit(value.fields(count)?)?;
    Ok(encode_struct(&value))
}

/// Builds a struct or a list from values of different types.
macro_rules! array {
    ($($field:expr),* $(,)?) => {
        rmpv::Value::Array(vec![$(rmpv::Value::from($field)),*])
    };
}
pub(super) use array;

/// Access to a value that fails if the value has another shape.
pub(super) trait Shape {
    /// Returns the fields of a struct that has exactly `count` fields.
    fn fields(&mut self, count: usize) -> Result<&mut Vec<Value>>;
    /// Returns the items of a list, or the fields of a struct whose last fields are optional.
    fn items(&mut self) -> Result<&mut Vec<Value>>;
    fn unsigned(&self) -> Result<u64>;
    fn signed(&self) -> Result<i64>;
    fn flag(&self) -> Result<bool>;
    fn text(&self) -> Result<&str>;
    fn binary(&self) -> Result<&[u8]>;
    /// Returns the name and the data of a variant.
    fn into_variant(self) -> Result<(String, Option<Value>)>;
}

impl Shape for Value {
    fn fields(&mut self, count: usize) -> Result<&mut Vec<Value>> {
        self.items().ok().filter(|fields| fields.len() == count).ok_or(Malformed)
    }

    fn items(&mut self) -> Result<&mut Vec<Value>> {
        if let Self::Array(items) = self { Ok(items) } else { Err(Malformed) }
    }

    fn unsigned(&self) -> Result<u64> {
        self.as_u64().ok_or(Malformed)
    }

    fn signed(&self) -> Result<i64> {
        self.as_i64().ok_or(Malformed)
    }

    fn flag(&self) -> Result<bool> {
        self.as_bool().ok_or(Malformed)
    }

    fn text(&self) -> Result<&str> {
        self.as_str().ok_or(Malformed)
    }

    fn binary(&self) -> Result<&[u8]> {
        self.as_slice().ok_or(Malformed)
    }

    fn into_variant(self) -> Result<(String, Option<Value>)> {
        let Self::Map(entries) = self else { return Ok((self.text()?.to_owned(), None)) };
        let [(name, data)] = <[_; 1]>::try_from(entries).map_err(|_| Malformed)?;
        Ok((name.text()?.to_owned(), Some(data)))
    }
}
