//! Proves trees of fractions with the transcript on the device, so that the host queues all their
//! kernels and waits only once, for the messages. A layer's sumcheck takes three rounds at a time from
//! a [Gram matrix](super::gram), until one block can hold its nodes and finish it.

use super::CudaBackend;
use super::fractions::{Fractions, LayerStorage, NumeratorField};
use super::gram::{GRAM_ENTRIES, GRAM_ROUNDS, GROUP_NODES, GramPass};
use super::launch::{Buffer, EXT_BYTES, WARP_SIZE};
use crate::device::{Arg, Device};
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::Digest;

/// log2 of the number of nodes that one block finishes. This and the next constant must match
/// `gkr_rounds.cu`.
const LAST_ROUNDS: usize = 8;
/// Number of values that a round sends.
const ROUND_VALUES: usize = 3;
/// Number of values that a layer sends after its rounds.
const CHILD_VALUES: usize = 4;
/// Offset of the transcript in a `TreeState`, which begins with `mu`.
const TRANSCRIPT_OFFSET: usize = 2 * EXT_BYTES;

/// The device memory for the proof of one layer.
struct LayerProof<'a, D: Device> {
    /// The `TreeState` of `gkr_rounds.cu`.
    state: &'a Buffer<D>,
    /// The point of the claim on the layer above, which has `vars` coordinates.
    point: &'a Buffer<D>,
    vars: usize,
    messages: Buffer<D>,
    is_last: bool,
}

const fn message_count(vars: usize) -> usize {
    ROUND_VALUES * vars + CHILD_VALUES
}

impl<D: Device> CudaBackend<D> {
    /// Returns the values that trees of these `depths` send, on a transcript in this `state`.
    pub(super) fn prove_queued_trees(
        &self,
        state: &Digest,
        depths: &[usize],
        layers: &mut dyn Iterator<Item = Fractions<D>>,
    ) -> Vec<QM31> {
        let counts = depths.iter().flat_map(|&depth| 0..depth).map(message_count);
        let messages = self.empty_ext(counts.sum());
        let state = self.upload(&[&[0; TRANSCRIPT_OFFSET][..], state].concat());
        let mut sent_bytes = 0;
        for &depth in depths {
            let mut point = self.buffer(0);
            for (vars, layer) in (0..depth).zip(&mut *layers) {
                let bytes = EXT_BYTES * message_count(vars);
                let proof = LayerProof {
                    state: &state,
                    point: &point,
                    vars,
                    messages: messages.data.slice(sent_bytes, bytes),
                    is_last: vars + 1 == depth,
                };
                point = self.queue_layer(layer, &proof);
                sent_bytes += bytes;
            }
        }
        messages.to_host()
    }

    /// Queues a layer's sumcheck, and returns the point of the claim on this layer.
    fn queue_layer(&self, mut layer: Fractions<D>, proof: &LayerProof<'_, D>) -> Buffer<D> {
        let next_point = self.buffer(EXT_BYTES * (proof.vars + 1));
        let from_round = |round: usize| {
            [
                proof.state.arg(),
                proof.point.arg_at(EXT_BYTES * round),
                proof.messages.arg_at(EXT_BYTES * ROUND_VALUES * round),
                next_point.arg_at(EXT_BYTES * (round + 1)),
            ]
        };
        let mut round = 0;
        while proof.vars - round > LAST_ROUNDS || !matches!(layer.0, LayerStorage::Resident(_)) {
            let later = round + GRAM_ROUNDS;
            let totals = self.totals(GRAM_ENTRIES);
            let point = proof.point.arg_at(EXT_BYTES * later);
            let pass = GramPass::new(point, proof.vars - later, proof.state.arg(), totals.arg());
            self.launch_gram(&layer, pass);
            let corners = self.buffer(EXT_BYTES * GROUP_NODES);
            let args = [&[totals.arg()][..], &from_round(round), &[corners.arg()]].concat();
            self.launch_grid("gkr_rounds", 1, WARP_SIZE, 0, &args);
            layer = self.bind_groups(&layer, &corners);
            round = later;
        }
        let layer = layer.resident();
        let mut args = layer.args().to_vec();
        args.push(Arg::U32((layer.field == NumeratorField::Base).into()));
        args.push(Arg::U32((proof.vars - round) as u32));
        args.extend(from_round(round));
        args.extend([next_point.arg(), Arg::U32((!proof.is_last).into())]);
        self.launch_grid("gkr_last_rounds", 1, 1 << LAST_ROUNDS, 0, &args);
        next_point
    }
}
