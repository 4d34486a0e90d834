//! TODO: describe this module.

#[cfg(test)]
mod allocations;
#[cfg(test)]
mod capacity;
#[cfg(test)]
pub(crate) mod fixtures;
