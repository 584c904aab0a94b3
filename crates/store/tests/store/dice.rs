//! Reproducible random numbers for tests.

/// Returns a small xorshift generator, so that a failure can be reproduced from its seed.
pub fn seeded_rng(seed: u64) -> impl FnMut() -> u64 {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    }
}
