//! Query cursors, a Heliograph extension with which a client pages through all matching records.

use std::str::FromStr;

use crate::{ParsePrintableError, printable};

const PREFIX: &str = "mocursor0";

/// An opaque position in the results of a query. Only the server that issued it can decode it.
#[derive(Clone, Copy, PartialEq, Eq, derive_more::Debug, derive_more::Display)]
#[debug("Cursor(…)")]
#[display("{}", printable::encode(PREFIX, &self.0))]
pub struct Cursor(pub [u8; Self::BYTES]);

impl Cursor {
    /// Size of an encoded cursor.
    pub const BYTES: usize = 80;
    /// The position before the newest record.
    pub const START: Self = Self([0; Self::BYTES]);
}

impl FromStr for Cursor {
    type Err = ParsePrintableError;

    fn from_str(text: &str) -> Result<Self, ParsePrintableError> {
        printable::decode(PREFIX, text).map(Self)
    }
}
