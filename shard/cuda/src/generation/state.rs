//! Converts hidden states that include a shared norm. On the host, each row's norm follows its
//! stream. On the GPU, the norm is an array of its own, in the digits that matrix products read.

use super::layout::stride;

/// Splits a hidden state into its stream and the digits of its norm.
pub(super) fn split(state: &[i32], width: usize) -> (Vec<i32>, Vec<u8>) {
    let mut stream = Vec::with_capacity(state.len() / 2);
    let mut digits = Vec::new();
    for row in state.chunks_exact(2 * width) {
        stream.extend_from_slice(&row[..width]);
        for byte in 0..2 {
            digits.extend(row[width..].iter().map(|u| u.to_le_bytes()[byte]));
            digits.resize(digits.len().next_multiple_of(stride(width)), 0);
        }
    }
    (stream, digits)
}

/// Reverses [`split`], and appends the result to `states`.
pub(super) fn join(stream: &[i32], digits: &[u8], width: usize, states: &mut Vec<i32>) {
    let columns = digits.chunks_exact(2 * stride(width));
    for (x, column) in stream.chunks_exact(width).zip(columns) {
        let pairs = column[..width].iter().zip(&column[stride(width)..]);
        states.extend_from_slice(x);
        states.extend(pairs.map(|(&low, &high)| i32::from(i16::from_le_bytes([low, high]))));
    }
}
