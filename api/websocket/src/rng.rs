//! Fast non-cryptographic random numbers for jitter, nonces and frame masks.

/// A SplitMix64 generator (Steele, Lea, Flood 2014). Its state is only 8 bytes, so each connection
/// can own one. Do not use it for keys.
#[derive(Debug, Clone)]
pub struct FastRng(u64);

impl FastRng {
    /// Creates a generator seeded by the operating system.
    pub fn from_os_rng() -> Self {
        let mut seed = [0; 8];
        getrandom::fill(&mut seed).expect("the OS random number generator should be available");
        Self(u64::from_le_bytes(seed))
    }

    /// Returns the next random number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// Creates a new generator seeded from this one.
    pub fn fork(&mut self) -> Self {
        Self(self.next_u64())
    }

    /// Returns a random number in `low..=high`.
    pub fn next_in_range(&mut self, low: u64, high: u64) -> u64 {
        let width = high.saturating_sub(low).saturating_add(1);
        low + if width == 0 { self.next_u64() } else { self.next_u64() % width }
    }
}
