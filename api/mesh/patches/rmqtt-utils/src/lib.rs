//! An empty replacement for the `rmqtt-utils` crate.
//!
//! `rmqtt-codec` depends on `rmqtt-utils` but does not use it. The real crate pulls in a regular
//! expression library that nothing else in the workspace needs. The workspace `Cargo.toml`
//! substitutes this crate through `[patch.crates-io]`. The build fails if a later `rmqtt-codec`
//! starts to use the dependency.
