//! Tests zero-knowledge proofs of a small int16 decoder, in which sent values are masked by
//! committed one-time pads. The proofs verify from their bytes, forgeries are rejected, and the
//! values that have no pad of their own look uniformly random to the verifier.
//!
//! A registration with hidden weights has an epoch (the id of its masked commitments). Its rows
//! have tails (appended random coefficients), and its Merkle leaves have salts. Each segment
//! commits to two random rows: row 0 is the mask column, and row 1 holds the pads.

use crate::common::at_half_rate;
use crate::view::{FixedChallenges, rank};
use obelysk_model::infer::generate_batch;
use obelysk_model::infer::int16::{Int16Trace, normalised_stream, padded_rows, run};
use obelysk_model::toy::{self, Int16Toy, int16_of};
use obelysk_model::{IntegerModel, StoredModel};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{self, Circuit, PublicInput, Sequence, exp_tables};
use obelysk_protocol::field::{FieldExpOps as _, M31, ONE, QM31, signed};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, HashSuite, Seed};
use obelysk_protocol::verifier::aggregate::{
    LazyStatement, SegmentBoundaries, StatementView as _, segment_fork, verify_bytes,
    verify_reduced,
};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::hiding::{self, boundary_pad_weight};
use obelysk_protocol::verifier::mode::{MODE_FORKED, Mode};
use obelysk_protocol::verifier::opening::CombinedProof;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::{Header, Proof};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::ungrouped::verify_padded;
use obelysk_protocol::verifier::{VerifyError, soundness};
use obelysk_shard::hiding::{
    BoundaryValues, HidingProver, MaskedSegment, commit_weights, random_rows, register_hidden,
};
use obelysk_shard::job::{self, JobError, LoadedModel};
use obelysk_shard::kernels::reference::join_digit_planes;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::kernels::{CodeShape, CommitKernels as _, Masks};
use obelysk_shard::local::prove_with_mode;
use obelysk_shard::prover::commitment::{ByteRows, CommittedValues, Oracle as _, RegisteredOracle};
use obelysk_shard::registration::RegisterError;
use obelysk_shard::witness::int16::{Trace, columns};
use obelysk_test_support::sample;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::LazyLock;
use tempfile::TempDir;

/// Base-2 logarithm of the length of a committed row.
const ROW_LOG: u8 = 16;
const SECURITY: SecurityParams = SecurityParams {
    queries: 12,
    g_seed: 3,
    g_fold: 2,
    g_query: 4,
    ..SecurityParams::standard(1)
};
const SEED: Seed = Seed([8; 32]);

/// A registered model, with an input that has the model's own completion.
struct Case {
    backend: Simd,
    model: IntegerModel,
    registered: Registered,
    secret: Key,
    input: PublicInput,
    dir: TempDir,
}

static CASE: LazyLock<Case> = LazyLock::new(|| {
    let backend = Simd::default();
    let secret = Key::new([1; 32]);
    let mut model = toy::int16(&Int16Toy {
        layers: 1,
        hidden_weights: true,
        ..Int16Toy::default()
    });
    if let Descriptor::Int16(descriptor) = &mut model.descriptor {
        descriptor.row_log = ROW_LOG;
    }
    let dir = tempfile::tempdir().unwrap();
    let registered = register_hidden::<Blake2s, _>(
        &backend,
        &model,
        SECURITY,
        [7; 32],
        &secret,
        dir.path(),
        &|_| (),
    )
    .unwrap();
    let mut ids = vec![3, 14, 15];
    ids.extend(
        generate_batch(&model.descriptor, &model.weights, &[&ids], 1, &[])
            .unwrap()
            .concat(),
    );
    let input = PublicInput {
        ids,
        sequences: vec![Sequence::greedy(3, 1)],
        output: Vec::new(),
    };
    Case {
        backend,
        model,
        registered,
        secret,
        input,
        dir,
    }
});

static PROOF: LazyLock<Proof> = LazyLock::new(|| CASE.prove(2));

impl Case {
    fn hiding_prover(&self) -> HidingProver<'_, Simd> {
        self.hiding_prover_for(&self.registered, self.dir.path())
    }

    fn hiding_prover_for<'a>(
        &'a self,
        registered: &'a Registered,
        dir: &'a Path,
    ) -> HidingProver<'a, Simd> {
        HidingProver {
            backend: &self.backend,
            registered,
            model: &self.model,
            dir,
            secret: &self.secret,
        }
    }

    /// Proves the input with this key.
    fn prove(&self, key: u8) -> Proof {
        self.hiding_prover()
            .prove::<Blake2s>(&self.input, &Key::new([key; 32]), &|_, _, _| ())
            .unwrap()
            .0
    }

    fn lazy_statement(&self) -> LazyStatement {
        LazyStatement::new::<Blake2s>(&self.registered, self.input.clone(), MODE_FORKED).unwrap()
    }
}

/// A segment's witness, with its incoming and outgoing hidden states.
struct SegmentWitness {
    index: usize,
    circuit: Circuit,
    columns: Vec<Vec<M31>>,
    states: (Vec<i32>, Vec<i32>),
}

impl SegmentWitness {
    fn new(index: usize) -> Self {
        let descriptor = int16_of(&CASE.model);
        let input = &CASE.input;
        let Int16Trace {
            embed,
            layers,
            head,
        } = run(&CASE.model, input).unwrap();
        let circuit = circuit::build(&CASE.model.descriptor, &exp_tables(), input, index).unwrap();
        let layer_input = embed.x.clone();
        let layer_output = layers[0].ffn.x.clone();
        let norm = normalised_stream(descriptor, 1, &layer_output, padded_rows(input));
        let (trace, states) = match index {
            0 => (Trace::Embed(&embed), (Vec::new(), layer_input)),
            1 => (
                Trace::Layer {
                    spec: &descriptor.layers[0],
                    input: &embed.x,
                    trace: &layers[0],
                },
                (layer_input, layer_output),
            ),
            _ => (
                Trace::Head {
                    input: &layers[0].ffn.x,
                    norm: &norm,
                    trace: &head,
                },
                (layer_output, Vec::new()),
            ),
        };
        Self {
            index,
            columns: columns(descriptor, &circuit, input, trace).unwrap(),
            circuit,
            states,
        }
    }

    /// Commits to the witness. The tree's randomness comes from [`key`], except for the rows in
    /// `random`.
    fn commit<S: HashSuite>(
        &self,
        prover: &HidingProver<'_, Simd>,
        random: Vec<Vec<M31>>,
    ) -> MaskedSegment<Simd> {
        prover.commit_columns::<S>(
            self.circuit.clone(),
            self.columns.clone(),
            &key(),
            random,
            self.states.0.clone(),
            self.states.1.clone(),
        )
    }

    /// Proves this segment alone. Returns the verifier's verdict and the boundary values that were
    /// sent.
    fn verdict(&self, committed: MaskedSegment<Simd>) -> (Result<(), VerifyError>, BoundaryValues) {
        let model = &CASE.registered;
        let statement = CASE.lazy_statement();
        let index = self.index;
        let root = committed.root();
        let (proof, boundaries) = CASE
            .hiding_prover()
            .prove_segment::<Blake2s>(&statement, &SEED, index, committed)
            .unwrap();
        let circuit = statement.circuit(model, index).unwrap();
        let view = hiding::input_with_pads::<Blake2s>(
            model,
            &statement,
            &SEED,
            index,
            &circuit,
            SegmentBoundaries::default()
                .with_incoming(&boundaries.0)
                .with_outgoing(&boundaries.1),
        );
        let transcript = &mut segment_fork::<Blake2s>(&SEED, &statement, index);
        (
            verify_padded(transcript, model, MODE_FORKED, &view, index, root, &proof),
            boundaries,
        )
    }
}

/// Returns the key from which all randomness of a tree is derived.
fn key() -> Key {
    Key::new([4; 32])
}

fn default_random_rows() -> Vec<Vec<M31>> {
    random_rows(&CASE.backend, &key(), ROW_LOG.into(), &[])
}

#[test]
#[ignore = "slow"]
fn a_zero_knowledge_proof_verifies_from_its_bytes() {
    let registered = Registered::read(&CASE.registered.write()).unwrap();
    assert_eq!(registered, CASE.registered);
    let bytes = PROOF.write();
    let accepted = verify_reduced::<Blake2s>(&registered, &bytes).unwrap();
    assert_eq!(
        (accepted.ids, accepted.sequences),
        (CASE.input.ids.clone(), CASE.input.sequences.clone())
    );
    // So few queries are allowed only in tests.
    assert!(matches!(
        verify_bytes::<Blake2s>(&registered, &bytes),
        Err(VerifyError::Security { .. })
    ));
    // The same keys give the same bytes on any machine; different keys give different bytes.
    let repeated_proof = CASE.prove(2);
    assert!(repeated_proof.write() == bytes);
    let other = CASE.prove(3);
    assert!(
        other.header.roots != PROOF.header.roots
            && other.header.boundaries != PROOF.header.boundaries
    );
}

fn layer_opening(proof: &mut Proof) -> &mut CombinedProof {
    proof.segments[1].opening.combined.as_mut().unwrap()
}

#[test]
fn changing_any_part_of_a_padded_proof_invalidates_it() {
    fn layer_pads_proof(p: &mut Proof) -> &mut hiding::PadsProof {
        p.segments[1].pads.as_mut().unwrap()
    }
    let changes: [fn(&mut Proof); 22] = [
        |p| p.header.boundaries[0] += ONE,
        |p| p.header.boundaries.swap(0, 1),
        |p| p.segments[1].claims.logup[0].mask[2] += ONE,
        |p| p.segments[1].claims.logup[5].rounds[2].0[1] += ONE,
        |p| p.segments[1].claims.product.accumulators[0] += ONE,
        |p| p.segments[1].claims.product.rounds[0].0[2] += ONE,
        |p| p.segments[1].claims.product.claims[0] += ONE,
        |p| p.segments[1].claims.product.weights[1] += ONE,
        |p| p.segments[1].claims.last.rounds[3].0[0] += ONE,
        // The last column is the mask column, which no constraint reads.
        |p| {
            p.segments[1]
                .claims
                .last
                .columns
                .iter_mut()
                .last()
                .into_iter()
                .for_each(|v| *v += ONE)
        },
        |p| layer_pads_proof(p).inverse += ONE,
        |p| layer_pads_proof(p).line.lower[2] += ONE,
        |p| layer_pads_proof(p).line.lower[2] = QM31::default(),
        |p| layer_pads_proof(p).line.masked[7] += ONE,
        |p| layer_pads_proof(p).line.masked.truncate(7),
        |p| p.segments[1].pads = None,
        |p| layer_opening(p).values[0] += ONE,
        |p| layer_opening(p).values[1] += ONE,
        |p| layer_opening(p).joint[15].0[1] += ONE,
        |p| {
            layer_opening(p)
                .message
                .iter_mut()
                .last()
                .into_iter()
                .for_each(|v| *v += ONE)
        },
        // A salt, the last symbol of a leaf.
        |p| {
            layer_opening(p).oracles[0]
                .symbols
                .iter_mut()
                .last()
                .into_iter()
                .for_each(|v| *v += signed(1))
        },
        |p| p.segments[1].opening.combined = p.segments[2].opening.combined.clone(),
    ];
    assert!(verify::<Blake2s>(&CASE.registered, &PROOF).is_ok());
    for (i, change) in changes.into_iter().enumerate() {
        let mut proof = PROOF.clone();
        change(&mut proof);
        assert!(
            verify::<Blake2s>(&CASE.registered, &proof).is_err(),
            "change {i}"
        );
        assert!(
            verify_reduced::<Blake2s>(&CASE.registered, &proof.write()).is_err(),
            "change {i}, from bytes"
        );
    }
}

/// These provers are honest in every other step; the equations between padded values reject them.
#[test]
#[ignore = "slow"]
fn a_false_witness_is_rejected() {
    for index in 0..3 {
        let honest = SegmentWitness::new(index);
        assert_eq!(
            honest
                .verdict(honest.commit::<Blake2s>(&CASE.hiding_prover(), default_random_rows()))
                .0,
            Ok(()),
            "segment {index}"
        );
        // The first column, a column in the middle, and a multiplicity column.
        let last_column = honest.circuit.columns.len() - 1;
        for column in [0, last_column / 2, last_column] {
            let mut forged = SegmentWitness::new(index);
            forged.columns[column][0] += signed(1);
            let verdict = forged
                .verdict(forged.commit::<Blake2s>(&CASE.hiding_prover(), default_random_rows()))
                .0;
            assert!(
                matches!(verdict, Err(VerifyError::Opening(_))),
                "segment {index}, column {column}: {verdict:?}"
            );
        }
    }
}

/// A prover must use the pads that it committed to. This covers the pads of a boundary, of a value
/// and of a mask.
#[test]
fn pads_chosen_after_the_commitment_are_rejected() {
    let layer = SegmentWitness::new(1);
    let honest = &PROOF.segments[1];
    let mask_pad_index = honest.claims.count() + honest.pads.as_ref().unwrap().line.masked.len();
    for pad in [0, 40, mask_pad_index] {
        let mut committed = layer.commit::<Blake2s>(&CASE.hiding_prover(), default_random_rows());
        committed.pads[pad] += ONE;
        let verdict = layer.verdict(committed).0;
        assert!(
            matches!(verdict, Err(VerifyError::Opening(_))),
            "pad {pad}: {verdict:?}"
        );
    }
}

/// A prover also cannot reorder its committed pads, use the pads of another segment, or use pads
/// when it committed to zeros.
#[test]
fn uncommitted_or_reordered_pads_are_rejected() {
    let layer = SegmentWitness::new(1);
    let commit = |random| layer.commit::<Blake2s>(&CASE.hiding_prover(), random);
    let honest_pads = commit(default_random_rows()).pads;
    let mut swapped = commit(default_random_rows());
    let mut zero_pads = default_random_rows();
    swapped.pads.swap(40, 41);
    zero_pads[1].fill(signed(0));
    let [mut foreign, mut uncommitted] = [default_random_rows(), zero_pads].map(commit);
    foreign.pads = commit(random_rows(
        &CASE.backend,
        &key().segment(2),
        ROW_LOG.into(),
        &[],
    ))
    .pads;
    uncommitted.pads = honest_pads;
    for (i, committed) in [swapped, foreign, uncommitted].into_iter().enumerate() {
        let verdict = layer.verdict(committed).0;
        assert!(
            matches!(verdict, Err(VerifyError::Opening(_))),
            "case {i}: {verdict:?}"
        );
    }
}

/// A segment that shifts a hidden state by a constant, and compensates in the pad that both
/// neighbours add, sends the same boundary value only if it knew the pad's weight in advance.
#[test]
fn a_state_shifted_by_a_constant_has_a_different_boundary_value() {
    let boundary_value = |states, random| {
        let layer = SegmentWitness {
            states,
            ..SegmentWitness::new(1)
        };
        layer
            .verdict(layer.commit::<Blake2s>(&CASE.hiding_prover(), random))
            .1
            .0[0]
    };
    let (incoming, outgoing) = SegmentWitness::new(1).states;
    let honest = boundary_value((incoming.clone(), outgoing.clone()), default_random_rows());
    let shifted_boundary_value = |shift: QM31| {
        let mut random = default_random_rows();
        random[1]
            .iter_mut()
            .zip(shift.to_m31_array())
            .for_each(|(cell, shift)| *cell -= shift);
        boundary_value(
            (incoming.iter().map(|x| x + 1).collect(), outgoing.clone()),
            random,
        )
    };
    let weight = boundary_pad_weight::<Blake2s>(&SEED, &CASE.lazy_statement(), &CASE.registered, 0);
    assert!(
        shifted_boundary_value(ONE) == honest + ONE - weight
            && shifted_boundary_value(ONE) != honest
    );
    assert_eq!(shifted_boundary_value(weight.inverse()), honest);
}

/// With fixed challenges, a proof is an affine function of the randomness. Every value, point on a
/// line and boundary value has its own pad, and the random vector masks the combined codeword in
/// the same way. That leaves the pad row's value, the joint rounds and, because it depends on the
/// same cells, the value sent for the mask column. These are uniform if the mask column, its pad
/// and the unused cells of the pad row together give them full rank.
#[test]
#[ignore = "slow"]
fn values_sent_for_the_pad_row_are_uniform() {
    let dir = tempfile::tempdir().unwrap();
    // This text is short, so the rows can be short too. A real registration would require enough
    // space for the longest text.
    let row_log = 14usize;
    let model = at_half_rate(CASE.model.clone(), row_log as u8);
    let mut registered = Registered {
        descriptor: model.descriptor.clone(),
        roots: Vec::new(),
        segment_digests: Vec::new(),
        ..CASE.registered.clone()
    };
    let prover = HidingProver {
        model: &model,
        ..CASE.hiding_prover_for(&registered, dir.path())
    };
    registered = commit_weights::<FixedChallenges, _>(&prover, &|_| ()).unwrap();
    let prover = HidingProver {
        model: &model,
        ..CASE.hiding_prover_for(&registered, dir.path())
    };
    let random = || random_rows(&CASE.backend, &key(), row_log as u32, &[]);
    let statement =
        LazyStatement::new::<FixedChallenges>(&registered, CASE.input.clone(), MODE_FORKED)
            .unwrap();
    let prove = |witness: &SegmentWitness, random| {
        let committed = witness.commit::<FixedChallenges>(&prover, random);
        prover
            .prove_segment::<FixedChallenges>(&statement, &SEED, witness.index, committed)
            .unwrap()
    };
    let sent_values = |witness: &SegmentWitness, random| -> Vec<M31> {
        let proof = prove(witness, random).0;
        let CombinedProof { joint, values, .. } = proof.opening.combined.unwrap();
        let mask = proof.claims.last.columns.last().copied();
        joint
            .iter()
            .flat_map(|poly| poly.0)
            .chain([values[0]])
            .chain(mask)
            .flat_map(|v| v.to_m31_array())
            .collect()
    };
    // The cells of the pad for the mask column's value, which is the last claim.
    let mask_pad_cells = |witness: &SegmentWitness| {
        let (proof, (incoming, outgoing)) = prove(witness, random());
        let pad = incoming.len() + outgoing.len() + proof.claims.count() - 1;
        4 * pad..4 * pad + 4
    };
    // The changes in the sent values when some cells of one row are resampled, repeated often
    // enough that more samples would not raise the rank.
    let deltas = |witness: &SegmentWitness, row: usize, cells: Range<usize>| -> Vec<Vec<M31>> {
        let baseline = sent_values(witness, random());
        let delta = |i: usize| {
            let mut rows = random();
            let other = random_rows(
                &CASE.backend,
                &Key::new([100 + i as u8; 32]),
                row_log as u32,
                &[],
            );
            rows[row][cells.clone()].copy_from_slice(&other[row][cells.clone()]);
            sent_values(witness, rows)
                .iter()
                .zip(&baseline)
                .map(|(&a, &b)| a - b)
                .collect()
        };
        (0..(4 * (row_log + 1) + 2).min(cells.len()))
            .map(delta)
            .collect()
    };
    let half = 1 << (row_log - 1);
    let coordinates = 4 * (2 * row_log + 2);
    for index in sample(1, 0..3) {
        let witness = SegmentWitness::new(index);
        let [column, pads, mask_pad] = [
            (0, 0..2 * half),
            (1, half..2 * half),
            (1, mask_pad_cells(&witness)),
        ]
        .map(|(row, cells)| deltas(&witness, row, cells));
        assert_eq!(
            rank([&column[..], &pads, &mask_pad].concat()),
            coordinates,
            "segment {index}"
        );
        if index == 1 {
            let few_deltas = deltas(&witness, 0, 0..16);
            assert!(
                rank([&few_deltas[..], &pads, &mask_pad].concat()) < coordinates,
                "with 16 cells instead of a row"
            );
            assert!(
                rank([column, mask_pad].concat()) < coordinates,
                "without random cells after the pads"
            );
        }
    }
}

/// Symbols that are computed only at the opened positions, including tails and salts, match those
/// of the full codewords.
#[test]
fn masked_rows_open_from_a_file_as_from_memory() {
    let backend = &CASE.backend;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("rows");
    for (row_log, tail, digit_planes) in [(4, 4, 1), (9, 32, 2)] {
        let code = CodeShape {
            h: row_log,
            blowup_log: 2,
        };
        let masks = Masks {
            key: key(),
            tail,
            salt: 5,
        };
        let bytes: Vec<i8> = (0..(3 * digit_planes) << row_log)
            .map(|i| (i * i % 251) as u8 as i8)
            .collect();
        let values = backend.base(join_digit_planes(&bytes, digit_planes));
        let memory =
            CommittedValues::with_masks::<Blake2s>(backend, code, values, 3, Some(masks.clone()));
        let rows = ByteRows {
            bytes,
            digits: digit_planes,
            masks: Some(masks),
        };
        let registered =
            RegisteredOracle::register::<Blake2s>(backend, code, rows.clone(), &path, true)
                .unwrap();
        let reopened =
            RegisteredOracle::open::<Blake2s>(backend, code, rows, &path, &memory.root()).unwrap();
        let positions = [0, 1, 17, 63];
        let nodes = [(0, 2), (0, 16), (2, 5), (1, 0)];
        let coefficients = [ONE, -ONE, ONE + ONE];
        for oracle in [&registered, &reopened] {
            assert_eq!(
                oracle.opened(backend, &positions, &nodes),
                memory.opened(backend, &positions, &nodes)
            );
            assert_eq!(
                oracle.tail(backend, &coefficients),
                memory.tail(backend, &coefficients)
            );
        }
    }
}

/// Models with public weights use the same prover code, with no pads subtracted from the values
/// that are sent.
#[test]
fn proofs_with_public_weights_match_the_golden_bytes() {
    let release = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/f0d951a");
    let folder = release.join("home/models/decoder");
    let registered = Registered::read(&fs::read(folder.join("registered.obr")).unwrap()).unwrap();
    let loaded = LoadedModel::<Blake2s, Simd>::new(
        registered,
        StoredModel::open(&folder, 1 << 20).unwrap(),
        folder,
    );
    for name in ["decoder-0.obk", "decoder-1.obk", "decoder-2.obk"] {
        let bytes = fs::read(release.join("proofs").join(name)).unwrap();
        let Header {
            ids,
            sequences,
            output,
            mode,
            ..
        } = Header::read(&mut Reader::new(&bytes)).unwrap();
        let input = PublicInput {
            ids,
            sequences,
            output,
        };
        let mode = Mode::from_id(mode).unwrap();
        assert!(
            prove_with_mode(&CASE.backend, &loaded, &input, mode, &|_, _, _| ())
                .unwrap()
                .0
                .write()
                == bytes,
            "{name}"
        );
    }
}

#[test]
fn models_with_an_epoch_need_the_hiding_prover() {
    let backend = &CASE.backend;
    let dir = tempfile::tempdir().unwrap();
    let loaded = LoadedModel::<Blake2s, Simd>::new(
        CASE.registered.clone(),
        CASE.model.clone(),
        dir.path().to_path_buf(),
    );
    assert!(matches!(
        job::commit(backend, &loaded, &CASE.input, 0, &[]),
        Err(JobError::Epoch)
    ));
    let without_epoch = Registered {
        epoch: None,
        ..CASE.registered.clone()
    };
    let result = CASE
        .hiding_prover_for(&without_epoch, dir.path())
        .prove::<Blake2s>(&CASE.input, &key(), &|_, _, _| ());
    assert!(matches!(
        result,
        Err(JobError::Verify(VerifyError::Input(_)))
    ));
    assert!(matches!(
        obelysk_protocol::verifier::ungrouped::check_supported(&CASE.registered, 3),
        Err(VerifyError::Input(_))
    ));
    let encoder = toy::model(0);
    let result = register_hidden::<Blake2s, _>(
        backend,
        &encoder,
        SECURITY,
        [7; 32],
        &CASE.secret,
        dir.path(),
        &|_| (),
    );
    assert!(matches!(result, Err(RegisterError::Epoch(_))));
    // If the weights are not declared hidden, an equation may have two witnesses.
    let mut public_weights = CASE.registered.clone();
    if let Descriptor::Int16(descriptor) = &mut public_weights.descriptor {
        descriptor.hidden_weights = false;
    }
    assert_eq!(
        verify_bytes::<Blake2s>(&public_weights, &PROOF.write()),
        Err(VerifyError::Hiding)
    );
    // Registration files with a different hiding scheme or a wrong length are rejected.
    let bytes = CASE.registered.write();
    let mut other = bytes.clone();
    other[bytes.len() - 17] += 1;
    assert!(
        Registered::read(&other).is_err()
            && Registered::read(&[&bytes[..], &[0]].concat()).is_err()
    );
    assert!(Registered::read(&bytes[..bytes.len() - 1]).is_err());
}

#[test]
fn rows_too_short_for_pads_are_rejected() {
    for row_log in [6, 10] {
        let mut model = CASE.model.clone();
        let dir = tempfile::tempdir().unwrap();
        if let Descriptor::Int16(descriptor) = &mut model.descriptor {
            descriptor.row_log = row_log;
        }
        let result = register_hidden::<Blake2s, _>(
            &CASE.backend,
            &model,
            SECURITY,
            [7; 32],
            &CASE.secret,
            dir.path(),
            &|_| (),
        );
        let reason = result.map(|_| ()).unwrap_err().to_string();
        assert!(
            reason.contains("row_log") && reason.contains(&format!("2^{row_log}")),
            "{reason}"
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}

#[test]
fn extra_queries_compensate_for_tails() {
    let circuits: Vec<Circuit> = (0..3)
        .map(|i| {
            CASE.lazy_statement()
                .circuit(&CASE.registered, i)
                .unwrap()
                .into_owned()
        })
        .collect();
    let bits = |security| {
        let model = Registered {
            security,
            ..CASE.registered.clone()
        };
        soundness::minimum(&soundness::budget(&model, Mode::Forked, &circuits))
    };
    assert!((100.0..110.0).contains(&bits(SecurityParams::with_tails(2))));
    assert!(bits(SecurityParams::standard(2)) < bits(SecurityParams::with_tails(2)));
}
