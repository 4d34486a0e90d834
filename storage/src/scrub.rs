//! The result type shared by all scrubbers, which verify stored data in small steps.

/// Result of one scrub step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStep {
    /// Approximate number of bytes read.
    pub bytes: u64,
    /// Number of corrupt locations found.
    pub corruptions: u32,
    /// Whether this scrub step reached the end of the stored data. The next step then starts again
    /// from the beginning.
    pub is_last: bool,
}
