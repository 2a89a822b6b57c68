//! Checks that a device computes every kind of segment by itself, with the CPU's columns: the
//! embeddings, the heads, and the segments of hidden weights.

use crate::circuits::{input_with_lengths, int16_decoders, with_long_rows};
use crate::counts::prove_and_count;
use crate::devices::host;
use crate::end_to_end::TOY_SECURITY;
use crate::hidden::assert_no_cpu_columns;
use crate::layer_groups::{GroupedJob, decoded_input, penalised_decoding};
use crate::layers::assert_same_columns;
use obelysk_cuda::estimate::DEFAULT_BUDGET_BYTES;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::score::{GivenCompletion, measure};
use obelysk_model::infer::{self, int16};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::decoding::Decoding;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::lists::{self, SequenceLists};
use obelysk_protocol::circuit::norm::NormShape;
use obelysk_protocol::circuit::padded::Padded;
use obelysk_protocol::circuit::{self, Circuit, PublicInput, Sampling, Sequence, exp_tables};
use obelysk_protocol::field::{M31, QM31, ZERO};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::text::{HiddenParts, TextOpening};
use obelysk_shard::kernels::layer::{
    Int16Input, LayerKernels, LayerValues, NoWitness, WitnessInput,
};
use obelysk_shard::kernels::proof::ProofKernels as _;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::kernels::{CommitKernels, Masks};
use obelysk_shard::registration::weight_stack;
use obelysk_shard::witness::{self, encoder};
use obelysk_test_gpu::host::Host;

/// The vocabulary of Llama 3.
const LARGE_VOCAB: u32 = 128_256;

/// An input of an int16 decoder, and the statement that may hide some of its tokens.
pub struct Int16Job<'a> {
    model: &'a IntegerModel,
    input: PublicInput,
    statement: PublicInput,
}

impl<'a> Int16Job<'a> {
    pub fn new(model: &'a IntegerModel, input: PublicInput, hidden: Option<HiddenParts>) -> Self {
        let mut statement = input.clone();
        if let Some(parts) = hidden {
            let _ = TextOpening::take(&mut statement, parts, Key::new([3; 32]));
        }
        Self {
            model,
            input,
            statement,
        }
    }

    fn circuit(&self, segment: usize) -> Circuit {
        circuit::build(
            &self.model.descriptor,
            &exp_tables(),
            &self.statement,
            segment,
        )
        .unwrap()
    }

    /// Computes a segment of a model with one layer on the device.
    fn on_device<D: Device>(
        &self,
        backend: &CudaBackend<D>,
        segment: usize,
        x: &[i32],
    ) -> Result<LayerValues<CudaBackend<D>>, NoWitness> {
        let input = Int16Input {
            model: toy::int16_of(self.model),
            layer: 0,
            input: &self.input,
            prefix: None,
            parent: &int16::LayerState::default(),
            circuit: &self.circuit(segment),
            tables: &exp_tables(),
            positions: &int16::positions_of(&self.input),
            x,
        };
        let kinds = [
            WitnessInput::Int16Embedding,
            WitnessInput::Int16Layer,
            WitnessInput::Int16Head,
        ];
        let weights = resident_weights(backend, self.model, segment);
        backend.segment_witness(kinds[segment](input), Some(&weights), None)
    }

    /// Compares these segments with the CPU, and returns the head's input.
    pub fn assert_matches_cpu<D: Device>(
        &self,
        backend: &CudaBackend<D>,
        segments: &[usize],
    ) -> Vec<i32> {
        let descriptor = toy::int16_of(self.model);
        let run = int16::run(self.model, &self.input).unwrap();
        let states = [&[][..], &run.embed.x, &run.layers[0].ffn.x];
        let norm =
            int16::normalised_stream(descriptor, 1, states[2], int16::padded_rows(&self.input));
        let traces = [
            witness::int16::Trace::Embed(&run.embed),
            witness::int16::Trace::Layer {
                spec: &descriptor.layers[0],
                input: states[1],
                trace: &run.layers[0],
            },
            witness::int16::Trace::Head {
                input: states[2],
                norm: &norm,
                trace: &run.head,
            },
        ];
        for &segment in segments {
            let circuit = self.circuit(segment);
            let expected =
                witness::int16::columns(descriptor, &circuit, &self.input, traces[segment])
                    .unwrap();
            let actual = self.on_device(backend, segment, states[segment]);
            assert_witness(
                actual,
                expected,
                states.get(segment + 1).copied(),
                self.model,
                &circuit,
            );
        }
        states[2].to_vec()
    }
}

pub fn resident_weights<K: CommitKernels>(
    backend: &K,
    model: &IntegerModel,
    segment: usize,
) -> K::Int8 {
    backend.int8(weight_stack(&model.descriptor, &model.weights.segments[segment].matrices).bytes)
}

pub fn assert_witness<D: Device>(
    actual: Result<LayerValues<CudaBackend<D>>, NoWitness>,
    expected: Vec<Vec<M31>>,
    state: Option<&[i32]>,
    model: &IntegerModel,
    circuit: &Circuit,
) {
    let context = format!(
        "{} {}, {} rows",
        model.descriptor.name(),
        circuit.name,
        circuit.tokens
    );
    let actual = actual.unwrap_or_else(|reason| panic!("{context}: {reason:?}"));
    assert!(actual.x.as_deref() == state, "{context}: the hidden state");
    assert_same_columns(
        &Some(actual),
        Some(expected),
        model.descriptor.row_log(),
        circuit,
        &context,
    );
}

/// Checks the embedding and the head of int16 decoders: greedy and sampled, with and without
/// biases, and with one or several blocks of rows. A head must refuse every other token.
pub fn int16_ends<D: Device>(backend: &CudaBackend<D>) {
    let [sampled, greedy] = int16_decoders();
    let odd = Int16Toy {
        vocab: 301,
        head_dim: 2,
        ..sampled
    };
    // The last input has three blocks of rows and two blocks of checked rows.
    for (toy, lengths) in [
        (odd, &[(1, 1)][..]),
        (greedy, &[(3, 2), (2, 1)]),
        (sampled, &[(30, 40), (35, 30)]),
    ] {
        let model = toy::int16(&toy);
        let mut job = Int16Job::new(&model, input_with_lengths(&model, lengths), None);
        let x = job.assert_matches_cpu(backend, &[0, 2]);
        if job.input.tokens() > 10 {
            continue;
        }
        let produced = *job.input.ids.last().unwrap();
        for other in [0, toy.vocab - 1].into_iter().filter(|&id| id != produced) {
            *job.input.ids.last_mut().unwrap() = other;
            job.statement = job.input.clone();
            assert_eq!(
                job.on_device(backend, 2, &x).err(),
                Some(NoWitness::Impossible)
            );
        }
    }
    ties_and_mixed_sampling(backend);
}

/// Checks a head in which all logits are equal, so that a greedy row must choose token 0, beside a
/// row with the largest temperature and seed.
fn ties_and_mixed_sampling<D: Device>(backend: &CudaBackend<D>) {
    let mut model = toy::int16(&Int16Toy {
        layers: 1,
        fraction: Some(23),
        ..Int16Toy::default()
    });
    let head = &mut model.weights.segments[2].matrices[0];
    head.data.fill(0);
    head.high.fill(0);
    let sampling = Some(Sampling {
        temperature: 2000,
        seed: (1 << 53) - 1,
    });
    let sampled = infer::sample_batch(&model.descriptor, &model.weights, &[&[6]], sampling, 1, &[])
        .unwrap()[0][0];
    let input = |greedy| PublicInput {
        ids: vec![5, greedy, 6, sampled],
        sequences: vec![
            Sequence::greedy(1, 1),
            Sequence {
                sampling,
                ..Sequence::greedy(1, 1)
            },
        ],
        output: Vec::new(),
    };
    let x = Int16Job::new(&model, input(0), None).assert_matches_cpu(backend, &[2]);
    assert_eq!(
        Int16Job::new(&model, input(1), None)
            .on_device(backend, 2, &x)
            .err(),
        Some(NoWitness::Impossible)
    );
}

/// Checks segments of hidden weights, with hidden biases and with hidden tokens.
pub fn hidden_weights<D: Device>(backend: &CudaBackend<D>) {
    let [gated, plain] = int16_decoders().map(|toy| {
        toy::int16(&Int16Toy {
            hidden_weights: true,
            biases: true,
            ..toy
        })
    });
    let completion = HiddenParts {
        prompt: false,
        ..ALL_HIDDEN
    };
    Int16Job::new(
        &gated,
        input_with_lengths(&gated, &[(2, 3)]),
        Some(completion),
    )
    .assert_matches_cpu(backend, &[0, 1, 2]);
    Int16Job::new(
        &plain,
        input_with_lengths(&plain, &[(2, 1)]),
        Some(ALL_HIDDEN),
    )
    .assert_matches_cpu(backend, &[0, 1, 2]);
    // Only the second block of rows reads hidden tokens.
    Int16Job::new(
        &plain,
        input_with_lengths(&plain, &[(66, 3)]),
        Some(completion),
    )
    .assert_matches_cpu(backend, &[0, 2]);
}

/// Hides every token.
pub const ALL_HIDDEN: HiddenParts = HiddenParts {
    prompt: true,
    completion: true,
};

/// Checks the embedding and the head of encoders. The second is so wide that its norm splits the
/// sums of its limbs' products.
pub fn encoder_ends<D: Device>(backend: &CudaBackend<D>) {
    let wide = toy::Shape {
        heads: 3,
        head_dim: 2048,
        layers: 0,
        row_log: 12,
        ffn: 64,
        tile_logs: (6, 6),
        ..toy::SMALL
    };
    assert!(NormShape::new(3 * 2048, 1 << 14).part_bits.is_some());
    for shape in [toy::SMALL, wide] {
        assert_encoder_ends_match(backend, &toy::model_with_shape(5, shape));
    }
}

fn assert_encoder_ends_match<D: Device>(backend: &CudaBackend<D>, model: &IntegerModel) {
    let Descriptor::Encoder(encoder) = &model.descriptor else {
        panic!("a toy encoder")
    };
    let input = &PublicInput::text(vec![encoder.vocab - 1, 0, 2]);
    let circuit = &circuit::build(&model.descriptor, &exp_tables(), input, 0).unwrap();
    let trace = infer::run(model, &input.ids).unwrap().embed;
    let x: Vec<i32> = trace.norm.u.iter().map(|&v| v.into()).collect();
    let expected = encoder::columns(encoder, circuit, encoder::Trace::Embed(&trace)).unwrap();
    let weights = resident_weights(backend, model, 0);
    let actual = backend.segment_witness(
        WitnessInput::EncoderEmbedding {
            encoder,
            circuit,
            input,
        },
        Some(&weights),
        None,
    );
    assert_witness(actual, expected, Some(&x), model, circuit);

    let circuit = &circuit::build(
        &model.descriptor,
        &exp_tables(),
        input,
        encoder.layers.len() + 1,
    )
    .unwrap();
    let expected = encoder::columns(
        encoder,
        circuit,
        encoder::Trace::Head {
            input: &trace.norm.u,
        },
    )
    .unwrap();
    let actual = backend.segment_witness(
        WitnessInput::EncoderHead {
            encoder,
            circuit,
            x: &x,
        },
        None,
        None,
    );
    assert_witness(actual, expected, None, model, circuit);
}

/// Checks the symbols of a key's streams, and the combination of random tails.
pub fn key_streams<D: Device>(backend: &CudaBackend<D>) {
    let key = Key::new(std::array::from_fn(|i| 255 - 3 * i as u8));
    for (stream, first_block, len) in [
        (Stream::Cells(0), 0, 0),
        (Stream::Tail(u32::MAX), 0, 1),
        (Stream::Salt(4), (1 << 32) - 2, 2061),
    ] {
        assert!(
            backend.key_symbols(&key, stream, first_block, len)
                == key.symbols(stream, first_block, len),
            "{stream:?}"
        );
    }
    // In this block, the first attempt gives a word that equals p; see the protocol's tests.
    let (rare_key, block) = (Key::new([7; 32]), 181_892_088);
    assert!(
        backend.key_symbols(&rare_key, Stream::Salt(0), block, 8)
            == rare_key.symbols(Stream::Salt(0), block, 8)
    );
    let mut rng = crate::rng::Rng::new(31);
    for (tail, rows) in [(0, 2), (4, 0), (3, 1), (12, 70)] {
        let masks = Masks {
            key: key.clone(),
            tail,
            salt: 5,
        };
        let coefficients = rng.felts(rows);
        assert!(
            masks.combined_tail(backend, &coefficients)
                == masks.combined_tail(&Simd::default(), &coefficients),
            "{tail} {rows}"
        );
    }
}

/// The vocabulary is large enough that the head's products skip most logits.
#[test]
#[ignore = "slow"]
fn sampled_proof_with_sparse_products_matches_the_cpu() {
    let Some(host) = host() else { return };
    let model = with_long_rows(toy::int16(&Int16Toy {
        vocab: 301,
        head_dim: 2,
        ..int16_decoders()[0]
    }));
    let backend = CudaBackend::new(host.with_thread_order(3));
    GroupedJob::decoder(model, &[(1, 3)])
        .assert_matches_cpu::<Blake2s, _>(std::slice::from_ref(&backend));
    assert!(backend.device().launched().contains("gather_runs"));
    assert_no_cpu_columns(backend.device());
}

#[test]
fn head_with_token_lists_matches_the_cpu_and_refuses_false_ones() {
    let Some(host) = host() else { return };
    let backend = CudaBackend::new(host);
    let model = toy::int16(&Int16Toy {
        layers: 1,
        biases: true,
        fraction: Some(24),
        ..Int16Toy::default()
    });
    let sampling = Some(Sampling {
        temperature: 700,
        seed: 1,
    });
    // With log-probabilities the sampled tokens have two rows each, which makes two blocks.
    for logprobs in [None, Some(5)] {
        let given = [
            GivenCompletion::new(vec![3, 4], vec![20, 0, 7]).logprobs(logprobs),
            GivenCompletion::new(vec![5], (0..33).map(|k| k % 21).collect())
                .sampled(sampling)
                .logprobs(logprobs),
        ];
        let measure = |given| {
            measure(&model.descriptor, &model.weights, given)
                .unwrap()
                .lists
        };
        let job = |lists: &[SequenceLists]| {
            let input = PublicInput {
                ids: given.iter().flat_map(GivenCompletion::ids).collect(),
                sequences: given.iter().map(GivenCompletion::sequence).collect(),
                output: lists::encode(lists),
            };
            Int16Job::new(&model, input, None)
        };
        let mut lists = given.each_ref().map(measure);
        let state = job(&lists).assert_matches_cpu(&backend, &[2]);
        match lists[0].choices.values_mut().next() {
            Some(list) => list.others[0].difference += 1,
            None => lists[0].scores[0].mass[1] += 1,
        }
        assert!(job(&lists).on_device(&backend, 2, &state).is_err());
    }
}

#[test]
fn head_with_masks_bounds_or_padding_matches_the_cpu_and_refuses_other_tokens() {
    let Some(host) = host() else { return };
    let backend = CudaBackend::new(host);
    let model = toy::int16(&Int16Toy {
        layers: 1,
        biases: true,
        fraction: Some(24),
        ..Int16Toy::default()
    });
    let sampled = Decoding::new(penalised_decoding().sampling());
    for decoding in [Decoding::default(), sampled, penalised_decoding()] {
        let input = decoded_input(&model, decoding);
        let job = Int16Job::new(&model, input.clone(), None);
        let state = job.assert_matches_cpu(&backend, &[2]);
        let mut lists = lists::decode(&input).unwrap();
        let mut forged = input;
        match &mut lists[0].bounded {
            Some(rows) => rows.candidates[0][0].logit += 1,
            // The last mask allows the tokens 4 and 5.
            None => *forged.ids.last_mut().unwrap() ^= 1,
        }
        forged.output = lists::encode(&lists);
        let refused = Int16Job::new(&model, forged, None).on_device(&backend, 2, &state);
        assert_eq!(refused.err(), Some(NoWitness::Impossible));
    }
    let padded = Padded::new(
        &model.descriptor,
        &decoded_input(&model, Decoding::default()),
    );
    let padded = padded.unwrap();
    Int16Job::new(&model, padded.input(), None).assert_matches_cpu(&backend, &[2]);
}

/// Returns a narrow model with a real vocabulary, biases and sampling.
fn large_vocabulary_model() -> IntegerModel {
    let mut model = toy::int16(&Int16Toy {
        vocab: LARGE_VOCAB,
        ffn: 16,
        positions: 2048,
        layers: 1,
        biases: true,
        fraction: Some(24),
        ..Int16Toy::default()
    });
    if let Descriptor::Int16(descriptor) = &mut model.descriptor {
        descriptor.row_log = 16;
        // The number of tiles along a matrix side is limited.
        descriptor.tile_k_log = 4;
    }
    model
}

#[test]
fn head_with_a_real_vocabulary_matches_the_cpu() {
    let Some(host) = host() else { return };
    let model = large_vocabulary_model();
    let mut input = input_with_lengths(&model, &[(2, 1)]);
    Int16Job::new(&model, input.clone(), None)
        .assert_matches_cpu(&CudaBackend::new(host.with_thread_order(0)), &[2]);
    input.ids[0] = LARGE_VOCAB - 1;
    Int16Job::new(&model, input, None).assert_matches_cpu(&CudaBackend::new(host), &[0]);
}

/// The head has 131 million logits here, so a single byte for each would exceed the limit.
#[test]
fn embedding_and_head_copy_nothing_for_each_logit() {
    let model = large_vocabulary_model();
    let sampling = Some(Sampling {
        temperature: 700,
        seed: 1,
    });
    let input = PublicInput {
        ids: (0..1025).collect(),
        sequences: vec![Sequence {
            prompt: 25,
            completion: 1000,
            sampling,
        }],
        output: Vec::new(),
    };
    let job = Int16Job::new(&model, input, None);
    for (segment, state_len) in [(0, 0), (2, 16 << 10)] {
        let backend = CudaBackend::new(Host::counting().with_budget(DEFAULT_BUDGET_BYTES));
        assert!(
            job.on_device(&backend, segment, &vec![0; state_len])
                .is_ok()
        );
        let counts = backend.device().take_counts();
        println!("witness of segment {segment}: {counts:?}");
        assert!(counts.launches <= 22 && counts.copied_bytes() <= 8 << 20);
    }
    let device = Host::counting().with_budget(DEFAULT_BUDGET_BYTES);
    let (_, segments) = prove_and_count(device, model.clone(), &job.input, TOY_SECURITY);
    for counts in [segments[0].counts, segments[2].counts] {
        println!("whole proof: {counts:?}");
        assert!(counts.launches <= 1000 && counts.copied_bytes() <= 12 << 20);
    }
}

/// Checks the gathering of runs, with which a single device skips the zeros of a sparse product.
pub fn runs<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = crate::rng::Rng::new(32);
    let values = [rng.bases(64), rng.bases(16)];
    let columns = values.each_ref().map(|values| backend.column(values));
    if !backend.gathers_runs(&columns[0]) {
        return;
    }
    for starts in [&[][..], &[(0, 48), (1, 0), (0, 16)]] {
        let runs: Vec<_> = starts
            .iter()
            .map(|&(i, first)| (&columns[i], first))
            .collect();
        let cells = starts
            .iter()
            .flat_map(|&(i, first)| &values[i][first..first + 16]);
        let mut expected: Vec<QM31> = cells.map(|&cell| cell.into()).collect();
        expected.resize(64, ZERO);
        assert!(backend.to_host(&backend.gather_runs(&runs, 4, 64)) == expected);
    }
}
