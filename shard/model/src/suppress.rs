//! Prepares a model's head for its suppressed tokens, and takes them out of the fidelity report.

use crate::weights::Matrix;

/// Zeroes the weights and biases of the suppressed tokens, which must be outputs of the head.
pub(crate) fn clear_rows(head: &mut Matrix, biases: &mut [i32], suppressed: &[u32]) {
    for id in suppressed.iter().map(|&id| id as usize) {
        let row = id * head.inputs..(id + 1) * head.inputs;
        head.data[row.clone()].fill(0);
        head.high[row].fill(0);
        if let Some(bias) = biases.get_mut(id) {
            *bias = 0;
        }
    }
}

/// Gives each suppressed token the smallest logit of the others, at every position. `logits` has one
/// row of `stride` positions for each token of the vocabulary, and then any padding.
///
/// The float and the integer model are both treated so. The token is then never the likeliest, and
/// unlike its true logit this keeps the cosines meaningful and the perplexity finite.
pub(crate) fn lower_logits<T: Copy + PartialOrd>(
    logits: &mut [T],
    stride: usize,
    vocab: u32,
    suppressed: &[u32],
) {
    if suppressed.is_empty() {
        return;
    }
    let rows = logits.chunks_exact(stride).zip(0..vocab);
    let mut others = rows.filter(|(_, id)| suppressed.binary_search(id).is_err());
    let Some(mut smallest) = others.next().map(|(row, _)| row.to_vec()) else {
        return;
    };
    for (row, _) in others {
        for (smallest, &logit) in smallest.iter_mut().zip(row) {
            if logit < *smallest {
                *smallest = logit;
            }
        }
    }
    for &id in suppressed {
        logits[id as usize * stride..][..stride].copy_from_slice(&smallest);
    }
}
