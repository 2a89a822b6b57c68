//! Provides one toy layer with features, whose witness a test can falsify and then prove.

use crate::common::{NaiveGrinder, assert_segment_verifies, segment_input_at, violated_equations};
use crate::equations::{Columns, recount};
use obelysk_model::IntegerModel;
use obelysk_model::check::check;
use obelysk_model::infer::int16::{FeatureTrace, Int16LayerTrace, embed, layer_pass, state_after};
use obelysk_model::toy::{Int16Toy, int16_of, int16_with_features};
use obelysk_protocol::circuit::descriptor::LayerFeatures;
use obelysk_protocol::circuit::{
    self, Circuit, LayerForm, PublicInput, Segments, Sequence, exp_tables,
};
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::segment::{SegmentInput, verify};
use obelysk_shard::kernels::proof::ProofKernels as _;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::prover::segment::prove;
use obelysk_shard::registration::matrix_rows;
use obelysk_shard::witness::int16::{Trace, columns_with_features};

/// Returns the features that `set` switches on.
pub fn only(set: impl FnOnce(&mut LayerFeatures)) -> LayerFeatures {
    let mut features = LayerFeatures::default();
    set(&mut features);
    features
}

/// The first layer of a toy model, with its circuit and its incoming stream.
pub struct FeatureLayer {
    pub model: IntegerModel,
    pub circuit: Circuit,
    input: PublicInput,
    x: Vec<i32>,
}

/// The intermediate values of a layer.
pub struct LayerRun {
    pub trace: Int16LayerTrace,
    pub features: FeatureTrace,
    /// The hidden state for the next segment.
    pub output: Vec<i32>,
}

impl FeatureLayer {
    pub fn new(toy: &Int16Toy, features: LayerFeatures, tokens: u32) -> Self {
        Self::of_layers(toy, &[features], tokens)
    }

    /// Returns the first pass of the first of these layers.
    pub fn of_layers(toy: &Int16Toy, features: &[LayerFeatures], tokens: u32) -> Self {
        Self::of_sequences(toy, features, &[tokens])
    }

    /// Like [`Self::of_layers`], for sequences with these numbers of rows.
    pub fn of_sequences(toy: &Int16Toy, features: &[LayerFeatures], rows: &[u32]) -> Self {
        let model = int16_with_features(
            &Int16Toy {
                layers: features.len(),
                ..*toy
            },
            features,
        );
        check(&model.descriptor, &model.weights).unwrap();
        let input = PublicInput {
            ids: (0..rows.iter().map(|rows| rows + 1).sum())
                .map(|t: u32| (5 * t + 3) % toy.vocab)
                .collect(),
            sequences: rows.iter().map(|&rows| Sequence::greedy(rows, 1)).collect(),
            output: Vec::new(),
        };
        Self {
            circuit: circuit::build(&model.descriptor, &exp_tables(), &input, 1).unwrap(),
            x: embed(int16_of(&model), &model.weights.segments[0], &input)
                .unwrap()
                .x,
            model,
            input,
        }
    }

    pub fn lean(mut self) -> Self {
        self.circuit = circuit::build_with_form(
            &self.model.descriptor,
            &exp_tables(),
            &self.input,
            1,
            LayerForm::Lean,
        )
        .unwrap();
        self
    }

    /// Runs a copy of the model after `change`, so that all later steps follow from a false one.
    pub fn run(&self, change: impl FnOnce(&mut IntegerModel)) -> LayerRun {
        let mut model = self.model.clone();
        change(&mut model);
        let weights = &model.weights.segments[1];
        let pass = Segments::new(&model.descriptor, self.input.tokens()).pass_after(0);
        let (trace, features) =
            layer_pass(int16_of(&model), &pass, weights, &self.x, &self.input).unwrap();
        LayerRun {
            output: state_after(int16_of(&model), &pass, &self.x, &trace),
            trace,
            features,
        }
    }

    /// Runs the same rows as sequences of other lengths.
    pub fn run_as(&self, rows: &[u32]) -> LayerRun {
        let sequences: Vec<_> = rows.iter().map(|&rows| Sequence::greedy(rows, 1)).collect();
        let other = Self {
            model: self.model.clone(),
            circuit: Circuit::default(),
            input: PublicInput {
                ids: vec![0; self.input.tokens() + sequences.len()],
                sequences,
                output: Vec::new(),
            },
            x: self.x.clone(),
        };
        other.run(|_| ())
    }

    pub fn columns(&self, run: &LayerRun) -> Columns {
        let model = int16_of(&self.model);
        let trace = Trace::Layer {
            spec: &model.layers[0],
            input: &self.x,
            trace: &run.trace,
        };
        columns_with_features(model, &self.circuit, &self.input, trace, &run.features).unwrap()
    }

    pub fn segment_input(&self, run: &LayerRun) -> SegmentInput<'_> {
        let states = [&self.x, &run.output];
        segment_input_at(&self.model, &self.circuit, 1, &self.input, |l| states[l])
    }

    pub fn assert_verifies(&self) {
        let run = self.run(|_| ());
        let mut columns = self.columns(&run);
        recount(&self.circuit, &mut columns);
        let label = format!("{:?}", int16_of(&self.model).layers[0].features);
        assert_segment_verifies(&self.model, &self.segment_input(&run), &columns, 1, &label);
    }

    /// Proves false columns, asserts that the verifier rejects them, and returns the names of the
    /// equations that they violate.
    pub fn rejected(&self, run: &LayerRun, columns: Columns) -> Vec<String> {
        rejected_equations(&self.model, &self.segment_input(run), columns, 1)
    }
}

/// Like [`FeatureLayer::rejected`], for any segment.
pub fn rejected_equations(
    model: &IntegerModel,
    input: &SegmentInput<'_>,
    mut columns: Columns,
    segment: usize,
) -> Vec<String> {
    recount(input.circuit, &mut columns);
    let backend = Simd::default();
    let backend_columns: Vec<_> = columns.iter().map(|v| backend.column(v)).collect();
    let matrices = matrix_rows(input.circuit, &model.weights.segments[segment].matrices);
    let transcript = || Transcript::<Blake2s>::new("t");
    let (proof, _) = prove(
        &mut transcript(),
        &backend,
        input,
        &backend_columns,
        &matrices,
        &NaiveGrinder,
    )
    .unwrap();
    assert!(
        verify(&mut transcript(), input, &proof).is_err(),
        "the forgery was accepted"
    );
    violated_equations(model, input, &columns, segment)
}
