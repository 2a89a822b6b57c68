//! Selects the answers to audit. The selection depends on randomness that the auditor chose after
//! the log was fixed, so the operator cannot control it.

use obelysk_protocol::transcript::Digest;
use ring::digest::{Context, SHA256};
use std::collections::BTreeSet;

const DOMAIN_SEPARATOR: &[u8] = b"obelysk sample 1";

/// Returns `count` distinct entry numbers below `size`, or all of them if `count >= size`. `root`
/// and `size` are the log's Merkle root and its number of answers.
#[must_use]
pub fn sample(root: &Digest, size: u64, randomness: &[u8], count: u64) -> BTreeSet<u64> {
    if count >= size {
        return (0..size).collect();
    }
    // Rejection sampling: values from the last multiple of `size` upwards would cause modulo bias.
    let bound = u64::MAX - u64::MAX % size;
    let mut chosen = BTreeSet::new();
    for i in 0u64.. {
        if chosen.len() as u64 == count {
            break;
        }
        let mut hash = Context::new(&SHA256);
        [
            DOMAIN_SEPARATOR,
            root,
            &size.to_be_bytes(),
            &(randomness.len() as u64).to_be_bytes(),
            randomness,
            &i.to_be_bytes(),
        ]
        .iter()
        .for_each(|part| hash.update(part));
        let candidate = hash
            .finish()
            .as_ref()
            .first_chunk()
            .map_or(u64::MAX, |bytes| u64::from_be_bytes(*bytes));
        if candidate < bound {
            chosen.insert(candidate % size);
        }
    }
    chosen
}

/// Returns the smallest fraction of false answers that a sample of `count` detects with probability
/// 99 %.
#[must_use]
pub fn detectable_fraction(size: u64, count: u64) -> f64 {
    if count >= size {
        1.0 / size.max(1) as f64
    } else {
        // A sample misses a fraction `f` with probability at most `(1 - f)^count`. This solves
        // `(1 - f)^count = 0.01` for `f`.
        1.0 - 0.01f64.powf(1.0 / count.max(1) as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_distinct_uniform_and_depend_on_every_input() {
        let selected = sample(&[1; 32], 1000, b"dice", 50);
        assert!(selected.len() == 50 && selected.iter().all(|&n| n < 1000));
        assert_eq!(selected, sample(&[1; 32], 1000, b"dice", 50));
        let others = [
            sample(&[2; 32], 1000, b"dice", 50),
            sample(&[1; 32], 1001, b"dice", 50),
            sample(&[1; 32], 1000, b"dicf", 50),
        ];
        assert!(others.iter().all(|other| *other != selected));
        assert_eq!(
            sample(&[1; 32], 5, b"dice", 9)
                .into_iter()
                .collect::<Vec<_>>(),
            [0, 1, 2, 3, 4]
        );
        assert!(sample(&[1; 32], 0, b"dice", 9).is_empty());
        // In 1,000 samples of 5 out of 10, each number appears about 500 times.
        let mut counts = [0; 10];
        (0..1000u32).for_each(|i| {
            sample(&[3; 32], 10, &i.to_be_bytes(), 5)
                .into_iter()
                .for_each(|n| counts[n as usize] += 1)
        });
        assert!(
            counts.iter().all(|count| (430..570).contains(count)),
            "{counts:?}"
        );
    }

    #[test]
    fn detectable_fraction_matches_the_textbook_value() {
        assert!((detectable_fraction(1_000_000, 459) - 0.01).abs() < 1e-4);
    }
}
