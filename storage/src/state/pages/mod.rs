//! Pages, which group adjacent rows into one encrypted value: their encoding, reading and writing.

pub(crate) mod page;
pub(crate) mod reader;
pub(crate) mod writer;
