//! Runs one segment on a backend that computes witnesses, or else on the CPU.
//!
//! A backend that finds no witness cannot tell a false claim from its own miscalculation, so the
//! CPU then repeats the segment without it. If the CPU fails too, its error describes the input. If
//! it succeeds, the backend is at fault, and its `report_missed_witness` is called.

use super::link::NO_STATE;
use super::values::witness_columns;
use super::{
    Backend, JobError, JobInput, LinkRun, LoadedModel, SegmentTrace, check_state_len, forward_text,
};
use crate::hidden_state::{clear_dropped_rows, state_len};
use crate::kernels::CommitKernels;
use crate::kernels::layer::{
    EncoderInput, HeadInput, Int16Input, LayerInput, LayerValues, NoWitness, RandomRows,
    WitnessInput,
};
use crate::witness::{WitnessParts, add_multiplicities, shorten_columns};
use obelysk_model::WeightSource;
use obelysk_model::infer::decoder::{check_rows, positions_of};
use obelysk_model::infer::int16::FeatureTrace;
use obelysk_model::infer::{int16, padded_length};
use obelysk_protocol::circuit::attention::ExpTables;
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model};
use obelysk_protocol::circuit::short_block::{ShortBlock, ShortCircuit};
use obelysk_protocol::circuit::{
    self, Circuit, LayerForm, Pass, PublicInput, Segments, exp_tables,
};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::continued::StateTree;
use obelysk_protocol::verifier::statement::check_text;
use std::sync::LazyLock;

/// The tables from which all circuits are built. They cache the rotary coefficients of the most
/// recent input, so those are computed once for a job instead of once for each layer.
static TABLES: LazyLock<ExpTables> = LazyLock::new(exp_tables);

/// Builds a segment's circuit, or returns `None` if the input is invalid or there is no circuit.
pub(super) fn build_if_valid(
    descriptor: &Descriptor,
    text: Text<'_>,
    segment: usize,
    form: LayerForm,
) -> Option<Circuit> {
    check_text(descriptor, text).ok()?;
    circuit::build_for_text(descriptor, &TABLES, text, segment, form).ok()
}

/// Runs one segment on the CPU, and returns the hidden state for the next one, or `None` after the
/// head. Unlike [`super::forward`], it also runs the passes of a long text.
///
/// # Errors
/// As [`super::forward`].
pub fn forward_state(
    model: &dyn WeightSource,
    input: &PublicInput,
    segment: usize,
    input_state: &[i32],
) -> Result<Option<Vec<i32>>, JobError> {
    let run = SegmentRun {
        model,
        public_input: input,
        input,
        segment,
        input_state,
        form: LayerForm::Plain,
        short_block: None,
        link: None,
    };
    Ok(run.trace()?.output_state)
}

/// One segment of a job, with everything that it is computed from.
pub(crate) struct SegmentRun<'a> {
    pub model: &'a dyn WeightSource,
    /// The input as the statement shows it, from which the circuit is built.
    pub public_input: &'a PublicInput,
    /// The input that the model runs on, which includes any hidden tokens.
    pub input: &'a PublicInput,
    pub segment: usize,
    /// The previous segment's hidden state, which is empty for segment 0.
    pub input_state: &'a [i32],
    pub form: LayerForm,
    /// The block to which the witness is shortened. Hidden states always have whole blocks, with
    /// zeros in the dropped rows.
    pub short_block: Option<ShortBlock>,
    /// The keys and values before the input's rows, in a link of a continued proof.
    pub link: Option<&'a LinkRun>,
}

/// A segment's witness in host memory.
pub(crate) struct CpuWitness {
    pub circuit: Circuit,
    /// The committed columns, followed by the rows of the circuit's sums.
    pub columns: Vec<Vec<M31>>,
    /// The hidden state for the next segment, or `None` for the head.
    pub output_state: Option<Vec<i32>>,
}

/// The intermediate values of a segment that ran on the CPU.
pub(super) struct CpuTrace {
    pub segment: SegmentTrace,
    pub features: FeatureTrace,
    output_state: Option<Vec<i32>>,
}

impl<'a> SegmentRun<'a> {
    /// Describes a segment with public weights, in the form that the registration prescribes.
    pub(crate) fn new<S: HashSuite, B: Backend>(
        model: &'a LoadedModel<S, B>,
        job: JobInput<'a>,
        segment: usize,
        input_state: &'a [i32],
    ) -> Self {
        let registration = &model.registered;
        Self {
            model: &*model.model,
            public_input: job.input,
            input: job.input,
            segment,
            input_state,
            form: registration.layer_form_of(job.text()),
            short_block: registration.short_block_of(job.text()),
            link: job.link,
        }
    }

    /// Returns one of the two inputs, with what precedes it.
    fn text_of(&self, input: &'a PublicInput) -> Text<'a> {
        let link = self.link;
        JobInput { input, link }.text()
    }

    /// Returns the segment's circuit if the backend computes witnesses and the input is valid.
    /// Otherwise the segment is for the CPU, which also explains what is wrong with an input.
    pub(crate) fn circuit_for<B: Backend>(&self, backend: &B) -> Option<Circuit> {
        self.runs_on(backend).then(|| self.circuit().ok())?
    }

    /// Returns whether the backend computes this segment's witness and the input is valid.
    pub(crate) fn runs_on<B: Backend>(&self, backend: &B) -> bool {
        // Only a backend with a multiplier reads the registered weights in the forward pass.
        backend.multiplier().is_some() && self.is_input_valid()
    }

    fn circuit(&self) -> Result<Circuit, JobError> {
        let descriptor = self.model.descriptor();
        Ok(circuit::build_for_text(
            descriptor,
            &TABLES,
            self.text_of(self.public_input),
            self.segment,
            self.form,
        )?)
    }

    /// Checks all that kernels rely on when they index weights and states.
    fn is_input_valid(&self) -> bool {
        let descriptor = self.model.descriptor();
        let input = self.input;
        let rows_fit = || match descriptor {
            Descriptor::Int8(decoder) => {
                check_rows(decoder, &input.rows(), padded_length(input.tokens())).is_ok()
            }
            Descriptor::Encoder(_) | Descriptor::Int16(_) => true,
        };
        // The backend checks the length of a state that it has held.
        let is_held = self.input_state.is_empty() && descriptor.int16().is_some();
        check_text(descriptor, self.text_of(input)).is_ok()
            && input.hidden_tokens() == 0
            && self.segment < self.segments().count()
            && (is_held || self.input_state.len() == state_len(descriptor, input, self.segment))
            && rows_fit()
    }

    /// Computes the witness on the backend. `circuit` comes from [`Self::circuit_for`], and has the
    /// mask column if there are random rows. The witness is that of `short`, if given.
    pub(crate) fn on_backend<B: Backend>(
        &self,
        backend: &B,
        circuit: &Circuit,
        short: Option<&ShortCircuit>,
        weights: Option<&<B as CommitKernels>::Int8>,
        random_rows: Option<RandomRows<'_>>,
    ) -> Result<LayerValues<B>, NoWitness> {
        let compute = |whole: WitnessInput<'_>| {
            let input = short.map_or(whole, |short| WitnessInput::Shortened(&whole, short));
            let mut values = backend.segment_witness(input, weights, random_rows)?;
            // The backend's own copy may keep the dropped rows, because nothing compares it.
            values.x = self.canonical(values.x);
            if let Some((link, (_, pass))) = self.link.zip(self.int16_pass())
                && let Some(state) = &values.link_state
            {
                link.set_layer(pass.layer, state);
            }
            Ok(values)
        };
        let input = self.input;
        let tables = &*TABLES;
        // Kernels run whole blocks, and would be blamed if a peer's dropped rows made them fail.
        let x = &*clear_dropped_rows(self.input_state.into(), self.short_block);
        let layer = self.segment.checked_sub(1);
        match self.model.descriptor() {
            Descriptor::Encoder(encoder) => compute(match layer.map(|l| encoder.layers.get(l)) {
                None => WitnessInput::EncoderEmbedding {
                    encoder,
                    circuit,
                    input,
                },
                Some(Some(spec)) => WitnessInput::EncoderLayer(EncoderInput {
                    encoder,
                    spec,
                    circuit,
                    tables,
                    x,
                }),
                Some(None) => WitnessInput::EncoderHead {
                    encoder,
                    circuit,
                    x,
                },
            }),
            Descriptor::Int8(decoder) => match layer.map(|l| decoder.layers.get(l)) {
                None => compute(WitnessInput::Int8Embedding {
                    decoder,
                    circuit,
                    input,
                }),
                Some(Some(spec)) => compute(WitnessInput::Int8Layer(LayerInput {
                    decoder,
                    spec,
                    circuit,
                    tables,
                    positions: &positions_of(&input.rows(), padded_length(input.tokens())),
                    x,
                })),
                Some(None) => compute(WitnessInput::Int8Head(HeadInput {
                    decoder,
                    circuit,
                    checked: &input.checked(),
                    x,
                })),
            },
            Descriptor::Int16(model) => {
                let pass = self.segments().pass(self.segment);
                let layer = pass.as_ref().map_or(0, |pass| pass.layer);
                let text = self.text_of(input);
                let parent = self.link.map(|link| link.layer(StateTree::Parent, layer));
                let input = Int16Input {
                    model,
                    layer,
                    input,
                    prefix: text.prefix,
                    parent: parent.unwrap_or(&NO_STATE),
                    circuit,
                    tables,
                    positions: &text.positions(),
                    x,
                };
                // Backends that know neither passes nor features still get the plain layers.
                let is_plain = |pass: &Pass| {
                    pass.blocks.len() == pass.tokens.count
                        && !model.layers[pass.layer].has_features()
                };
                compute(match &pass {
                    None if self.segment == 0 => WitnessInput::Int16Embedding(input),
                    Some(pass) if is_plain(pass) => WitnessInput::Int16Layer(input),
                    Some(pass) => WitnessInput::Int16LayerPass(input, pass),
                    None => WitnessInput::Int16Head(input),
                })
            }
        }
    }

    /// Computes the witness on the CPU. `missed` is the reason why the backend gave none, if it was
    /// asked.
    pub(crate) fn on_cpu<B: Backend>(
        &self,
        backend: &B,
        missed: Option<NoWitness>,
    ) -> Result<CpuWitness, JobError> {
        self.parts_on_cpu(backend, missed, WitnessParts::ALL)
    }

    /// Like [`Self::on_cpu`], but may leave out what `parts` does not ask for.
    pub(crate) fn parts_on_cpu<B: Backend>(
        &self,
        backend: &B,
        missed: Option<NoWitness>,
        parts: WitnessParts,
    ) -> Result<CpuWitness, JobError> {
        let is_held = self.input_state.is_empty();
        let held = is_held.then(|| backend.received_state()).flatten();
        let run = SegmentRun {
            input_state: held.as_deref().unwrap_or(self.input_state),
            ..*self
        };
        let trace = tracing::info_span!("forward").in_scope(|| run.trace())?;
        let witness = run.witness_of(&trace, parts)?;
        if let Some(reason) = missed {
            backend.report_missed_witness(reason);
        }
        Ok(witness)
    }

    /// Like [`Self::on_cpu`], but returns only the hidden state for the next segment, which exists
    /// even if the witness does not.
    pub(crate) fn state_on_cpu<B: Backend>(
        &self,
        backend: &B,
        missed: Option<NoWitness>,
    ) -> Result<Option<Vec<i32>>, JobError> {
        let trace = self.trace()?;
        let was_backend_right = |reason| {
            reason == NoWitness::Impossible && self.witness_of(&trace, WitnessParts::ALL).is_err()
        };
        if let Some(reason) = missed.filter(|&reason| !was_backend_right(reason)) {
            backend.report_missed_witness(reason);
        }
        Ok(trace.output_state)
    }

    fn trace(&self) -> Result<CpuTrace, JobError> {
        let text = self.text_of(self.input);
        let Some((model, pass)) = self.int16_pass() else {
            let segment = forward_text(self.model, text, self.segment, self.input_state)?;
            return Ok(CpuTrace {
                output_state: self.canonical(segment.hidden()),
                segment,
                features: FeatureTrace::default(),
            });
        };
        check_state_len(
            self.model.descriptor(),
            self.input,
            self.segment,
            self.input_state,
        )?;
        let weights = self.model.segment(pass.layer + 1)?;
        let state = self.input_state;
        let cache = self.model.products();
        let (trace, features) = match self.link {
            None => int16::layer_without_scores(
                model,
                &pass,
                &weights,
                state,
                self.input,
                cache,
                self.short_block,
            )?,
            Some(link) => {
                let parent = link.layer(StateTree::Parent, pass.layer);
                int16::layer_of_link(model, pass.layer, &weights, state, text, parent, cache)?
            }
        };
        if let Some((link, trace)) = self.link.zip(features.state.as_ref()) {
            link.set_layer(pass.layer, &trace.state);
        }
        let output_state = match self.short_block {
            Some(block) => int16::pad_to_blocks(trace.output_state(), block.proved_rows()),
            None => int16::state_after(model, &pass, state, &trace),
        };
        Ok(CpuTrace {
            output_state: Some(output_state),
            segment: SegmentTrace::Int16Layer(Box::new(trace)),
            features,
        })
    }

    /// Clears the dropped rows of an output state that was computed for whole blocks.
    fn canonical(&self, state: Option<Vec<i32>>) -> Option<Vec<i32>> {
        state.map(|state| clear_dropped_rows(state.into(), self.short_block).into_owned())
    }

    fn segments(&self) -> Segments {
        Segments::new(self.model.descriptor(), self.input.tokens())
    }

    /// Returns the model and the pass if the segment belongs to a layer of an int16 decoder.
    fn int16_pass(&self) -> Option<(&Int16Model, Pass)> {
        self.model
            .descriptor()
            .int16()
            .zip(self.segments().pass(self.segment))
    }

    fn witness_of(&self, trace: &CpuTrace, parts: WitnessParts) -> Result<CpuWitness, JobError> {
        let mut circuit = ShortBlock::apply(trace.features.short_block, self.circuit()?)?;
        let _span = tracing::info_span!("witness").entered();
        let descriptor = self.model.descriptor();
        // The embedding and the head spend little on padding rows, so they are shortened afterwards.
        let late_block = (self.short_block).filter(|_| trace.features.short_block.is_none());
        let mut columns = witness_columns(
            descriptor,
            &circuit,
            self.text_of(self.input),
            self.segments().registered(self.segment),
            self.input_state,
            trace,
            late_block.map_or(parts, |_| WitnessParts::UNCOUNTED),
        )?;
        if let Some(block) = late_block {
            let short = block.shorten(circuit)?;
            columns = shorten_columns(&short, columns);
            circuit = short.circuit;
            if parts.has_multiplicities {
                columns = add_multiplicities(&circuit, columns)?;
            }
        }
        Ok(CpuWitness {
            circuit,
            columns,
            output_state: trace.output_state.clone(),
        })
    }
}
