//! What is done to a cluster, written into the history.
//!
//! * [`Fault`] is the list of all that can be done; [`Nemesis`] does it, and says what came of it.
//! * [`disk`] builds the library that makes disks fail, and sets it for one node.
//! * [`power_cut`] cuts the power; [`corruption`] changes files of a node that does not run.
//! * [`netfilter`] drops packets in an own network namespace; [`LinkProxies`] are proxies that lose, delay
//!   and change them.
//! * [`clock`] makes wall clocks jump.

mod blobs;
pub mod clock;
mod connection_storm;
pub mod corruption;
pub mod disk;
mod fault;
mod impairment;
mod nemesis;
pub mod netfilter;
mod periodic;
pub mod power_cut;
mod proxy;

pub use self::{
    clock::FaultyClock,
    corruption::CorruptionKind,
    disk::FaultyDisk,
    fault::{Build, Fault, QuorumEffect},
    impairment::{DatagramPlan, Impairment},
    nemesis::{InjectionResult, Nemesis},
    power_cut::{PowerCutReport, UnsyncedWrites},
    proxy::{LinkProxies, LinkStats},
};
