//! TODO: describe this module.

pub(crate) mod failure;
pub(crate) mod storage_id;
