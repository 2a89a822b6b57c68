//! Encodes a [`Decoding`] as 32-bit words. Each decoding has exactly one encoding.

use super::options::PARTS;
use super::{Decoding, DecodingError, DecodingOption, MAX_BIASED_TOKENS};
use crate::circuit::Sampling;

/// The number of this encoding. A new option needs none, because readers refuse an unknown one.
const VERSION: u32 = 1;

impl Decoding {
    /// Returns the encoding: its version, the temperature or 0, the halves of the seed, whether
    /// there are log-probabilities and how many, and then the options and the bias.
    #[must_use]
    pub fn to_words(&self) -> Vec<u32> {
        let temperature = self.sampling.map_or(0, |sampling| sampling.temperature);
        let seed = self.sampling.map_or(0, |sampling| sampling.seed);
        let mut pairs = vec![
            [VERSION, temperature],
            [seed as u32, (seed >> 32) as u32],
            self.top_logprobs.map_or([0; 2], |count| [1, count]),
        ];
        pairs.extend(self.rule_pairs());
        pairs.into_flattened()
    }

    /// Reads what [`Self::to_words`] wrote.
    ///
    /// # Errors
    /// The words have an unknown version, are not canonical, or have a value that is out of range.
    pub fn from_words(words: &[u32]) -> Result<Self, DecodingError> {
        let mut pairs = words.as_chunks().0.iter().copied();
        let mut next = || pairs.next().ok_or(DecodingError::Malformed);
        let [version, temperature] = next()?;
        if version != VERSION {
            return Err(DecodingError::Version(version));
        }
        let [low, high] = next()?;
        let seed = u64::from(low) | u64::from(high) << 32;
        let [has_logprobs, count] = next()?;
        let decoding = Self::read_rules(&mut pairs)?
            .with_sampling((temperature > 0).then_some(Sampling { temperature, seed }))
            .with_top_logprobs((has_logprobs == 1).then_some(count));
        let is_canonical = decoding.to_words() == words;
        is_canonical
            .then_some(decoding)
            .ok_or(DecodingError::Malformed)
    }

    /// Returns the numbers of options and of biased tokens, and then a pair for each.
    pub(crate) fn rule_pairs(&self) -> Vec<[u32; 2]> {
        let numbered = DecodingOption::ALL.iter().zip(1..);
        let options: Vec<[u32; 2]> = numbered
            .filter_map(|(&option, number)| Some([number, self.value(option)?.cast_unsigned()]))
            .collect();
        let mut pairs = vec![[options.len() as u32, self.biases.len() as u32]];
        pairs.extend(options);
        let biases = self.biases.iter();
        pairs.extend(biases.map(|&(id, bias)| [id, bias.cast_unsigned()]));
        pairs
    }

    /// Reads what [`Self::rule_pairs`] wrote. The caller checks that it is canonical.
    pub(crate) fn read_rules(
        pairs: &mut impl Iterator<Item = [u32; 2]>,
    ) -> Result<Self, DecodingError> {
        let mut next = || pairs.next().ok_or(DecodingError::Malformed);
        let [options, biases] = next()?.map(|count| count as usize);
        if options > DecodingOption::ALL.len() || biases > MAX_BIASED_TOKENS {
            return Err(DecodingError::Malformed);
        }
        let mut decoding = Self::default();
        for _ in 0..options {
            let [number, value] = next()?;
            let option = DecodingOption::ALL.get((number as usize).wrapping_sub(1));
            let option = *option.ok_or(DecodingError::Malformed)?;
            decoding = decoding.with_option(option, option.number(value.cast_signed()))?;
        }
        let bias = |[id, bias]: [u32; 2]| (id, f64::from(bias.cast_signed()) / f64::from(PARTS));
        let biases: Result<Vec<_>, _> = (0..biases).map(|_| next().map(bias)).collect();
        decoding.with_logit_bias(biases?)
    }
}
