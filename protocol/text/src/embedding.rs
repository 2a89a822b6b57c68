//! Computes an embedding from the sums that an encoder's proof states.

/// Name of the file with an embedding model's settings, present only if they are not the defaults.
pub const SETTINGS_FILE: &str = "sentence.json";
/// The L2 length to which the integer norm scales a token's state.
const NORM_UNIT: f64 = 32_000.0;

/// The public formula of one model.
pub struct EmbeddingFormula<'a> {
    /// The last norm's gain, as the bits of `f32` values.
    pub gain_bits: &'a [u32],
    /// The last norm's bias, likewise.
    pub bias_bits: &'a [u32],
    /// Whether the mean over tokens is divided by its L2 length.
    pub normalises: bool,
}

impl EmbeddingFormula<'_> {
    /// Returns the embedding of a text of `tokens` tokens, whose states add up to `sums`.
    #[must_use]
    pub fn apply(&self, sums: &[i64], tokens: usize) -> Vec<f32> {
        let unit = (sums.len() as f64).sqrt() / NORM_UNIT / tokens.max(1) as f64;
        let real = |bits: &u32| f64::from(f32::from_bits(*bits));
        let channels = sums.iter().zip(self.gain_bits).zip(self.bias_bits);
        let mean: Vec<f64> = channels
            .map(|((&sum, gain), bias)| sum as f64 * unit * real(gain) + real(bias))
            .collect();
        let length = if self.normalises {
            mean.iter().map(|v| v * v).sum::<f64>().sqrt().max(1e-12)
        } else {
            1.0
        };
        mean.iter().map(|v| (v / length) as f32).collect()
    }
}
