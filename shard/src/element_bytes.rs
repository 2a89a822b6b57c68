//! Converts long vectors of field elements to and from their canonical bytes. The encoding is that
//! of the protocol, whose functions handle one element at a time.

use obelysk_protocol::field::{M31, P, QM31};

const M31_BYTES: usize = size_of::<u32>();
const QM31_BYTES: usize = 4 * M31_BYTES;

/// Extends `out` by `count` encodings of `N` bytes, and returns them.
fn append<const N: usize>(out: &mut Vec<u8>, count: usize) -> &mut [[u8; N]] {
    let start = out.len();
    out.resize(start + count * N, 0);
    out[start..].as_chunks_mut().0
}

/// Appends extension elements.
pub fn put_elements(out: &mut Vec<u8>, values: &[QM31]) {
    for (bytes, value) in append::<QM31_BYTES>(out, values.len())
        .iter_mut()
        .zip(values)
    {
        let coordinates = value.to_m31_array().map(|x| x.0.to_le_bytes());
        bytes.copy_from_slice(coordinates.as_flattened());
    }
}

/// Appends one of the four base-field coordinates of each element.
///
/// # Panics
/// If `coordinate` is 4 or more.
pub fn put_coordinates(out: &mut Vec<u8>, values: &[QM31], coordinate: usize) {
    for (bytes, value) in append(out, values.len()).iter_mut().zip(values) {
        *bytes = value.to_m31_array()[coordinate].0.to_le_bytes();
    }
}

/// Returns whether the bytes are canonical encodings of base-field elements.
#[must_use]
pub fn are_canonical(bytes: &[u8]) -> bool {
    let (words, rest) = bytes.as_chunks::<M31_BYTES>();
    // Without an early exit, the loop is vectorised.
    let is_too_large =
        |found: bool, word: &[u8; M31_BYTES]| found | (u32::from_le_bytes(*word) >= P);
    rest.is_empty() && !words.iter().fold(false, is_too_large)
}

fn base_element(word: [u8; M31_BYTES]) -> M31 {
    M31::from_u32_unchecked(u32::from_le_bytes(word))
}

/// Decodes base-field elements, or returns `None` if the encoding is not canonical.
#[must_use]
pub fn base_elements(bytes: &[u8]) -> Option<Vec<M31>> {
    let words = bytes.as_chunks().0.iter().copied();
    are_canonical(bytes).then(|| words.map(base_element).collect())
}

/// Decodes extension elements, or returns `None` if the encoding is not canonical.
#[must_use]
pub fn elements(bytes: &[u8]) -> Option<Vec<QM31>> {
    let (groups, rest) = bytes.as_chunks::<M31_BYTES>().0.as_chunks::<4>();
    let element = |words: &[[u8; M31_BYTES]; 4]| QM31::from_m31_array(words.map(base_element));
    (rest.is_empty() && are_canonical(bytes)).then(|| groups.iter().map(element).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::verifier::bytes::{put_base, put_felts};

    fn sample() -> Vec<QM31> {
        let element = |i: u32| QM31::from_u32_unchecked(i, P - 1 - i, i << 20, 7);
        (0..37).map(element).collect()
    }

    #[test]
    fn encodings_equal_those_of_the_protocol() {
        let values = sample();
        let [mut actual, mut expected] = [vec![9], vec![9]];
        put_elements(&mut actual, &values);
        put_felts(&mut expected, &values);
        assert_eq!(actual, expected);
        assert_eq!(elements(&actual[1..]).as_ref(), Some(&values));
        for coordinate in 0..4 {
            let row: Vec<M31> = values
                .iter()
                .map(|x| x.to_m31_array()[coordinate])
                .collect();
            let [mut actual, mut expected] = [vec![9], vec![9]];
            put_coordinates(&mut actual, &values, coordinate);
            put_base(&mut expected, &row);
            assert_eq!(actual, expected);
            assert_eq!(base_elements(&actual[1..]), Some(row));
        }
    }

    #[test]
    fn a_word_of_p_or_more_and_a_partial_element_are_rejected() {
        let mut bytes = Vec::new();
        put_elements(&mut bytes, &sample());
        for at in (0..bytes.len()).step_by(M31_BYTES) {
            for word in [P, P + 1, u32::MAX] {
                let mut changed = bytes.clone();
                changed[at..][..M31_BYTES].copy_from_slice(&word.to_le_bytes());
                assert!(elements(&changed).is_none() && base_elements(&changed).is_none());
            }
        }
        for length in 1..QM31_BYTES {
            assert!(elements(&bytes[..length]).is_none());
            let is_whole = length.is_multiple_of(M31_BYTES);
            assert_eq!(base_elements(&bytes[..length]).is_some(), is_whole);
        }
    }
}
