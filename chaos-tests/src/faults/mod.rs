//! The kinds of faults, and the mechanisms that cause them.
//!
//! * [`Fault`] lists all faults and recovery actions.
//! * [`disk`] injects disk errors with a preloaded library, and creates small file systems.
//! * [`power_cut`] simulates power loss, and [`corruption`] corrupts the files of a stopped node.
//! * [`netfilter`] creates partitions inside a private network namespace.
//! * [`LinkProxies`] drop, delay and corrupt datagrams between nodes.
//! * [`Distances`] make the same proxies simulate distant regions.
//! * [`Guide`] lists the steps of each recovery guide.
//! * [`clock`] makes wall clocks jump.

mod attack;
pub mod clock;
pub mod corruption;
mod delay_queue;
pub mod disk;
mod distance;
mod fault;
mod guide;
mod impairment;
pub mod netfilter;
pub mod power_cut;
mod proxy;

pub use self::{
    attack::Attack,
    clock::FaultyClock,
    corruption::CorruptionKind,
    disk::{DiskSize, FaultyDisk, SmallDisk},
    distance::{Distance, DistancePreset, Distances},
    fault::{Build, Fault, QuorumEffect, SplitPhase},
    guide::{Action, GUIDE_NODES, Guide},
    impairment::{DatagramPlan, Impairment},
    power_cut::{PowerCutReport, UnsyncedWrites},
    proxy::{LinkProxies, LinkStats},
};
