//! The generator of `math.random`. It is Redis's, `rand48`, so a seed gives the same numbers.
//!
//! Pure.

/// The state of the generator; only the low 48 bits matter.
#[derive(Debug)]
pub(super) struct Rand48(pub(super) u64);

impl Rand48 {
    /// As after `math.randomseed`, which takes the low 32 bits of the whole part.
    #[expect(clippy::cast_possible_truncation, reason = "Lua truncates too")]
    pub(super) fn seeded(seed: f64) -> Self {
        Self((seed as i64).cast_unsigned() << 16 | 0x330e)
    }

    /// The next number, from 0 to below 1.
    pub(super) fn fraction(&mut self) -> f64 {
        const MAX: u64 = (1 << 31) - 1;
        self.0 = self.0.wrapping_mul(0x0005_deec_e66d).wrapping_add(11);
        (((self.0 >> 17) & MAX) % MAX) as f64 / MAX as f64
    }
}
