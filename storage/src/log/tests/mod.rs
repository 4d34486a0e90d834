//! Tests of the segment log, mostly on a simulated disk that injects failures and power loss.

#[cfg(test)]
mod corruption;
#[cfg(test)]
mod crash;
#[cfg(test)]
mod format;
#[cfg(test)]
mod io_failure;
#[cfg(test)]
mod key_rotation;
#[cfg(test)]
#[cfg(test)]
mod segment_index;
#[cfg(test)]
pub(crate) mod sim_disk;
#[cfg(test)]
mod support;
