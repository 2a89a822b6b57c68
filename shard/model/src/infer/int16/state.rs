//! Reads and updates the hidden state that one pass hands to the next: the residual stream of all
//! rows, followed by its norm where a slice shares that. Both are indexed by `[channel][row]`.

use super::features::coarsen;
use super::forward::norm;
use super::trace::Int16LayerTrace;
use obelysk_protocol::circuit::descriptor::{Int16Model, LayerFeatures};
use obelysk_protocol::circuit::{Pass, TokenBlocks};
use std::borrow::Cow;
use std::ops::Range;

/// Returns the normalised stream of all rows of the state that enters `pass`.
#[must_use]
pub fn input_norm(model: &Int16Model, pass: &Pass, state: &[i32]) -> Vec<i16> {
    input_norm_of_rows(model, pass, state, pass.tokens.rows())
}

/// Like [`input_norm`], for a state that has only the first `rows` rows.
pub(super) fn input_norm_of_rows(
    model: &Int16Model,
    pass: &Pass,
    state: &[i32],
    rows: usize,
) -> Vec<i16> {
    let (x, shared) = state.split_at(state.len().min(model.width as usize * rows));
    if !shared.is_empty() {
        return shared.iter().map(|&u| u as i16).collect();
    }
    let mut u = norm(model.norm_before(pass.layer), x, rows).u;
    // Earlier passes have already applied the layer to these rows.
    let done = pass.rows().end..rows;
    if !done.is_empty() {
        let next = norm(
            model.norm_before(pass.layer + 1),
            &row_range(x, rows, &done),
            done.len(),
        );
        replace_rows(&mut u, rows, &done, &next.u);
    }
    u
}

/// Returns the state that leaves `pass`, given the state that entered it.
#[must_use]
pub fn state_after(
    model: &Int16Model,
    pass: &Pass,
    state: &[i32],
    trace: &Int16LayerTrace,
) -> Vec<i32> {
    let rows = pass.tokens.rows();
    let mut out = state[..trace.u.len()].to_vec();
    replace_rows(&mut out, rows, &pass.rows(), &trace.ffn.x);
    if out.len() < pass.output_len(model) {
        let mut u = trace.u.clone();
        replace_rows(&mut u, rows, &pass.rows(), &trace.norm.u);
        out.extend(u.into_iter().map(i32::from));
    }
    out
}

impl Int16LayerTrace {
    /// Returns the input of the output projection: [`Self::mix`], or the finer rounding of
    /// [`Self::mix_acc`] in a layer whose mix keeps fractional bits.
    #[must_use]
    pub fn rounded_mix(&self, features: &LayerFeatures) -> Vec<i32> {
        if features.mix_fraction == 0 {
            return self.mix.iter().map(|&mix| mix.into()).collect();
        }
        let shift = features.mix_shift();
        self.mix_acc
            .iter()
            .map(|&acc| coarsen(acc, shift))
            .collect()
    }

    /// Returns the hidden state for the next segment, if the trace covers all rows.
    #[must_use]
    pub fn output_state(&self) -> Vec<i32> {
        let mut state = self.ffn.x.clone();
        if self.norm.s.is_empty() {
            state.extend(self.norm.u.iter().map(|&u| i32::from(u)));
        }
        state
    }
}

/// Returns a range of the `rows` rows of every channel.
#[must_use]
pub fn row_range<'a, T: Copy>(values: &'a [T], rows: usize, range: &Range<usize>) -> Cow<'a, [T]> {
    if range.len() == rows {
        return values.into();
    }
    let lines = values.chunks_exact(rows).map(|line| &line[range.clone()]);
    lines.collect::<Vec<_>>().concat().into()
}

/// Fills the last token block of a state of `rows` rows with zeros. That is the value which the rows
/// dropped from a short block have in every hidden state.
#[must_use]
pub fn pad_to_blocks(state: Vec<i32>, rows: usize) -> Vec<i32> {
    let padded_rows = TokenBlocks::blocks(rows).rows();
    if rows == 0 || rows == padded_rows {
        return state;
    }
    let mut padded = vec![0; state.len() / rows * padded_rows];
    replace_rows(&mut padded, padded_rows, &(0..rows), &state);
    padded
}

fn replace_rows<T: Copy>(values: &mut [T], rows: usize, range: &Range<usize>, new: &[T]) {
    for (line, new) in values
        .chunks_exact_mut(rows)
        .zip(new.chunks_exact(range.len()))
    {
        line[range.clone()].copy_from_slice(new);
    }
}
