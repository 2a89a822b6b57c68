//! Records the noise of a sampled answer. Its seed and temperature are constants, but it also depends on a
//! hash of the prompt, whose ids are on wires.

use super::{Traced, Tracer};
use crate::Word;
use obelysk_protocol::field::Element;
use obelysk_protocol::field::mle::{eq_vector, inner};

/// log2 of the number of logits that are summed with the same weights. Few weights make a short link if a
/// section ends among the logits.
const RUN_LOG: usize = 6;

/// One row of a column of noise, apart from the prompt's hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NoiseRow {
    pub scale: u32,
    /// The two halves of the seed.
    pub key: [u32; 2],
    pub position: u32,
    /// The token of the row's first logit.
    pub first: u32,
    /// The number of logits that have noise.
    pub count: u32,
}

impl<'t> Tracer<'t> {
    /// Returns the hash of a prompt's ids. Each is the counter of Philox, whose key is the hash so far.
    pub(super) fn prompt_hash(self, ids: &[Word]) -> [Word; 2] {
        let tape = &mut self.tape();
        let zero = tape.constant_word(0);
        ids.iter().fold([zero; 2], |hash, &id| {
            let [a, b, ..] = tape.philox([id, zero, zero, zero], hash);
            [a, b]
        })
    }

    /// Returns the multilinear extension of a row of noise at `z`.
    pub(super) fn noise(self, row: &NoiseRow, [a, b]: [Word; 2], z: &[Traced<'t>]) -> Traced<'t> {
        let (within_run, of_run) = z.split_at(z.len().min(RUN_LOG));
        let weights = eq_vector(within_run);
        let key = row.key.map(|half| self.tape().constant_word(half));
        let position = self.tape().constant_word(row.position);
        // Four consecutive tokens share one call of Philox.
        let mut last_call: Option<(u32, [Word; 4])> = None;
        let mut noise_of = |token: u32| {
            let tape = &mut self.tape();
            let known = last_call.filter(|(index, _)| *index == token / 4);
            let (_, words) = *last_call.insert(known.unwrap_or_else(|| {
                let index = tape.constant_word(token / 4);
                (token / 4, tape.philox([index, position, a, b], key))
            }));
            self.element(tape.gumbel(words[token as usize % 4], row.scale))
        };
        let mut tokens = row.first..row.first + row.count;
        let mut sum = Traced::ZERO;
        for run_weight in eq_vector(of_run) {
            let run: Vec<_> = (tokens.by_ref().take(weights.len()).map(&mut noise_of)).collect();
            sum = sum.plus_product(run_weight, inner(&weights[..run.len()], &run));
        }
        sum
    }
}
