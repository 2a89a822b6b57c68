//! Defines the state that an opening carries between the calls of step 5 (the queries), and its unique encoding in felts.
//!
//! A session stores only the hash of the encoding, and receives the encoding again as calldata.
//! Later calls rely entirely on this state, so resuming from a state that no earlier call produced
//! would prove nothing.

use crate::field::QM31;
use crate::transcript::pack;
use super::packed::{pack_words, take_felts, take_many, take_values, take_words};

/// The state of an opening during step 5 (queries).
#[derive(Copy, Drop)]
pub struct Opening {
    /// log2 of the codeword length.
    pub log_n: u32,
    /// Number of fold layers that have been checked.
    pub layer: u32,
    /// The queried positions in the current codeword, strictly increasing.
    pub positions: Span<u32>,
    /// The current codeword's symbols at these positions. While oracle trees remain, these are the
    /// partial combinations so far.
    pub symbols: Span<QM31>,
    /// Roots of the fold layers that remain to be opened, in order.
    pub roots: Span<felt252>,
    /// The fold challenges of these layers, three per layer.
    pub alphas: Span<QM31>,
    /// The message that was sent in the clear.
    pub message: Span<QM31>,
    /// Number of oracle trees that remain to be opened.
    pub n_trees: u32,
    /// The remaining trees, in order. Each is encoded as its root; three packed words with its
    /// numbers of rows, oracles and already opened positions (non-zero only for the first tree);
    /// and one packed stream with the weight theta and the row challenges of every oracle that
    /// shares the tree. A joint tree has 0 for the number of rows, and lists its oracles' numbers of
    /// rows before the stream.
    pub trees: Span<felt252>,
}

/// Encodes the state: the counts, the positions, the roots, all field values except the trees' as
/// one packed stream, and then the trees.
#[inline(never)]
pub fn write_opening(o: @Opening) -> Array<felt252> {
    let Opening { log_n, layer, positions, symbols, roots, alphas, message, n_trees, trees } = *o;
    let mut values: Array<QM31> = array![];
    values.append_span(symbols);
    values.append_span(alphas);
    values.append_span(message);
    let mut out = array![];
    let counts = [log_n, layer, n_trees, positions.len(), roots.len(), alphas.len(), values.len()];
    pack_words(ref out, counts.span());
    pack_words(ref out, positions);
    out.append_span(roots);
    out.append_span(pack(values.span()).span());
    out.append_span(trees);
    out
}

/// Decodes the output of `write_opening`. Each entry of `trees` is parsed only when that tree is
/// opened.
#[inline(never)]
pub fn read_opening(mut data: Span<felt252>) -> Opening {
    let mut counts = take_words(ref data, 7).span();
    let [log_n, layer, n_trees, n_positions, n_roots, n_alphas, n_values] = (*counts.multi_pop_front::<7>().unwrap()).unbox();
    let positions = take_words(ref data, n_positions).span();
    let roots = take_felts(ref data, n_roots);
    let mut message = take_many(ref data, n_values);
    let symbols = take_values(ref message, n_positions);
    let alphas = take_values(ref message, n_alphas);
    Opening { log_n, layer, positions, symbols, roots, alphas, message, n_trees, trees: data }
}

/// Returns the number of oracle trees that remain to be opened.
pub fn trees_left(o: @Opening) -> u32 {
    *o.n_trees
}

/// Returns the number of fold layers that remain to be opened.
pub fn layers_left(o: @Opening) -> u32 {
    (*o.roots).len()
}
