//! What rmqtt-codec needs of its utilities: nothing.
//!
//! It depends on a crate of this name and uses none of it; that one brings regular expressions, which
//! nothing else here builds. `Cargo.toml` of the workspace puts this one in its place
//! (`[patch.crates-io]`). An rmqtt-codec that needs something of it does not compile.
