//! Builds complete proofs from false witnesses by running the honest prover's steps on the columns,
//! statement and overrides that a test chooses.
//!
//! Commitments, grinding, sumchecks and openings are always computed correctly. A test changes one
//! thing and asserts which check detects it.

use crate::equations;
use crate::recorded::assert_agrees;
use obelysk_model::infer::{self, ModelTrace};
use obelysk_model::toy::encoder;
use obelysk_model::{IntegerModel, toy};
use obelysk_protocol::PROTOCOL_VERSION;
use obelysk_protocol::circuit::segment::{Circuit, Eval, Value};
use obelysk_protocol::circuit::{self, PublicInput, Sequence, exp_tables, segment_count};
use obelysk_protocol::field::{M31, QM31, ZERO, signed, signed_ext};
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Seed, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{
    SegmentBoundaries, Statement, absorb_roots, segment_fork, verify_reduced,
};
use obelysk_protocol::verifier::boundary::{boundary_point, input_for_segment};
use obelysk_protocol::verifier::final_sumcheck::{FinalProof, stack_value, value_rows};
use obelysk_protocol::verifier::logup::{GkrLayer, LeafClaim};
use obelysk_protocol::verifier::mode::{MODE_FORKED, Mode};
use obelysk_protocol::verifier::opening::{Claim, OpeningProof};
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::plan::{Plan, plan};
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::product::ProductProof;
use obelysk_protocol::verifier::proof::{Header, Proof, SegmentProof};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::seed::main_transcript;
use obelysk_protocol::verifier::segment::{
    ClaimsProof, OpeningClaims, SegmentInput, collect_plan_input, extend_rho, join_tiles, open_fork,
};
use obelysk_protocol::verifier::span::oracle_claims;
use obelysk_protocol::verifier::ungrouped::next_start;
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::simd::{Simd, SimdExt};
use obelysk_shard::prover::commitment::{CommittedValues, Oracle, RegisteredOracle};
use obelysk_shard::prover::final_sumcheck::{self, Grinder};
use obelysk_shard::prover::opening::{self, OpeningInput};
use obelysk_shard::prover::{logup, product};
use obelysk_shard::registration::{code_shape, matrix_rows, open_oracle, register};
use obelysk_shard::witness;
use obelysk_shard::witness::encoder::{Trace, columns_without_multiplicities};
use std::sync::OnceLock;

/// Enough queries to catch a word that is far from the code in these deterministic runs, and so
/// little grinding that it is instant.
pub const SECURITY: SecurityParams = SecurityParams {
    queries: 16,
    g_seed: 3,
    g_fold: 2,
    g_query: 4,
    ..SecurityParams::standard(1)
};

/// The token ids that most tests prove: three tokens in four rows, so that there are padding rows
/// and masks.
pub const IDS: [u32; 3] = [1, 2, 3];

pub use crate::equations::Columns;

/// A registered toy model with its oracles: the Merkle commitments to each segment's weights.
pub struct Toy {
    pub model: IntegerModel,
    pub registered: Registered,
    pub oracles: Vec<Option<RegisteredOracle<Simd>>>,
}

impl Toy {
    pub fn new(model: IntegerModel) -> Self {
        Self::with_security(model, SECURITY)
    }

    pub fn with_security(model: IntegerModel, security: SecurityParams) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let registered =
            register::<Blake2s, _>(backend(), &model, security, [7; 32], dir.path(), &|_| ())
                .unwrap();
        // The memory maps outlive the directory.
        let oracle =
            |s| open_oracle::<Blake2s, _>(backend(), &model, &registered, dir.path(), s).unwrap();
        let oracles = (0..model.weights.segments.len()).map(oracle).collect();
        Self {
            oracles,
            registered,
            model,
        }
    }
}

/// Returns the model under attack.
pub fn toy() -> &'static Toy {
    static TOY: OnceLock<Toy> = OnceLock::new();
    TOY.get_or_init(|| Toy::new(toy::model(5)))
}

/// Returns a forger with the honest witness, whose proof is accepted.
pub fn honest() -> &'static Forger {
    static HONEST: OnceLock<Forger> = OnceLock::new();
    HONEST.get_or_init(|| Forger::from_model(&toy().model, &IDS, &IDS))
}

/// Returns the honest proof.
pub fn honest_proof() -> &'static Proof {
    static PROOF: OnceLock<Proof> = OnceLock::new();
    PROOF.get_or_init(|| honest().prove().proof)
}

/// Returns the backend that forgers use. `Reference` gives the same bytes but takes minutes.
pub fn backend() -> &'static Simd {
    static SIMD: OnceLock<Simd> = OnceLock::new();
    SIMD.get_or_init(Simd::default)
}

fn simd_columns(columns: &Columns) -> (&'static Simd, Vec<<Simd as ProofKernels>::Base>) {
    (
        backend(),
        columns
            .iter()
            .map(|column| ProofKernels::column(backend(), column))
            .collect(),
    )
}

/// Steps of a segment's proof that a test may replace; the defaults are honest.
pub trait Steps {
    fn logup(
        &self,
        transcript: &mut Transcript<Blake2s>,
        circuit: &Circuit,
        columns: &Columns,
        alpha_beta: (QM31, QM31),
    ) -> (Vec<GkrLayer>, LeafClaim) {
        let (backend, columns) = simd_columns(columns);
        logup::prove(transcript, backend, circuit, &columns, alpha_beta)
    }

    fn product(
        &self,
        transcript: &mut Transcript<Blake2s>,
        circuit: &Circuit,
        points: &mut Points,
        columns: &Columns,
        matrices: &[&[i8]],
    ) -> ProductProof {
        let (backend, columns) = simd_columns(columns);
        product::prove(transcript, backend, circuit, points, &columns, matrices)
            .unwrap()
            .0
    }

    fn final_sumcheck(
        &self,
        transcript: &mut Transcript<Blake2s>,
        input: &SegmentInput<'_>,
        plan: &Plan,
        columns: &Columns,
    ) -> (FinalProof, Vec<QM31>) {
        let (backend, columns) = simd_columns(columns);
        final_sumcheck::prove(
            transcript,
            backend,
            input.circuit,
            plan,
            &columns,
            input.shape,
            &Honest,
        )
    }

    /// Called with the claims that are about to be opened.
    fn claims(&self, claims: OpeningClaims) -> OpeningClaims {
        claims
    }
}

/// The honest prover steps; also implements grinding.
pub struct Honest;

impl Steps for Honest {}

impl<S: HashSuite> Grinder<S> for Honest {
    fn grind(&self, transcript: &mut Transcript<S>, bits: u32) -> u64 {
        let nonce = backend().grind::<S>(&transcript.pow_prefix(bits), bits);
        transcript.accept_pow(bits, nonce);
        nonce
    }
}

/// A statement and a witness to prove, either of which may be false.
#[derive(Clone)]
pub struct Forger {
    pub toy: &'static Toy,
    pub ids: Vec<u32>,
    /// The split of the ids into prompts and completions; only for decoders.
    pub sequences: Vec<Sequence>,
    pub output: Vec<i64>,
    pub mode: u8,
    pub circuits: Vec<Circuit>,
    pub columns: Vec<Columns>,
    /// The columns to commit to, for segments where they differ from the proved columns.
    pub committed: Vec<Option<Columns>>,
    /// Whether boundary values are taken from the receiving segment.
    pub boundary_from_receiver: bool,
    /// Whether every segment's Fiat-Shamir transcript starts from the proof seed, even in mode 0,
    /// which chains them.
    pub unchained: bool,
}

/// The result of a forging attempt.
pub struct Forgery {
    pub proof: Proof,
    /// Every circuit equation that the witness violates, as the segment's index and the equation's
    /// name. A failed lookup is named `in` and its table, so `1 in r8` is the 8-bit range check of
    /// segment 1.
    pub violations: Vec<String>,
}

/// Returns the hidden state after segment `l`.
pub fn hidden_state(trace: &ModelTrace, l: usize) -> &[i16] {
    l.checked_sub(1)
        .map_or(&trace.embed.norm.u, |k| &trace.layers[k].ffn.norm.u)
}

impl Forger {
    /// Offers the witness of `model` (which may differ from the registered model) on the tokens
    /// `run_ids` as the registered model's witness on `ids`.
    pub fn from_model(model: &IntegerModel, run_ids: &[u32], ids: &[u32]) -> Self {
        Self::from_trace(model, &infer::run(model, run_ids).unwrap(), run_ids, ids)
    }

    /// Like [`Self::from_model`], but for an existing trace.
    pub fn from_trace(
        model: &IntegerModel,
        trace: &ModelTrace,
        run_ids: &[u32],
        ids: &[u32],
    ) -> Self {
        let columns = (0..segment_count(&model.descriptor))
            .map(|s| columns(model, trace, run_ids, s))
            .collect();
        let input = PublicInput {
            ids: ids.to_vec(),
            sequences: Vec::new(),
            output: trace.pooled.clone(),
        };
        let descriptor = &toy().model.descriptor;
        let circuits: Vec<_> = (0..segment_count(descriptor))
            .map(|s| circuit::build(descriptor, &exp_tables(), &input, s).unwrap())
            .collect();
        let committed = vec![None; circuits.len()];
        let ids = input.ids;
        let output = input.output;
        let toy = toy();
        let mode = MODE_FORKED;
        let sequences = Vec::new();
        let mut forger = Self {
            toy,
            ids,
            sequences,
            output,
            mode,
            circuits,
            columns,
            committed,
            boundary_from_receiver: false,
            unchained: false,
        };
        (0..forger.circuits.len()).for_each(|s| forger.recount(s));
        forger
    }

    /// Returns the column with this name.
    pub fn column(&mut self, segment: usize, name: &str) -> &mut Vec<M31> {
        let id = equations::column_index(&self.circuits[segment], name);
        &mut self.columns[segment][id]
    }

    /// Returns a cell's value as a centred integer.
    pub fn get(&self, segment: usize, name: &str, row: usize) -> i64 {
        witness::centred(
            self.columns[segment][equations::column_index(&self.circuits[segment], name)][row],
        )
    }

    /// Adds to a cell.
    pub fn add(&mut self, segment: usize, name: &str, row: usize, delta: i64) {
        self.column(segment, name)[row] += signed(delta);
    }

    /// Recomputes the multiplicities from the columns, skipping tuples that are not in their
    /// tables.
    pub fn recount(&mut self, segment: usize) {
        equations::recount(&self.circuits[segment], &mut self.columns[segment]);
    }

    /// Proves with honest steps.
    pub fn prove(&self) -> Forgery {
        self.prove_with(usize::MAX, &|_| &Honest)
    }

    pub fn statement(&self) -> Statement {
        let input = PublicInput {
            ids: self.ids.clone(),
            sequences: self.sequences.clone(),
            output: self.output.clone(),
        };
        let model_id = self.toy.registered.model_id::<Blake2s>();
        Statement {
            input,
            circuits: self.circuits.clone(),
            mode: self.mode,
            model_id,
        }
    }

    /// Proves the segments up to `last_segment`, each with the steps that the test supplies. The
    /// verifier should not reach later segments, so they are copied from the honest proof.
    pub fn prove_with<'s>(
        &self,
        last_segment: usize,
        steps: &dyn Fn(usize) -> &'s dyn Steps,
    ) -> Forgery {
        let statement = self.statement();
        let registered = &self.toy.registered;
        let boundary_columns = registered
            .descriptor
            .boundary_columns(statement.input.tokens());
        // Only the encoder has an honest proof to copy later segments from. For other models they
        // are placeholders, and their roots are never checked either.
        let is_encoder = registered.descriptor.encoder().is_some();
        let code = code_shape(&registered.descriptor);
        let mut values = Vec::new();
        for (l, circuit) in statement.circuits.iter().enumerate() {
            let columns = self.committed[l].as_ref().unwrap_or(&self.columns[l]);
            if l <= last_segment || is_encoder {
                values.push(CommittedValues::commit::<Blake2s>(
                    backend(),
                    code,
                    stack_columns(circuit, columns, code.h as usize),
                ));
            }
        }
        let mut roots: Vec<Digest> = values.iter().map(CommittedValues::root).collect();
        roots.resize(statement.circuits.len(), [0; 32]);
        let mut main = main_transcript::<Blake2s>(registered, &statement);
        absorb_roots(&mut main, &roots);
        let seed_nonce = Honest.grind(&mut main, u32::from(registered.security.g_seed));
        let seed = Seed(main.digest());
        let boundaries: Vec<QM31> = (0..statement.circuits.len() - 1)
            .flat_map(|l| {
                self.boundary(
                    l,
                    &boundary_point::<Blake2s>(&seed, &statement, registered, l),
                )
            })
            .collect();
        let mut segments = Vec::<SegmentProof>::new();
        let mut violations = Vec::new();
        let mut fork_seed = seed;
        for l in 0..statement.circuits.len() {
            if l > last_segment {
                segments.push(if is_encoder {
                    honest_proof().segments[l].clone()
                } else {
                    segments[l - 1].clone()
                });
                continue;
            }
            let input = input_for_segment::<Blake2s>(
                registered,
                &statement,
                &seed,
                l,
                &statement.circuits[l],
                SegmentBoundaries::select(&boundaries, boundary_columns, l),
            );
            let mut transcript = segment_fork::<Blake2s>(&fork_seed, &statement, l);
            let (claims, opening_claims, mut segment_violations) = prove_claims(
                &mut transcript,
                &input,
                &self.columns[l],
                &matrix_rows(input.circuit, &self.toy.model.weights.segments[l].matrices),
                l,
                steps(l),
            );
            violations.append(&mut segment_violations);
            segments.push(SegmentProof {
                claims,
                pads: None,
                opening: prove_opening(
                    &mut transcript,
                    input.circuit,
                    self.toy,
                    l,
                    &values[l],
                    opening_claims,
                ),
            });
            let mode = Mode::from_id(self.mode).filter(|_| !self.unchained);
            fork_seed = next_start(mode.unwrap_or(Mode::Forked), fork_seed, transcript.digest());
        }
        let header = Header {
            version: PROTOCOL_VERSION,
            suite: Blake2s::ID,
            mode: self.mode,
            model_id: statement.model_id,
            ids: self.ids.clone(),
            sequences: self.sequences.clone(),
            output: self.output.clone(),
            roots,
            seed_nonce,
            boundaries,
        };
        Forgery {
            proof: Proof {
                header,
                segments,
                opening: None,
            },
            violations,
        }
    }

    /// Evaluates the output of segment `l` at `point`, from its own columns or, if
    /// `boundary_from_receiver` is set, from the next segment's input columns.
    pub fn boundary(&self, l: usize, point: &[QM31]) -> Vec<QM31> {
        let l = l + usize::from(self.boundary_from_receiver);
        let circuit = &self.circuits[l];
        let columns = &self.columns[l];
        let points = Points {
            boundary_in: point.to_vec(),
            boundary_out: point.to_vec(),
            ..Points::default()
        };
        let value = |i: usize| {
            let boundary_value = if self.boundary_from_receiver {
                Value::BoundaryIn(i)
            } else {
                Value::BoundaryOut(i)
            };
            let relation = circuit
                .relations
                .iter()
                .find(|r| r.values == [(1, boundary_value)])?;
            let term = |sum, (k, e): &(i64, Eval)| {
                sum + signed_ext(*k) * equations::eval_column(e, &points, columns)
            };
            Some(relation.terms.iter().fold(ZERO, term))
        };
        (0..).map_while(value).collect()
    }
}

/// Returns the columns of segment `s` in the model's own circuit.
fn columns(model: &IntegerModel, trace: &ModelTrace, run_ids: &[u32], s: usize) -> Columns {
    let descriptor = &model.descriptor;
    let input = PublicInput {
        ids: run_ids.to_vec(),
        sequences: Vec::new(),
        output: trace.pooled.clone(),
    };
    let c = circuit::build(descriptor, &exp_tables(), &input, s).unwrap();
    let descriptor = encoder(model);
    let segment_trace = match s {
        0 => Trace::Embed(&trace.embed),
        s if s <= descriptor.layers.len() => Trace::Layer {
            spec: &descriptor.layers[s - 1],
            input: hidden_state(trace, s - 1),
            trace: &trace.layers[s - 1],
        },
        _ => Trace::Head {
            input: hidden_state(trace, s - 1),
        },
    };
    columns_without_multiplicities(descriptor, &c, segment_trace).unwrap()
}

/// Lays out the columns at the circuit's offsets in rows of `2^row_log` cells, as they are
/// committed.
pub fn stack_columns(circuit: &Circuit, columns: &Columns, row_log: usize) -> Vec<M31> {
    let mut out = vec![signed(0); value_rows(circuit, row_log) << row_log];
    for (col, offset) in columns.iter().zip(circuit.stack().0) {
        out[offset..offset + col.len()].copy_from_slice(col);
    }
    out
}

/// A query and a key of one attention head.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct AttentionPair {
    pub head: usize,
    pub query: usize,
    pub key: usize,
}

impl AttentionPair {
    /// Takes the indices in the order of an attention mask's arguments.
    pub const fn new(head: usize, query: usize, key: usize) -> Self {
        Self { head, query, key }
    }
}

/// Proves a segment's claims. Returns their proof, the claims to open, and the equations that the
/// witness violates.
pub fn prove_claims(
    transcript: &mut Transcript<Blake2s>,
    input: &SegmentInput<'_>,
    columns: &Columns,
    matrices: &[&[i8]],
    l: usize,
    steps: &dyn Steps,
) -> (ClaimsProof, OpeningClaims, Vec<String>) {
    let circuit = input.circuit;
    // `alpha_beta` are the lookup challenges. The lookup argument ends at the point `rho`, the
    // product sumcheck at `kappa` and the final sumcheck at `r`. `lambda` batches the final
    // sumcheck's claims.
    let alpha_beta = open_fork(transcript, input);
    let (logup, leaf) = steps.logup(transcript, circuit, columns, alpha_beta);
    let mut points = Points {
        rho: extend_rho(transcript, circuit, leaf.point.clone()),
        kappa: Vec::new(),
        boundary_in: input.boundary_in.point.clone(),
        boundary_out: input.boundary_out.point.clone(),
    };
    let product = steps.product(transcript, circuit, &mut points, columns, matrices);
    let lambda = transcript.draw("final.lambda");
    let plan = plan(
        circuit,
        &points,
        &collect_plan_input(alpha_beta, lambda, &leaf, input, &[], &product),
    )
    .unwrap();
    let (final_proof, r) = steps.final_sumcheck(transcript, input, &plan, columns);
    let value = stack_value(circuit, &r, &final_proof.columns).unwrap();
    let weights = join_tiles(
        transcript,
        circuit,
        &points,
        input.shape.h,
        &product.weights,
    )
    .unwrap();
    let violations = equations::violated_equations(input, &points, &product, columns)
        .into_iter()
        .map(|e| format!("{l} {e}"))
        .collect();
    let opening_claims = steps.claims(OpeningClaims {
        values: (r, value),
        weights,
        tables: None,
    });
    (
        ClaimsProof {
            logup,
            tables: Vec::new(),
            product,
            last: final_proof,
        },
        opening_claims,
        violations,
    )
}

/// Presents arbitrary weights under the registered root.
struct ClaimedWeights<'a> {
    oracle: &'a RegisteredOracle<Simd>,
    root: Digest,
}

impl Oracle<Simd> for ClaimedWeights<'_> {
    fn rows(&self) -> usize {
        self.oracle.rows()
    }
    fn root(&self) -> Digest {
        self.root
    }
    fn partials(&self, backend: &Simd, point: &[QM31]) -> Vec<QM31> {
        self.oracle.partials(backend, point)
    }
    fn combine(&self, backend: &Simd, coefficients: &[QM31]) -> SimdExt {
        self.oracle.combine(backend, coefficients)
    }
    fn leaves(&self, backend: &Simd, positions: &[usize]) -> Vec<M31> {
        self.oracle.leaves(backend, positions)
    }
    fn nodes(&self, backend: &Simd, node_positions: &[(u32, usize)]) -> Vec<Digest> {
        self.oracle.nodes(backend, node_positions)
    }
}

fn prove_opening(
    transcript: &mut Transcript<Blake2s>,
    circuit: &Circuit,
    toy: &Toy,
    l: usize,
    values: &CommittedValues<Simd>,
    claims: OpeningClaims,
) -> OpeningProof {
    let oracles = oracle_claims(&toy.registered, circuit, l, values.root(), claims);
    let weights = toy.oracles[l]
        .as_ref()
        .zip(toy.registered.roots[l])
        .map(|(oracle, root)| ClaimedWeights { oracle, root });
    let inputs: Vec<OpeningInput<'_, Simd>> = oracles
        .into_iter()
        .map(|o| {
            let oracle: &dyn Oracle<Simd> = match &o.claim {
                Claim::Tiles { .. } => weights.as_ref().unwrap(),
                Claim::Point { .. } => values,
            };
            OpeningInput {
                oracle,
                claim: o.claim,
                partials: None,
            }
        })
        .collect();
    opening::prove(backend(), transcript, &toy.registered.opening(), &inputs).unwrap()
}

/// Verifies a proof both as a struct and as serialised bytes, asserts that the results agree, and
/// returns the result.
pub fn verdict(proof: &Proof) -> Result<(), VerifyError> {
    let registered = &toy().registered;
    let direct = verify::<Blake2s>(registered, proof).map(|_| ());
    let parsed = verify_reduced::<Blake2s>(registered, &proof.write()).map(|_| ());
    assert_eq!(direct, parsed);
    assert_agrees(registered, proof, &direct);
    direct
}

/// Wraps an error as the failure of segment `index`.
pub fn segment_error(index: usize, source: VerifyError) -> Result<(), VerifyError> {
    Err(VerifyError::Segment {
        index,
        source: Box::new(source),
    })
}

/// The verifier's error for a violated constraint or relation.
pub const EQUATION_ERROR: VerifyError =
    VerifyError::FinalClaim("constraints, lookups and relations");

/// Proves up to segment `index`, then asserts that exactly the equations in `violations` fail and
/// that the verifier rejects that segment with `reason`.
#[track_caller]
pub fn assert_rejected(forger: &Forger, violations: &[&str], index: usize, reason: VerifyError) {
    let forged = forger.prove_with(index, &|_| &Honest);
    assert_eq!(
        forged.violations, violations,
        "the forgery violates different equations than expected"
    );
    assert_eq!(verdict(&forged.proof), segment_error(index, reason));
}

#[test]
fn honest_harness_proof_is_accepted() {
    assert_eq!(honest().prove().violations, [""; 0]);
    assert_eq!(verdict(honest_proof()), Ok(()));
}
