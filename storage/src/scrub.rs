//! The result type shared by all scrubbers, which verify stored data in small steps.

/// Result of one step of scrubbing, which reads stored data in the background to verify its
/// checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStep {
    /// Approximate number of bytes read.
    pub bytes: u64,
    /// Number of corrupt locations found.
    pub corruptions: u32,
    /// Whether this step of the background checksum verification reached the end of the stored
    /// data. If so, the next step starts again from the beginning.
    pub is_last: bool,
}
