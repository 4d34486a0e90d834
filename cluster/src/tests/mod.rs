//! Crate-wide tests: allocation budgets, the capacity model and format compatibility.

#[cfg(test)]
mod allocations;
#[cfg(test)]
mod capacity;
#[cfg(test)]
pub(crate) mod fixtures;
