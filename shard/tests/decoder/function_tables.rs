//! Tests committed function tables (lookup tables such as activations, which the Poseidon suite
//! commits to at registration) against provers that look up entries outside the table, claim false
//! values of the table, or open different functions. Everything after the forgery is recomputed to
//! match it, so only the opening can reject the proof.

use super::fixture::ModelFixture;
use super::forger::segment_trace;
use super::toys::{SEQUENCE_LENGTHS, input, toys};
use crate::common::{SimdGrinder, with_cheap_code};
use obelysk_model::IntegerModel;
use obelysk_model::infer::decoder::{DecoderTrace, run};
use obelysk_protocol::PROTOCOL_VERSION;
use obelysk_protocol::circuit::functions::{FunctionLayout, claimed_functions, function_of};
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::circuit::{self, PublicInput, exp_tables};
use obelysk_protocol::field::{
    FieldExpOps as _, M31, ONE, QM31, RoundPoly, ZERO, eq_vector, signed,
};
use obelysk_protocol::transcript::{
    Blake2s, Digest, HashSuite as _, Poseidon252, Seed, Transcript,
};
use obelysk_protocol::verifier::aggregate::{
    SegmentBoundaries, Statement, absorb_closing, absorb_roots, segment_fork, verify_reduced,
};
use obelysk_protocol::verifier::boundary::{boundary_point, input_for_segment};
use obelysk_protocol::verifier::final_sumcheck::{stack_value, value_rows};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::opening::{
    Claim, CombinedProof, OpeningParams, OpeningProof, OracleClaim, Residual, absorb_all, label,
    row_vars,
};
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::plan::plan;
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::proof::{Header, Proof, SegmentProof};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::seed::main_transcript;
use obelysk_protocol::verifier::segment::{
    ClaimsProof, OpeningClaims, collect_plan_input, extend_rho, join_tiles, open_fork,
};
use obelysk_protocol::verifier::span::oracle_claims;
use obelysk_protocol::verifier::{VerifyError, tables};
use obelysk_shard::hidden_state::boundary_values;
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::prover::commitment::{CommittedValues, Oracle, RegisteredOracle};
use obelysk_shard::prover::final_sumcheck::{self, Grinder};
use obelysk_shard::prover::opening::{
    self, OpeningInput, draw_queries, fold_phase, grind_and_draw, kernel, open_layers, open_oracle,
    prove_rows,
};
use obelysk_shard::prover::{logup, product};
use obelysk_shard::registration::{self, code_shape};
use obelysk_shard::witness::decoder;
use obelysk_test_models::toy::{self, decoder_mut, decoder_of};
use std::sync::{Arc, Mutex, OnceLock};

type Suite = Poseidon252;

/// The segment whose function tables are forged.
const LAYER: usize = 1;

/// Returns the registered model.
fn fixture() -> &'static ModelFixture<Suite, Simd> {
    static FIXTURE: OnceLock<ModelFixture<Suite, Simd>> = OnceLock::new();
    FIXTURE.get_or_init(|| {
        ModelFixture::new(&Simd::default(), with_cheap_code(toy::decoder(&toys()[0])))
    })
}

type Commitment = Arc<CommittedValues<Simd>>;

/// Commits to a stack of cells with the registered model's code. Poseidon is slow and the forgers
/// have most stacks in common, so each is committed once.
fn commit_once(stack: Vec<M31>) -> Commitment {
    static CACHE: Mutex<Vec<(Vec<M31>, Commitment)>> = Mutex::new(Vec::new());
    let code = code_shape(&fixture().model.descriptor);
    let mut cache = CACHE.lock().unwrap();
    if let Some((_, commitment)) = cache.iter().find(|(cells, _)| *cells == stack) {
        return Arc::clone(commitment);
    }
    let commitment = Arc::new(CommittedValues::commit::<Suite>(
        &Simd::default(),
        code,
        stack.clone(),
    ));
    cache.push((stack, Arc::clone(&commitment)));
    commitment
}

/// Returns the same model with a different activation table, which has the same entries in a
/// different order.
fn other_model() -> IntegerModel {
    let mut model = fixture().model.clone();
    decoder_mut(&mut model).layers[LAYER - 1]
        .activation
        .rotate_left(300);
    model
}

/// The committed function tables of a model, which report either their real root or a false one.
struct FunctionTables {
    oracle: Commitment,
    claimed_root: Option<Digest>,
}

impl FunctionTables {
    fn commit(model: &IntegerModel, claimed_root: Option<Digest>) -> Self {
        let layout = FunctionLayout::of_model(&model.descriptor, &exp_tables()).unwrap();
        let digits: Vec<M31> = layout
            .stack()
            .into_iter()
            .map(|d| signed(d.into()))
            .collect();
        Self {
            oracle: commit_once(digits),
            claimed_root,
        }
    }
}

impl Oracle<Simd> for FunctionTables {
    fn rows(&self) -> usize {
        self.oracle.rows()
    }

    fn root(&self) -> Digest {
        self.claimed_root.unwrap_or_else(|| self.oracle.root())
    }

    fn partials(&self, backend: &Simd, point: &[QM31]) -> Vec<QM31> {
        self.oracle.partials(backend, point)
    }

    fn combine(&self, backend: &Simd, coefficients: &[QM31]) -> <Simd as CommitKernels>::Ext {
        self.oracle.combine(backend, coefficients)
    }

    fn leaves(&self, backend: &Simd, positions: &[usize]) -> Vec<M31> {
        self.oracle.leaves(backend, positions)
    }

    fn nodes(&self, backend: &Simd, node_ids: &[(u32, usize)]) -> Vec<Digest> {
        self.oracle.nodes(backend, node_ids)
    }
}

/// Changes the claimed values of the layer's functions, given the circuit and the challenge that
/// fingerprints lookup tuples.
type Tamper = fn(&Circuit, QM31, &mut [QM31]);

/// A prover for the registered model that uses its own function tables.
struct Forger {
    registered: Registered,
    statement: Statement,
    /// The circuits with the forger's function tables.
    forged_circuits: Vec<Circuit>,
    trace: DecoderTrace,
    columns: Vec<Vec<Vec<M31>>>,
    functions: FunctionTables,
    tamper: Tamper,
}

/// The oracles of a segment: its weights and its witness values.
struct Oracles {
    weights: Option<RegisteredOracle<Simd>>,
    values: Commitment,
}

/// An oracle's folded row (a combination of its rows), and the residual claim about that row.
struct FoldedClaim<'a> {
    residual: Residual,
    folded: <Simd as CommitKernels>::Ext,
    oracle: &'a dyn Oracle<Simd>,
}

impl Forger {
    /// Builds the witness of `model` on a text that this model completes itself.
    fn new(
        registered: Registered,
        model: &IntegerModel,
        functions: FunctionTables,
        mode: Mode,
        tamper: Tamper,
    ) -> Self {
        let input: PublicInput = input(model, SEQUENCE_LENGTHS[2], 1);
        let decoder = decoder_of(model);
        let trace = run(model, &input).unwrap();
        let statement = Statement::new::<Suite>(&registered, input, mode as u8).unwrap();
        let targets: Vec<u32> = statement.input.checked().iter().map(|c| c.target).collect();
        let layout = statement.circuits[LAYER].functions.clone();
        let circuit =
            |s| circuit::build(&model.descriptor, &exp_tables(), &statement.input, s).unwrap();
        let forged_circuits: Vec<_> = (0..statement.circuits.len())
            .map(|s| Circuit {
                functions: layout.clone(),
                ..circuit(s)
            })
            .collect();
        let columns = forged_circuits.iter().enumerate();
        let columns = columns
            .map(|(s, c)| {
                decoder::columns(decoder, c, segment_trace(model, &trace, s, &targets)).unwrap()
            })
            .collect();
        Self {
            registered,
            statement,
            forged_circuits,
            trace,
            columns,
            functions,
            tamper,
        }
    }

    fn oracles(&self, segment: usize) -> Oracles {
        let backend = Simd::default();
        let code = code_shape(&self.registered.descriptor);
        let circuit = &self.statement.circuits[segment];
        let weights = registration::open_oracle::<Suite, _>(
            &backend,
            &fixture().model,
            &fixture().registered,
            fixture().dir.path(),
            segment,
        );
        let mut stack = vec![signed(0); value_rows(circuit, code.h as usize) << code.h];
        for (col, offset) in self.columns[segment].iter().zip(circuit.stack().0) {
            stack[offset..offset + col.len()].copy_from_slice(col);
        }
        Oracles {
            weights: weights.unwrap(),
            values: commit_once(stack),
        }
    }

    fn prove(&self) -> Proof {
        let statement = &self.statement;
        let registered = &self.registered;
        let params = registered.opening();
        let count = statement.circuits.len();
        let oracles: Vec<Oracles> = (0..count).map(|segment| self.oracles(segment)).collect();
        let roots: Vec<Digest> = oracles.iter().map(|o| o.values.root()).collect();
        let mut main = main_transcript::<Suite>(registered, statement);
        absorb_roots(&mut main, &roots);
        let seed_nonce = SimdGrinder.grind(&mut main, u32::from(registered.security.g_seed));
        let seed = Seed(main.digest());
        let boundary = |segment: usize| {
            // The residual stream has three limbs, so each boundary has three values.
            boundary_values(
                3,
                self.trace.segment_input(segment + 1),
                &boundary_point::<Suite>(&seed, statement, registered, segment),
            )
        };
        let boundaries: Vec<QM31> = (0..count - 1).flat_map(boundary).collect();
        let mut segments = Vec::new();
        let mut folded_claims = Vec::new();
        for (segment, segment_oracles) in oracles.iter().enumerate() {
            let mut transcript = segment_fork::<Suite>(&seed, statement, segment);
            let (claims, oracle_claims) = self.prove_claims(
                &mut transcript,
                segment,
                &seed,
                &boundaries,
                segment_oracles.values.root(),
            );
            let inputs = self.opening_inputs(segment_oracles, oracle_claims);
            let opening = if statement.mode == Mode::Forked as u8 {
                opening::prove(&Simd::default(), &mut transcript, &params, &inputs).unwrap()
            } else {
                let (rows, residuals) =
                    prove_rows(&Simd::default(), &mut transcript, &params, &inputs).unwrap();
                for (i, residual) in inputs.iter().zip(residuals) {
                    let folded = i.oracle.combine(&Simd::default(), &residual.coefficients);
                    folded_claims.push(FoldedClaim {
                        residual,
                        folded,
                        oracle: i.oracle,
                    });
                }
                OpeningProof {
                    rows,
                    combined: None,
                }
            };
            absorb_closing(&mut main, &transcript.digest());
            segments.push(SegmentProof {
                claims,
                pads: None,
                opening,
            });
        }
        let opening = (statement.mode == Mode::Aggregated as u8)
            .then(|| prove_aggregated_opening(&mut main, &params, &folded_claims));
        let header = Header {
            version: PROTOCOL_VERSION,
            suite: Suite::ID,
            mode: statement.mode,
            model_id: statement.model_id,
            ids: statement.input.ids.clone(),
            sequences: statement.input.sequences.clone(),
            output: Vec::new(),
            roots,
            seed_nonce,
            boundaries,
        };
        Proof {
            header,
            segments,
            opening,
        }
    }

    /// Proves a segment's claims. They are true for the forger's function tables, apart from the
    /// tampering.
    fn prove_claims(
        &self,
        transcript: &mut Transcript<Suite>,
        segment: usize,
        seed: &Seed,
        boundaries: &[QM31],
        root: Digest,
    ) -> (ClaimsProof, Vec<OracleClaim>) {
        let backend = Simd::default();
        let statement = &self.statement;
        let input = input_for_segment::<Suite>(
            &self.registered,
            statement,
            seed,
            segment,
            &statement.circuits[segment],
            SegmentBoundaries::select(boundaries, 3, segment),
        );
        let circuit = input.circuit;
        let base: Vec<_> = self.columns[segment]
            .iter()
            .map(|v| ProofKernels::column(&backend, v))
            .collect();
        let matrices: Vec<&[i8]> = fixture().model.weights.segments[segment]
            .matrices
            .iter()
            .map(|m| m.data.as_slice())
            .collect();
        let challenges = open_fork(transcript, &input);
        let (logup, leaf) = logup::prove(
            transcript,
            &backend,
            &self.forged_circuits[segment],
            &base,
            challenges,
        );
        let mut points = Points {
            rho: extend_rho(transcript, circuit, leaf.point.clone()),
            kappa: Vec::new(),
            boundary_in: input.boundary_in.point.clone(),
            boundary_out: input.boundary_out.point.clone(),
        };
        let mut tables = tables::values(&self.forged_circuits[segment], &points).unwrap();
        if segment == LAYER {
            (self.tamper)(circuit, challenges.0, &mut tables);
        }
        tables::absorb(transcript, circuit, &tables);
        let (product, _) =
            product::prove(transcript, &backend, circuit, &mut points, &base, &matrices).unwrap();
        let lambda = transcript.draw("final.lambda");
        let plan = plan(
            circuit,
            &points,
            &collect_plan_input(challenges, lambda, &leaf, &input, &tables, &product),
        )
        .unwrap();
        let (final_proof, r) = final_sumcheck::prove(
            transcript,
            &backend,
            circuit,
            &plan,
            &base,
            input.shape,
            &SimdGrinder,
        );
        let value = stack_value(circuit, &r, &final_proof.columns).unwrap();
        let weights = join_tiles(
            transcript,
            circuit,
            &points,
            input.shape.h,
            &product.weights,
        )
        .unwrap();
        let functions = tables::join(transcript, circuit, &points, &tables).unwrap();
        let opening_claims = OpeningClaims {
            values: (r, value),
            weights,
            tables: functions,
        };
        (
            ClaimsProof {
                logup,
                tables,
                product,
                last: final_proof,
            },
            oracle_claims(&self.registered, circuit, segment, root, opening_claims),
        )
    }

    fn opening_inputs<'a>(
        &'a self,
        oracles: &'a Oracles,
        claims: Vec<OracleClaim>,
    ) -> Vec<OpeningInput<'a, Simd>> {
        let weights = oracles.weights.iter().map(|o| o as &dyn Oracle<Simd>);
        let mut tiles = weights.chain([&self.functions as &dyn Oracle<Simd>]);
        let input = |o: OracleClaim| {
            let oracle: &dyn Oracle<Simd> = match &o.claim {
                Claim::Tiles { .. } => tiles.next().unwrap(),
                Claim::Point { .. } => &*oracles.values,
            };
            OpeningInput {
                oracle,
                claim: o.claim,
                partials: None,
            }
        };
        claims.into_iter().map(input).collect()
    }

    /// Returns the verifier's verdict, which must be the same for the proof and for its bytes.
    fn verdict(&self) -> Result<(), VerifyError> {
        let proof = self.prove();
        let direct = verify::<Suite>(&self.registered, &proof).map(|_| ());
        assert_eq!(
            verify_reduced::<Suite>(&self.registered, &proof.write()).map(|_| ()),
            direct
        );
        direct
    }
}

/// Mode 2: proves the aggregated opening of all folded claims, which need not be true.
fn prove_aggregated_opening(
    transcript: &mut Transcript<Suite>,
    params: &OpeningParams,
    folded_claims: &[FoldedClaim<'_>],
) -> CombinedProof {
    let backend = &Simd::default();
    absorb_all(transcript, params, folded_claims.len());
    let vars = row_vars(folded_claims.len()) as usize;
    let delta = eq_vector(&transcript.draw_many(label::DELTA, vars));
    let mut kernels: Vec<_> = folded_claims
        .iter()
        .zip(&delta)
        .map(|(o, &d)| kernel(backend, &o.residual, d))
        .collect();
    let mut rows: Vec<_> = folded_claims
        .iter()
        .map(|o| backend.weighted_sum(&[(&o.folded, ONE)]))
        .collect();
    let mut polys = Vec::new();
    let mut zeta = Vec::new();
    for _ in 0..params.h {
        let add = |sum: [QM31; 2], [a, b]: [QM31; 2]| [sum[0] + a, sum[1] + b];
        let poly = RoundPoly(
            rows.iter()
                .zip(&kernels)
                .map(|(f, e)| CommitKernels::product_round(backend, f, e))
                .fold([ZERO; 2], add),
        );
        transcript.absorb_felts(label::JOINT_POLY, &poly.0);
        let z = transcript.draw(label::ZETA);
        rows.iter_mut()
            .chain(&mut kernels)
            .for_each(|v| *v = backend.bind(v, z));
        polys.push(poly);
        zeta.push(z);
    }
    let values: Vec<QM31> = rows.iter().map(|f| backend.to_host(f)[0]).collect();
    transcript.absorb_felts(label::VALUES, &values);
    let (theta_nonces, theta): (Vec<u64>, Vec<QM31>) = (0..vars)
        .map(|_| grind_and_draw(backend, transcript, params.g_fold, label::THETA))
        .unzip();
    let terms: Vec<_> = folded_claims
        .iter()
        .map(|o| &o.folded)
        .zip(eq_vector(&theta))
        .collect();
    let folds = fold_phase(
        backend,
        transcript,
        params,
        &zeta,
        backend.weighted_sum(&terms),
    );
    let (query_nonce, positions) = draw_queries(backend, transcript, params);
    let oracles = folded_claims
        .iter()
        .map(|o| open_oracle(backend, params, o.oracle, &positions))
        .collect();
    let layers = open_layers(backend, params, &folds.words, &positions);
    let roots = folds.roots;
    let message = folds.message;
    let folds = folds.rounds;
    CombinedProof {
        joint: polys,
        values,
        theta_nonces,
        roots,
        folds,
        message,
        query_nonce,
        oracles,
        layers,
    }
}

const NO_TAMPERING: Tamper = |_, _, _| ();

fn registered() -> Registered {
    fixture().registered.clone()
}

/// Returns the function tables as they were registered.
fn true_functions() -> FunctionTables {
    FunctionTables::commit(&fixture().model, None)
}

/// Asserts that the layer's opening rejects the proof or, in mode 2, that the aggregated opening
/// does.
#[track_caller]
fn assert_opening_rejects(forger: &Forger, reason: &str) {
    let error = match forger.verdict() {
        Err(VerifyError::Segment {
            index: LAYER,
            source,
        }) if forger.statement.mode == Mode::Forked as u8 => *source,
        Err(error) if forger.statement.mode == Mode::Aggregated as u8 => error,
        other => panic!("{other:?}"),
    };
    assert!(
        matches!(&error, VerifyError::Opening(text) if text.contains(reason)),
        "{error:?}"
    );
}

#[test]
fn an_untampered_proof_from_the_forger_is_accepted() {
    for mode in [Mode::Forked, Mode::Aggregated] {
        let forger = Forger::new(
            registered(),
            &fixture().model,
            true_functions(),
            mode,
            NO_TAMPERING,
        );
        assert_eq!(
            forger.functions.oracle.root(),
            forger.registered.tables.unwrap()
        );
        assert_eq!(forger.verdict(), Ok(()));
    }
}

/// The prover looks up a row that the true activation table lacks, and sends the evaluation of a
/// table that has the row.
#[test]
#[ignore = "slow"]
fn a_lookup_into_another_table_is_rejected_by_the_opening() {
    for mode in [Mode::Forked, Mode::Aggregated] {
        let forger = Forger::new(
            registered(),
            &other_model(),
            true_functions(),
            mode,
            NO_TAMPERING,
        );
        assert_opening_rejects(&forger, "values at the joint point");
    }
}

/// The same forgery, but the prover also opens the other table. The claim is true for the opened
/// table, which is not the registered table.
#[test]
fn another_tree_of_function_tables_is_rejected() {
    for mode in [Mode::Forked, Mode::Aggregated] {
        let functions = FunctionTables::commit(&other_model(), registered().tables);
        assert_ne!(Some(functions.oracle.root()), registered().tables);
        assert_opening_rejects(
            &Forger::new(registered(), &other_model(), functions, mode, NO_TAMPERING),
            "committed root",
        );
    }
}

#[test]
fn the_root_of_another_table_is_rejected() {
    let root = FunctionTables::commit(&other_model(), None).root();
    let registered = Registered {
        tables: Some(root),
        ..registered()
    };
    let functions = FunctionTables::commit(&fixture().model, Some(root));
    assert_opening_rejects(
        &Forger::new(
            registered,
            &fixture().model,
            functions,
            Mode::Forked,
            NO_TAMPERING,
        ),
        "committed root",
    );
}

/// Returns the index, among the claims, of the first of the two functions in the exponential table.
fn first_exp_claim(circuit: &Circuit) -> usize {
    let tables = circuit.tables.iter().take_while(|t| t.name != "exp");
    tables
        .map(|t| {
            t.columns
                .iter()
                .filter(|column| function_of(column, t.log_size).is_some())
                .count()
        })
        .sum()
}

/// The exponential table's values E(i) and E(i - 1) are the third and fourth entries of a lookup
/// tuple. The error added to the first is cancelled, in the tuple's fingerprint, by the error in
/// the second.
const CANCELLING_ERRORS: Tamper = |c, alpha, values| {
    let index = first_exp_claim(c);
    values[index] += ONE;
    values[index + 1] -= alpha.inverse();
};

#[test]
fn two_values_that_cancel_in_every_fingerprint_are_rejected_by_the_opening() {
    for mode in [Mode::Forked, Mode::Aggregated] {
        let forger = Forger::new(
            registered(),
            &fixture().model,
            true_functions(),
            mode,
            CANCELLING_ERRORS,
        );
        assert_opening_rejects(&forger, "values at the joint point");
    }
}

#[test]
fn one_wrong_value_is_rejected_by_the_final_sumcheck() {
    let forger = Forger::new(
        registered(),
        &fixture().model,
        true_functions(),
        Mode::Forked,
        |_, _, values| values[0] += ONE,
    );
    let reason = VerifyError::FinalClaim("constraints, lookups and relations");
    assert_eq!(
        forger.verdict(),
        Err(VerifyError::Segment {
            index: LAYER,
            source: Box::new(reason)
        })
    );
}

#[test]
fn too_few_or_too_many_values_are_rejected() {
    let forger = Forger::new(
        registered(),
        &fixture().model,
        true_functions(),
        Mode::Forked,
        NO_TAMPERING,
    );
    let proof = forger.prove();
    let expected = claimed_functions(&forger.statement.circuits[LAYER]).count();
    let changes: [fn(&mut Vec<QM31>); 3] =
        [|v| v.truncate(v.len() - 1), Vec::clear, |v| v.push(ZERO)];
    for change in changes {
        let mut forged = proof.clone();
        change(&mut forged.segments[LAYER].claims.tables);
        let found = forged.segments[LAYER].claims.tables.len();
        let source = Box::new(VerifyError::Count {
            step: "function claims",
            found,
            expected,
        });
        let verdict = verify::<Suite>(&forger.registered, &forged).map(|_| ());
        assert_eq!(
            verdict,
            Err(VerifyError::Segment {
                index: LAYER,
                source
            })
        );
        assert!(verify_reduced::<Suite>(&forger.registered, &forged.write()).is_err());
    }
}

#[test]
fn a_registration_is_valid_for_only_one_suite() {
    // The check of truncated files depends on this model's root of tables: a root that starts with
    // the version of the hiding scheme, cut to the length of an epoch, is read as an epoch.
    let model = &toy::decoder(&toys()[0]);
    let with_tables = ModelFixture::<Suite, _>::new(&Simd::default(), model.clone()).registered;
    let without_tables = Registered {
        tables: None,
        ..with_tables.clone()
    };
    let input = input(model, SEQUENCE_LENGTHS[0], 1);
    let invalid_field = |r: Result<Statement, VerifyError>| match r {
        Err(VerifyError::Statement { field, .. }) => Some(field),
        Ok(_) => None,
        Err(other) => panic!("{other}"),
    };
    let poseidon =
        |r: &Registered| invalid_field(Statement::new::<Poseidon252>(r, input.clone(), 1));
    let blake2s = |r: &Registered| invalid_field(Statement::new::<Blake2s>(r, input.clone(), 1));
    assert_eq!(
        [
            poseidon(&with_tables),
            blake2s(&without_tables),
            poseidon(&without_tables),
            blake2s(&with_tables)
        ],
        [None, None, Some("hash suite"), Some("hash suite")]
    );
    // The tables add one root to the registration, and both forms survive a round trip.
    assert_eq!(with_tables.write().len(), without_tables.write().len() + 32);
    assert_eq!(
        (
            Registered::read(&with_tables.write()),
            Registered::read(&without_tables.write())
        ),
        (Ok(with_tables.clone()), Ok(without_tables))
    );
    for cut in 1..32 {
        assert!(Registered::read(&with_tables.write()[..with_tables.write().len() - cut]).is_err());
    }
}
