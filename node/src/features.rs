//! The protocols that a build can omit.
//!
//! Each has a Cargo feature, a configuration section and a command with the same name.

/// Returns `true` if `name` is the Cargo feature of a protocol that this build omits.
pub(crate) fn is_omitted(name: &str) -> bool {
    let features = [("mesh", cfg!(feature = "mesh")), ("mosaic", cfg!(feature = "mosaic"))];
    features.contains(&(name, false))
}
