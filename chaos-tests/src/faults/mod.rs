//! Fault injection. Every fault and its outcome is recorded in the history.
//!
//! * [`Fault`] lists all faults and recovery actions. [`Nemesis`] injects them and reports the
//!   outcome.
//! * [`disk`] builds and configures the preloaded library that injects disk errors.
//! * [`power_cut`] simulates power loss, and [`corruption`] corrupts the files of a stopped node.
//! * [`netfilter`] creates partitions inside a private network namespace.
//! * [`LinkProxies`] drop, delay and corrupt datagrams between nodes.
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
