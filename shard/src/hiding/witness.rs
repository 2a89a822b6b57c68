//! Computes and commits the witness of a segment with hidden weights: on the backend if it computes
//! witnesses, and otherwise on the CPU. Errors from here are not yet redacted.

use super::keys::qm31_from_cells;
use super::{HidingProver, MaskedSegment, Secret, SegmentKeys, pad_row, random_rows};
use crate::job::{Backend, CpuWitness, JobError, SegmentRun};
use crate::kernels::layer::{LayerValues, NoWitness, RandomRows};
use crate::registration::{code_shape, weight_stack};
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::hiding::add_mask_column;
use obelysk_protocol::verifier::opening::FRESH_ROWS;

impl<B: Backend, K: Secret> HidingProver<'_, B, K> {
    /// Returns the hidden state for the next segment, or `None` for the head.
    pub(super) fn output_state(&self, run: &SegmentRun<'_>) -> Result<Option<Vec<i32>>, JobError> {
        let Some(circuit) = run.circuit_for(self.backend) else {
            return run.state_on_cpu(self.backend, None);
        };
        match self.compute_on_backend(run, &circuit, None)? {
            Ok(values) => Ok(values.x),
            Err(reason) => run.state_on_cpu(self.backend, Some(reason)),
        }
    }

    /// Computes the segment's witness and commits to it together with its random rows.
    pub(super) fn commit_run<S: HashSuite>(
        &self,
        run: &SegmentRun<'_>,
        keys: &SegmentKeys,
    ) -> Result<MaskedSegment<B>, JobError> {
        let SegmentKeys { own: key, edges } = keys;
        let backend = self.backend;
        let code = code_shape(&self.registered.descriptor);
        let shared_pads = || edges.pads(self.registered, run.input.tokens(), run.segment);
        // The hidden tokens pass from the head back to the embedding, in place of a hidden state.
        let input_state = || match run.segment {
            0 => edges.text_state(),
            _ => run.input_state.to_vec(),
        };
        let mut missed = None;
        if let Some(circuit) = run.circuit_for(backend) {
            let circuit = add_mask_column(self.registered, circuit);
            let shared_pads = &shared_pads();
            match self.compute_on_backend(run, &circuit, Some(RandomRows { key, shared_pads }))? {
                Ok(witness) => {
                    let rows = value_rows(&circuit, code.h as usize) + FRESH_ROWS;
                    let pads = pad_row(backend, key, code.h, shared_pads);
                    return Ok(MaskedSegment {
                        columns: witness.columns,
                        values: self.commit_rows::<S>(witness.stacked, rows, key),
                        pads: pads
                            .as_chunks::<4>()
                            .0
                            .iter()
                            .map(qm31_from_cells)
                            .collect(),
                        input_state: input_state(),
                        output_state: witness.x.unwrap_or_else(|| edges.text_state()),
                    });
                }
                Err(reason) => missed = Some(reason),
            }
        }
        let CpuWitness {
            circuit,
            columns,
            output_state,
        } = run.on_cpu(backend, missed)?;
        Ok(self.commit_columns::<S>(
            circuit,
            columns,
            key,
            random_rows(backend, key, code.h, &shared_pads()),
            input_state(),
            output_state.unwrap_or_else(|| edges.text_state()),
        ))
    }

    /// Loads the segment's weights into the backend and computes the witness there. The outer error
    /// means that the weights cannot be read.
    fn compute_on_backend(
        &self,
        run: &SegmentRun<'_>,
        circuit: &Circuit,
        random_rows: Option<RandomRows<'_>>,
    ) -> Result<Result<LayerValues<B>, NoWitness>, JobError> {
        let _span = tracing::info_span!("forward").entered();
        let stack = weight_stack(
            &self.registered.descriptor,
            &self.model.segment(run.segment)?.matrices,
        );
        let weights = self.backend.int8(stack.bytes);
        Ok(run.on_backend(self.backend, circuit, None, Some(&weights), random_rows))
    }
}
