//! Crate-wide tests: the capacity model and format compatibility.

#[cfg(test)]
mod capacity;
#[cfg(test)]
pub(crate) mod fixtures;
pub(crate) mod samples;
