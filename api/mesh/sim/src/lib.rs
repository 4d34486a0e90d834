//! A Meshtastic radio, simulated: for whoever has none, and for tests. It has the habits of firmware 2.7, bad ones too,
//! as far as a gateway on the Internet notices them.
//!
//! - `mqtt`: its client, byte for byte. `cable`: what it says to an application that does this for it. `line`: what the
//!   two have in common.
//! - `gateway`: what it takes from the Internet, and gives there.
//! - `node`: what a radio does with packets. `air`: what they take until others hear them.
//! - `radio`: all of it, as a function of what comes in and the time that goes by.
//! - `run`: the same on a socket.
//!
//! Meshtastic is a registered trademark of Meshtastic LLC; this is not their software.

mod client_api;
#[cfg(test)]
mod client_api_tests;
mod config;
mod driver;
mod gateway;
mod link;
mod medium;
mod mqtt;
mod node;
mod rng;
mod simulator;
#[cfg(test)]
mod simulator_tests;

pub use config::{RadioSimConfig, RadioSimConfigError};
pub use driver::{
    Duplex, InvalidMqttUrl, RadioSimHandle, RadioSimStartError, attach, listen, start,
};
pub use mqtt::ConnectRejection;
pub use node::SendTextError;
pub use simulator::{RadioSim, RadioSimEvent, Seed, TextFailure};
