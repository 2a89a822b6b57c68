//! Proofs at full security on which another verifier can be compared with this one, as
//! `tests/reference` is. Most forgeries fail exactly one check, so a verifier without that check
//! accepts them, which damaged bytes cannot show.
//!
//! If `EXPORT_FORGERIES` names a folder, each test writes a subfolder with `registered.obr` and its
//! proofs. Only `honest.obk` is valid.

use crate::aggregated_forger::{
    Cheat, FinalCheck, NoCheat, OFFSET, OracleState, compensate_in_message,
};
use crate::groups_forger::{GroupCheat, Pieces, prove_with_security};
use crate::harness::{Columns, Forger, Honest, Steps};
use crate::int16_forger::{Case, Stage, forger, recompute};
use obelysk_model::IntegerModel;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment::{Circuit, Leaf, LeafKind};
use obelysk_protocol::field::{ONE, QM31, RoundPoly, eq_at_offset};
use obelysk_protocol::transcript::{Blake2s, Digest, Seed, Transcript};
use obelysk_protocol::verifier::aggregate::{absorb_roots, check_proof};
use obelysk_protocol::verifier::final_sumcheck::{FinalProof, RowShape};
use obelysk_protocol::verifier::logup::{GkrLayer, LeafClaim, absorb_mask};
use obelysk_protocol::verifier::opening::{CombinedProof, OpeningParams};
use obelysk_protocol::verifier::plan::Plan;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_protocol::verifier::seed::main_transcript;
use obelysk_protocol::verifier::segment::SegmentInput;
use obelysk_protocol::verifier::{VerifyOptions, sumcheck, verify};
use obelysk_test_models::reference::int16::run_reference;
use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs};

/// 96.1 bits, so that one query fewer is too few.
pub const SECURITY: SecurityParams = SecurityParams {
    queries: 127,
    g_seed: 10,
    g_fold: 6,
    g_query: 10,
    ..SecurityParams::standard(1)
};
/// The embedding with two merged layers, and the head.
const SIZES: [usize; 2] = [3, 1];
pub const ROW_LOG: u8 = 11;
pub const VIOLATED: &str = "constraints, lookups and relations";

static CASE: LazyLock<Case> = LazyLock::new(one_witness_case);
static WITNESS: LazyLock<Forger> = LazyLock::new(|| forger(&CASE, &CASE.honest_trace));

fn one_witness_case() -> Case {
    let mut model = toy::int16_with_features(&Int16Toy::default(), &[]);
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!()
    };
    descriptor.row_log = ROW_LOG;
    Case::new(model, &[(3, 1)])
}

fn prove(witness: &Forger, cheat: &dyn GroupCheat) -> Pieces {
    prove_with_security(witness, &SIZES, SECURITY, cheat)
}

/// A proof, with a part of the debug form of its verdict.
pub struct Sample {
    name: &'static str,
    pieces: Pieces,
    verdict: &'static str,
}

pub fn sample(name: &'static str, pieces: Pieces, verdict: &'static str) -> Sample {
    Sample {
        name,
        pieces,
        verdict,
    }
}

/// Exports proofs of one registration, and asserts their verdicts.
pub fn check_and_export(subfolder: &str, samples: &[Sample]) {
    let registered = &samples[0].pieces.registered;
    let export = |name: &str, bytes: &[u8]| {
        if let Some(folder) = env::var_os("EXPORT_FORGERIES") {
            let folder = Path::new(&folder).join(subfolder);
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join(name), bytes).unwrap();
        }
    };
    export("registered.obr", &registered.write());
    let options = VerifyOptions::any_statement()
        .any_masks(true)
        .any_decoding(true);
    let mut unexpected = Vec::new();
    for sample in samples {
        let proof = sample.pieces.proof();
        let bytes = proof.write();
        let equations = check_proof::<Blake2s>(registered, &bytes, None).map(drop);
        crate::recorded::assert_agrees(registered, &proof, &equations);
        export(&format!("{}.obk", sample.name), &bytes);
        let verdict = verify(registered, &bytes, &options).map(drop);
        if !format!("{verdict:?}").contains(sample.verdict) {
            unexpected.push((sample.name, verdict));
        }
    }
    assert!(unexpected.is_empty(), "{unexpected:?}");
}

/// The step at which a prover cheats.
#[derive(PartialEq)]
enum Step {
    SeedNonce,
    CoordinateNonces,
    FoldNonces,
    QueryNonce,
    /// See [`BalancedTree`].
    LastLayer,
    /// The groups name each other's roots of values.
    Roots,
    /// The joint sumcheck's last polynomial is false.
    JointRound,
    /// Two values at ζ are false, and cancel in the joint sumcheck.
    Values,
    /// Like `Values`, with a final message that hides the error from the fold sumcheck.
    Message,
    /// A row is opened that satisfies its claim, but is not the committed one.
    Row,
}

impl GroupCheat for Step {
    fn roots(&self, roots: &mut [Digest]) {
        if *self == Self::Roots {
            roots.reverse();
        }
    }

    fn seed(&self, pieces: &mut Pieces) {
        if *self == Self::SeedNonce {
            let mut main = main_transcript::<Blake2s>(&pieces.registered, &pieces.statement);
            absorb_roots(&mut main, &pieces.header.roots);
            pieces.header.seed_nonce += 1;
            assert!(!main.accept_pow(SECURITY.g_seed.into(), pieces.header.seed_nonce));
            pieces.seed = Seed(main.digest());
        }
    }

    fn opening_params(&self, params: OpeningParams) -> OpeningParams {
        match self {
            Self::FoldNonces => OpeningParams {
                g_fold: 0,
                ..params
            },
            Self::QueryNonce => OpeningParams {
                g_query: 0,
                ..params
            },
            _ => params,
        }
    }

    fn inner(&self) -> &dyn Cheat {
        self
    }
}

impl Cheat for Step {
    fn steps(&self, segment: usize) -> &dyn Steps {
        match self {
            Self::CoordinateNonces => &UngroundCoordinates,
            Self::LastLayer if segment == 0 => &BalancedTree,
            _ => &Honest,
        }
    }

    /// Absorbs the registered grinding, whatever is ground.
    fn join_forks(
        &self,
        transcript: &mut Transcript<Blake2s>,
        digests: &[Digest],
        params: &OpeningParams,
        oracles: usize,
    ) -> Vec<QM31> {
        let params = OpeningParams {
            g_fold: SECURITY.g_fold.into(),
            g_query: SECURITY.g_query.into(),
            ..*params
        };
        NoCheat.join_forks(transcript, digests, &params, oracles)
    }

    fn oracle_states(&self, states: &mut Vec<OracleState<'_>>) {
        if *self == Self::Row {
            // The kernel's first two entries are in the ratio (1 - z) : z.
            let z = states[1].residual.point[0];
            states[1].folded[0] += z;
            states[1].folded[1] -= ONE - z;
        }
    }

    fn poly(&self, round: usize, poly: &mut RoundPoly<2>) {
        if *self == Self::JointRound && round + 1 == usize::from(ROW_LOG) {
            poly.0[1] += OFFSET;
        }
    }

    fn values(&self, values: &mut Vec<QM31>, final_check: &FinalCheck) {
        if matches!(self, Self::Values | Self::Message) {
            values[0] += OFFSET;
            final_check.compensate(values, 1);
        }
    }

    fn message(&self, message: &mut Vec<QM31>, error: QM31, kernel: &[QM31]) {
        if *self == Self::Message {
            compensate_in_message(message, error, kernel);
        }
    }
}

/// Hides a first multiplicity of `r16` that is too large by one: proves the honest embedding's
/// lookup tree, but ends at the values of the committed leaves.
struct BalancedTree;

impl Steps for BalancedTree {
    fn logup(
        &self,
        transcript: &mut Transcript<Blake2s>,
        circuit: &Circuit,
        _: &Columns,
        alpha_beta: (QM31, QM31),
    ) -> (Vec<GkrLayer>, LeafClaim) {
        let (mut layers, honest) = Honest.logup(
            &mut transcript.clone(),
            circuit,
            &WITNESS.columns[0],
            alpha_beta,
        );
        let is_table = |leaf: &Leaf| matches!(leaf.kind, LeafKind::Table(i) if circuit.tables[i].name == "r16");
        let offset = circuit.leaves().into_iter().find(is_table).unwrap().offset;
        let mut point = honest.point;
        let mask = &mut layers.last_mut().unwrap().mask;
        mask[0] -= eq_at_offset(offset / 2, &point[1..]);
        let [n0, n1, d0, d1] = *mask;
        for layer in &layers {
            if !layer.rounds.is_empty() {
                transcript.draw("logup.mu");
            }
            for poly in &layer.rounds {
                sumcheck::round(transcript, "logup.round", poly);
            }
            point[0] = absorb_mask(transcript, &layer.mask);
        }
        let claim = LeafClaim {
            numerator: n0 + point[0] * (n1 - n0),
            denominator: d0 + point[0] * (d1 - d0),
            point,
        };
        (layers, claim)
    }
}

/// Skips the grinding before the coordinates that combine rows of values.
struct UngroundCoordinates;

impl Steps for UngroundCoordinates {
    fn final_sumcheck(
        &self,
        transcript: &mut Transcript<Blake2s>,
        input: &SegmentInput<'_>,
        plan: &Plan,
        columns: &Columns,
    ) -> (FinalProof, Vec<QM31>) {
        let input = SegmentInput {
            shape: RowShape {
                g_fold: 0,
                ..input.shape
            },
            ..input.clone()
        };
        Honest.final_sumcheck(transcript, &input, plan, columns)
    }
}

#[test]
fn each_false_step_is_rejected_by_its_own_check() {
    let cheat = |name, step: Step, verdict| sample(name, prove(&WITNESS, &step), verdict);
    check_and_export(
        "steps",
        &[
            cheat("seed-nonce", Step::SeedNonce, "the seed"),
            cheat(
                "coordinate-nonces",
                Step::CoordinateNonces,
                "a coordinate of r",
            ),
            cheat("fold-nonces", Step::FoldNonces, "opening/theta"),
            cheat("query-nonce", Step::QueryNonce, "opening/query"),
            cheat("roots", Step::Roots, "oracle 1: opened leaves"),
            cheat("joint-round", Step::JointRound, "values at the joint point"),
            cheat("values", Step::Values, "the final message contradicts"),
            cheat("message", Step::Message, "word 3 is not the fold"),
            cheat("row", Step::Row, "word 0 is not the fold"),
        ],
    );
}

#[test]
fn false_witnesses_and_weights_are_rejected() {
    struct Weights(IntegerModel);
    impl GroupCheat for Weights {
        fn weights<'a>(&'a self, _: &'a IntegerModel) -> &'a IntegerModel {
            &self.0
        }
    }
    let mut miscounted = WITNESS.clone();
    miscounted.add(0, "mult.r16", 0, 1);

    // The circuits still select the old prompt's embeddings.
    let mut other_prompt = WITNESS.clone();
    other_prompt.ids[0] = (other_prompt.ids[0] + 1) % CASE.model_descriptor().vocab;

    // Both layers are valid, but the second does not start from the first one's output.
    let mut trace = CASE.honest_trace.clone();
    trace.layers[0].ffn.x[0] += 1;
    recompute(&CASE, &mut trace, 0, Stage::Out);
    let mut jump = forger(&CASE, &trace);
    jump.columns[1].clone_from(&WITNESS.columns[1]);

    let mut false_best = WITNESS.clone();
    false_best.add(CASE.head_segment(), "best.0.0", 0, 1);
    false_best.recount(CASE.head_segment());

    let mut model = CASE.toy.model.clone();
    model.weights.segments[1].matrices[0].data[0] ^= 1;
    let other_model = forger(&CASE, &run_reference(&model, &CASE.input).unwrap());

    check_and_export(
        "witnesses",
        &[
            sample("multiplicity", prove(&miscounted, &NoCheat), "Lookups"),
            sample(
                "last-layer",
                prove(&miscounted, &Step::LastLayer),
                "Lookups",
            ),
            sample("prompt", prove(&other_prompt, &NoCheat), "products"),
            sample("jump", prove(&jump, &NoCheat), VIOLATED),
            sample("best-logit", prove(&false_best, &NoCheat), VIOLATED),
            sample(
                "weights",
                prove(&other_model, &Weights(model)),
                "oracle 0: opened leaves",
            ),
        ],
    );
}

#[test]
fn a_proof_has_no_other_multiproofs() {
    let honest = prove(&WITNESS, &NoCheat);
    let changed = |name, change: fn(&mut CombinedProof), verdict| {
        let mut pieces = honest.clone();
        change(pieces.groups[0].opening.as_mut().unwrap());
        sample(name, pieces, verdict)
    };
    check_and_export(
        "multiproofs",
        &[
            changed("honest", |_| (), "Ok(())"),
            changed(
                "surplus-node",
                |o| o.oracles[1].nodes.push([0; 32]),
                "oracle 1: multiproof",
            ),
            changed(
                "later-oracle",
                |o| o.oracles[2].nodes.push([0; 32]),
                "oracle 2: multiproof",
            ),
            changed(
                "word-node",
                |o| o.layers[0].nodes[0][0] ^= 1,
                "word 0: opened leaves",
            ),
        ],
    );
}

#[test]
fn a_proof_with_95_bits_is_rejected() {
    let security = SecurityParams {
        queries: SECURITY.queries - 1,
        ..SECURITY
    };
    let pieces = prove_with_security(&WITNESS, &SIZES, security, &NoCheat);
    check_and_export("weak", &[sample("queries", pieces, "found: 95")]);
}
