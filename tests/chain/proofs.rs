//! Tests with honest proofs of toy models: the interpreter of programs (circuits encoded for the
//! Starknet contract) computes the same values as the verifier at every step, and calldata
//! round-trips.

use crate::programs::SECURITY;
use crate::toys::{SEQUENCE_LENGTHS, input, toys};
use obelysk_chain::calldata::{
    OpeningData, read_opening, read_segment, write_opening, write_segment,
};
use obelysk_chain::{Felt, Program, Session, SessionError, parse, session, session_with};
use obelysk_model::IntegerModel;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::field::{ONE, QM31};
use obelysk_protocol::transcript::{Blake2s, HashSuite, Poseidon252};
use obelysk_protocol::verifier::aggregate::{
    ForkSeeds, SegmentBoundaries, SegmentInstance, StatementView as _, segment_fork, verify_reduced,
};
use obelysk_protocol::verifier::boundary::input_for_segment;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::logup;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::opening::OpeningProof;
use obelysk_protocol::verifier::plan::plan;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::seed::open_statement;
use obelysk_protocol::verifier::segment::{collect_plan_input, verify as verify_claims};
use obelysk_protocol::verifier::ungrouped::{next_start, verify_segment};
use obelysk_protocol::verifier::value::Clear;
use obelysk_shard::job::LoadedModel;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::prove_with_mode;
use obelysk_shard::registration::{register, register_groups};
use obelysk_test_models::toy;
use obelysk_test_support::sample;
use std::path::Path;
use std::sync::OnceLock;

/// A prover for one registered model. Registration takes about as long as proving, so all inputs of
/// a model share it.
pub struct TestProver<S: HashSuite> {
    backend: Simd,
    loaded: LoadedModel<S, Simd>,
    _folder: Option<tempfile::TempDir>,
}

impl<S: HashSuite> TestProver<S> {
    pub fn new(model: IntegerModel, security: SecurityParams) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let prover = Self::in_folder(model, security, folder.path());
        Self {
            _folder: Some(folder),
            ..prover
        }
    }

    pub fn with_groups(model: IntegerModel, security: SecurityParams, groups: &Groups) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let backend = Simd::default();
        let path = folder.path();
        let registered =
            register_groups::<S, _>(&backend, &model, groups, security, [7; 32], path, &|_| ());
        Self {
            backend,
            loaded: LoadedModel::new(registered.unwrap(), model, path.to_path_buf()),
            _folder: Some(folder),
        }
    }

    /// Creates a prover that lives until the process exits. Its folder is not removed on exit; the
    /// next run removes it.
    fn persistent(model: IntegerModel, name: &str) -> Self {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        drop(std::fs::remove_dir_all(&folder));
        std::fs::create_dir_all(&folder).unwrap();
        Self::in_folder(model, SECURITY, &folder)
    }

    fn in_folder(model: IntegerModel, security: SecurityParams, folder: &Path) -> Self {
        let backend = Simd::default();
        let registered =
            register::<S, _>(&backend, &model, security, [7; 32], folder, &|_| ()).unwrap();
        let loaded = LoadedModel::new(registered, model, folder.to_path_buf());
        Self {
            backend,
            loaded,
            _folder: None,
        }
    }

    pub fn prove(&self, input: &PublicInput, mode: Mode) -> (Registered, Proof) {
        let (proof, _) =
            prove_with_mode(&self.backend, &self.loaded, input, mode, &|_, _, _| ()).unwrap();
        (self.loaded.registered.clone(), proof)
    }
}

/// Returns the prover of toy decoder number `toy`, and an input for it. The row length is chosen so
/// that every call fits in a transaction. Each toy is registered once for all tests.
pub fn decoder(
    toy: usize,
    lengths: &[(u32, u32)],
) -> (&'static TestProver<Poseidon252>, PublicInput) {
    static PROVER: [OnceLock<TestProver<Poseidon252>>; 7] = [const { OnceLock::new() }; 7];
    let config = toys()[toy];
    let mut model = toy::decoder(&config);
    toy::decoder_mut(&mut model).row_log = 12;
    let input = input(&model, lengths, config.seed);
    (
        PROVER[toy].get_or_init(|| TestProver::persistent(model, &format!("chain-toy-{toy}"))),
        input,
    )
}

/// Returns the prover of the toy encoder, which is registered once for all tests.
pub fn encoder() -> &'static TestProver<Poseidon252> {
    static PROVER: OnceLock<TestProver<Poseidon252>> = OnceLock::new();
    PROVER.get_or_init(|| TestProver::persistent(toy::model(5), "chain-encoder"))
}

/// Returns a proof that several tests share: the first toy decoder in mode 2 (aggregated).
pub fn shared_proof() -> &'static (Registered, Proof) {
    static SHARED_PROOF: OnceLock<(Registered, Proof)> = OnceLock::new();
    SHARED_PROOF.get_or_init(|| {
        let (prover, input) = decoder(0, SEQUENCE_LENGTHS[3]);
        prover.prove(&input, Mode::Aggregated)
    })
}

/// Asserts that the verifier and the program interpreter compute the same values for every segment.
fn assert_matches_verifier(model: &Registered, proof: &Proof, session: &Session) {
    let (statement, transcript, seed) =
        open_statement::<Poseidon252>(model, &proof.header).unwrap();
    assert_eq!(
        (session.opened.0, session.opened.1),
        (*transcript.state(), seed)
    );
    let mut fork_seed = seed;
    for (index, (segment, interpreted)) in proof.segments.iter().zip(&session.segments).enumerate()
    {
        let circuit = statement.circuit(model, index).unwrap();
        let boundaries = SegmentBoundaries::select(
            &proof.header.boundaries,
            model.descriptor.boundary_columns(statement.input.tokens()),
            index,
        );
        let segment_input =
            input_for_segment::<Poseidon252>(model, &statement, &seed, index, &circuit, boundaries);
        let mut transcript = segment_fork::<Poseidon252>(&fork_seed, &statement, index);
        assert_eq!(interpreted.fork, *transcript.state());
        let claims = verify_claims(&mut transcript, &segment_input, &segment.claims).unwrap();
        // `reading` records the interpreter's intermediate values. Its `last` starts with the final
        // sumcheck's batching challenge and initial claim.
        let reading = &interpreted.reading;
        assert_eq!(claims.values, (reading.r.clone(), reading.value));
        assert_eq!(
            (&claims.weights, &claims.tables),
            (&reading.weights, &reading.tables)
        );
        assert_eq!(interpreted.claimed, *transcript.state());
        let leaf = {
            let mut transcript = segment_fork::<Poseidon252>(&fork_seed, &statement, index);
            transcript.absorb_felts("boundary.in", boundaries.incoming);
            transcript.absorb_felts("boundary.out", boundaries.outgoing);
            assert_eq!(
                reading.alpha_beta,
                (transcript.draw("alpha"), transcript.draw("beta"))
            );
            logup::verify(&mut transcript, &segment.claims.logup, &mut Clear).unwrap()
        };
        assert_eq!(reading.leaf, leaf);

        let input = collect_plan_input(
            reading.alpha_beta,
            reading.last[0],
            &leaf,
            &segment_input,
            &segment.claims.tables,
            &segment.claims.product,
        );
        assert_eq!(
            plan(&circuit, &reading.points, &input).unwrap().claim,
            reading.last[1]
        );
        let root = proof.header.roots[index];
        let verified_segment = verify_segment::<Poseidon252>(
            model,
            &statement,
            ForkSeeds::new(seed).with_start(fork_seed),
            SegmentInstance::new(index, &circuit, root),
            boundaries,
            segment,
        )
        .unwrap();
        let reduced: Vec<_> = interpreted.rows.iter().map(|r| r.reduced.clone()).collect();
        assert_eq!(verified_segment.digest, interpreted.closing);
        assert!(
            verified_segment.reduced
                == if statement.mode.opens_each() {
                    Vec::new()
                } else {
                    reduced
                }
        );
        fork_seed = next_start(statement.mode, fork_seed, verified_segment.digest);
    }
}

/// Asserts that decoding the calldata reproduces the proof.
fn assert_calldata_round_trips(model: &Registered, proof: &Proof, session: &Session) {
    let row_log = model.opening().h as usize;
    for ((program, interpreted), segment) in session
        .programs
        .iter()
        .zip(&session.segments)
        .zip(&proof.segments)
    {
        let (claims, rows) = read_segment(program, row_log, &interpreted.data).unwrap();
        assert!(claims == segment.claims && rows == segment.opening.rows);
    }
    let openings: Vec<_> = proof
        .segments
        .iter()
        .filter_map(|s| s.opening.combined.as_ref())
        .chain(&proof.opening)
        .collect();
    assert_eq!(openings.len(), session.openings.len());
    for (opened, opening) in session.openings.iter().zip(openings) {
        assert!(read_opening(&opened.shape, &opened.data).as_ref() == Ok(opening));
    }
}

/// Builds the verification session of a valid proof, and asserts that it agrees with the verifier
/// and that its calldata round-trips.
pub fn checked_session(model: &Registered, proof: &Proof) -> Session {
    let accepted = verify_reduced::<Poseidon252>(model, &proof.write()).unwrap();
    let proof_session = session(model, proof).unwrap();
    assert!(parse(model, &proof.write()).as_ref() == Ok(proof));
    assert_eq!(proof_session.digest, accepted.digest);
    assert_matches_verifier(model, proof, &proof_session);
    assert_calldata_round_trips(model, proof, &proof_session);
    proof_session
}

#[test]
fn decoder_programs_agree_with_the_verifier_for_every_option() {
    for (toy, lengths) in sample(
        1,
        (0..toys().len()).zip(SEQUENCE_LENGTHS.into_iter().cycle()),
    ) {
        let (prover, input) = decoder(toy, lengths);
        let (model, proof) = prover.prove(&input, Mode::Aggregated);
        checked_session(&model, &proof);
    }
}

#[test]
fn encoder_programs_agree_with_the_verifier() {
    let prover = encoder();
    for ids in sample(1, [vec![3, 1, 4, 1, 5], vec![2; 8], vec![1]]) {
        let (model, proof) = prover.prove(&PublicInput::text(ids), Mode::Aggregated);
        checked_session(&model, &proof);
        crate::forecast::check_forecast(&model, &proof);
    }
}

#[test]
#[ignore = "long: proves an encoder again under Poseidon, which is slow"]
fn sessions_support_every_mode_but_only_the_poseidon_suite() {
    let input = PublicInput::text(vec![1, 2, 3]);
    let prover = encoder();
    for mode in [Mode::Sequential, Mode::Forked] {
        let (model, proof) = prover.prove(&input, mode);
        assert!(checked_session(&model, &proof).joined.is_none());
    }
    let (model, proof) =
        TestProver::<Blake2s>::new(toy::model(5), SECURITY).prove(&input, Mode::Aggregated);
    assert_eq!(
        session(&model, &proof).unwrap_err(),
        SessionError::Suite(Blake2s::ID)
    );
}

/// Returns every field element of a segment's claims, in order.
fn claim_elements(proof: &mut Proof, segment: usize) -> Vec<&mut QM31> {
    let claims = &mut proof.segments[segment].claims;
    let mut out: Vec<&mut QM31> = Vec::new();
    for layer in &mut claims.logup {
        out.extend(layer.rounds.iter_mut().flat_map(|r| &mut r.0));
        out.extend(&mut layer.mask);
    }
    out.extend(&mut claims.tables);
    out.extend(&mut claims.product.accumulators);
    out.extend(claims.product.rounds.iter_mut().flat_map(|r| &mut r.0));
    out.extend(&mut claims.product.claims);
    out.extend(&mut claims.product.weights);
    out.extend(claims.last.rounds.iter_mut().flat_map(|r| &mut r.0));
    out.extend(&mut claims.last.columns);
    out
}

#[test]
fn changed_element_is_rejected_by_interpreter_and_verifier() {
    let (model, proof) = shared_proof();
    let programs = session(model, proof).unwrap().programs;
    let is_rejected = |tampered: &Proof| {
        session_with(model, tampered, programs.clone()).is_err()
            && verify_reduced::<Poseidon252>(model, &tampered.write()).is_err()
    };
    for segment in 0..proof.segments.len() {
        let count = claim_elements(&mut proof.clone(), segment).len();
        for i in sample(
            6,
            (segment..count)
                .step_by(53)
                .chain(count.saturating_sub(2)..count),
        ) {
            let mut tampered = proof.clone();
            *claim_elements(&mut tampered, segment)[i] += ONE;
            assert!(is_rejected(&tampered), "segment {segment}, number {i}");
        }
    }
    for i in 0..proof.header.boundaries.len() {
        let mut tampered = proof.clone();
        tampered.header.boundaries[i] += ONE;
        assert!(is_rejected(&tampered), "boundary value {i}");
    }
}

/// Mutates one felt at a time and asserts that the result is either rejected or re-encodes to
/// exactly the mutated felts.
fn assert_canonical_encoding(felts: &[Felt], reencode: impl Fn(&[Felt]) -> Option<Vec<Felt>>) {
    for at in (0..felts.len()).step_by(felts.len() / 23 + 1) {
        for bit in [0u64, 31, 62, 100, 191, 247, 248, 250] {
            let mut mutated = felts.to_vec();
            mutated[at] += Felt::TWO.pow(bit);
            if let Some(written) = reencode(&mutated) {
                assert!(
                    written == mutated && mutated != felts,
                    "felt {at}, bit {bit}"
                );
            }
        }
        let mut short = felts.to_vec();
        let mut long = felts.to_vec();
        short.remove(at);
        long.insert(at, Felt::ZERO);
        assert!(
            reencode(&short).is_none() && reencode(&long).is_none(),
            "felt {at}"
        );
    }
}

#[test]
fn changed_calldata_is_rejected_or_decodes_to_a_different_proof() {
    let (prover, input) = decoder(5, SEQUENCE_LENGTHS[2]);
    let (model, proof) = prover.prove(&input, Mode::Aggregated);
    let proof_session = session(&model, &proof).unwrap();
    let row_log = model.opening().h as usize;
    let reencode_segment = |program: &Program, felts: &[Felt]| {
        let (claims, rows) = read_segment(program, row_log, felts).ok()?;
        write_segment(
            program,
            row_log,
            &claims,
            &OpeningProof {
                rows,
                combined: None,
            },
        )
        .ok()
    };
    for (program, interpreted) in proof_session.programs.iter().zip(&proof_session.segments) {
        assert_canonical_encoding(&interpreted.data, |felts| reencode_segment(program, felts));
    }
    let opened = &proof_session.openings[0];
    let reencode_opening = |data: OpeningData| {
        write_opening(&opened.shape, &read_opening(&opened.shape, &data).ok()?).ok()
    };
    assert_canonical_encoding(&opened.data.head, |head| {
        reencode_opening(OpeningData {
            head: head.to_vec(),
            ..opened.data.clone()
        })
        .map(|d| d.head)
    });
    for i in 0..opened.data.trees.len() {
        assert_canonical_encoding(&opened.data.trees[i], |tree| {
            let mut data = opened.data.clone();
            data.trees[i] = tree.to_vec();
            reencode_opening(data).map(|mut d| d.trees.swap_remove(i))
        });
    }
    let mut other = opened.data.clone();
    other.trees.pop();
    assert!(read_opening(&opened.shape, &other).is_err());
}
