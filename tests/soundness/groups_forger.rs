//! A prover of format 4 that commits to any witness, and in which a test can replace each step that
//! layer groups add. It builds whole trees, independently of the real prover.

use crate::aggregated_forger::{
    Cheat, NO_GRINDING, NoCheat, OracleState, prove_aggregated_opening,
};
use crate::harness::{Forger, backend, prove_claims, stack_columns};
use crate::joint_forger::{JointTree, Rooted, honest_part, symbols};
use obelysk_model::IntegerModel;
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::circuit::merge::merge;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Blake2s, Digest, Seed, Transcript};
use obelysk_protocol::verifier::aggregate::{LazyStatement, SegmentBoundaries, segment_fork};
use obelysk_protocol::verifier::boundary::{boundary_point, input_for_span};
use obelysk_protocol::verifier::groups::{Group, GroupProof, Groups, opening_fork};
use obelysk_protocol::verifier::mode::MODE_AGGREGATED;
use obelysk_protocol::verifier::opening::{OpeningParams, OpeningProof};
use obelysk_protocol::verifier::parsed::assemble;
use obelysk_protocol::verifier::proof::{Header, Proof, SegmentProof};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::span::oracle_claims;
use obelysk_shard::group::ProofSeed;
use obelysk_shard::job::{SpanWeights, merge_columns};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::prover::commitment::{CommittedValues, Oracle, RegisteredOracle};
use obelysk_shard::prover::opening::{OpeningInput, prove_rows};
use obelysk_shard::registration::code_shape;
use std::ops::Range;

/// Steps that a test may replace; the defaults are honest.
pub trait GroupCheat {
    /// Changes a span's witness before it is committed.
    fn columns(&self, _span: &Range<usize>, _circuit: &Circuit, _columns: &mut [Vec<M31>]) {}

    /// Changes the roots that the header and the forks name, while the trees stay the same.
    fn roots(&self, _roots: &mut [Digest]) {}

    /// Returns the model whose weights are multiplied and opened.
    fn weights<'a>(&'a self, registered: &'a IntegerModel) -> &'a IntegerModel {
        registered
    }

    /// Returns the transcript of a group's opening.
    fn fork(&self, model: &Registered, seed: &Seed, group: usize) -> Transcript<Blake2s> {
        opening_fork(model, seed, group)
    }

    /// Changes the closing digests that a group's opening absorbs.
    fn closing_digests(&self, _digests: &mut Vec<Digest>) {}

    /// Changes the seed and the header, before any group is proved.
    fn seed(&self, _pieces: &mut Pieces) {}

    /// Returns the parameters with which groups are opened.
    fn opening_params(&self, registered: OpeningParams) -> OpeningParams {
        registered
    }

    /// Returns the cheat within spans and openings.
    fn inner(&self) -> &dyn Cheat {
        &NoCheat
    }
}

impl GroupCheat for NoCheat {}

/// The pieces of a proof, and all that is needed to verify them.
#[derive(Clone)]
pub struct Pieces {
    pub registered: Registered,
    pub statement: LazyStatement,
    pub seed: Seed,
    pub header: Header,
    pub groups: Vec<GroupProof>,
}

impl Pieces {
    pub fn proof(&self) -> Proof {
        assemble(self.header.clone(), self.groups.clone())
    }
}

struct CommittedSpan {
    circuit: Circuit,
    columns: Vec<Vec<M31>>,
    values: CommittedValues<Simd>,
}

fn tree<'a>(oracles: impl Iterator<Item = &'a dyn Oracle<Simd>>, depth: u32) -> JointTree {
    let oracles: Vec<_> = oracles.map(|oracle| symbols(oracle, depth)).collect();
    JointTree::new(&oracles, |all| all.iter().map(|s| honest_part(s)).collect())
}

/// Registers the forger's model with groups of these sizes, and proves its witness.
pub fn prove(forger: &Forger, sizes: &[usize], cheat: &dyn GroupCheat) -> Pieces {
    prove_with_security(forger, sizes, NO_GRINDING, cheat)
}

/// Like [`prove`], for a registration with these parameters.
pub fn prove_with_security(
    forger: &Forger,
    sizes: &[usize],
    security: SecurityParams,
    cheat: &dyn GroupCheat,
) -> Pieces {
    let toy = forger.toy;
    let depth = toy.registered.opening().log_n();
    let groups = Groups::from_sizes(sizes.iter().copied()).unwrap();
    let weight_tree = |range: &Range<usize>| {
        tree(
            toy.oracles[range.clone()].iter().flatten().map(|o| o as _),
            depth,
        )
    };
    let weight_trees: Vec<_> = groups.ranges().iter().map(weight_tree).collect();
    let weight_roots: Vec<_> = weight_trees.iter().map(JointTree::root).collect();
    let registered = Registered {
        security,
        ..toy.registered.clone()
    };
    let registered = registered.with_group_roots(&groups, &weight_roots).unwrap();
    let statement =
        LazyStatement::new::<Blake2s>(&registered, forger.statement().input, MODE_AGGREGATED)
            .unwrap();

    let layout = registered.layout(statement.input.tokens());
    let mut committed = Vec::new();
    for (group, weights) in layout.groups().iter().zip(weight_trees) {
        let spans: Vec<_> = group
            .spans()
            .iter()
            .map(|span| commit(forger, span, cheat))
            .collect();
        let values = tree(spans.iter().map(|span| &span.values as _), depth);
        committed.push((spans, [weights, values]));
    }
    let mut roots: Vec<_> = committed.iter().map(|(_, trees)| trees[1].root()).collect();
    cheat.roots(&mut roots);
    let seed = ProofSeed::<Blake2s>::draw(backend(), &registered, &statement, &roots);
    let mut pieces = Pieces {
        header: seed.header(&registered, &statement),
        seed: *seed.seed(),
        registered,
        statement,
        groups: Vec::new(),
    };
    cheat.seed(&mut pieces);
    for (group, (spans, trees)) in layout.groups().iter().zip(&committed) {
        let proof = prove_group(forger, &pieces, group, spans, trees, cheat);
        pieces.groups.push(proof);
    }
    pieces
}

fn commit(forger: &Forger, span: &Range<usize>, cheat: &dyn GroupCheat) -> CommittedSpan {
    let code = code_shape(&forger.toy.model.descriptor);
    let (circuit, mut columns) = if span.len() == 1 {
        (
            forger.circuits[span.start].clone(),
            forger.columns[span.start].clone(),
        )
    } else {
        let merged = merge(forger.circuits[span.clone()].to_vec(), code.h as usize).unwrap();
        let columns = merge_columns(&merged, forger.columns[span.clone()].to_vec());
        (merged.circuit, columns)
    };
    cheat.columns(span, &circuit, &mut columns);
    let rows = stack_columns(&circuit, &columns, code.h as usize);
    CommittedSpan {
        circuit,
        columns,
        values: CommittedValues::commit::<Blake2s>(backend(), code, rows),
    }
}

fn prove_group(
    forger: &Forger,
    pieces: &Pieces,
    group: &Group,
    spans: &[CommittedSpan],
    trees: &[JointTree],
    cheat: &dyn GroupCheat,
) -> GroupProof {
    let Pieces {
        registered,
        statement,
        seed,
        ..
    } = pieces;
    let descriptor = &registered.descriptor;
    let params = registered.opening();
    let root = pieces.header.roots[group.index()];
    let load = |span: &Range<usize>| {
        let weights = SpanWeights::read(cheat.weights(&forger.toy.model), span.clone()).unwrap();
        let oracle = RegisteredOracle::in_joint_tree::<Blake2s>(
            backend(),
            code_shape(descriptor),
            weights.stack(descriptor),
            &trees[0].root(),
        );
        (weights, oracle.unwrap())
    };
    let weights: Vec<_> = group.spans().iter().map(load).collect();
    // Each span states the values of its own copies.
    let receiver = Forger {
        boundary_from_receiver: true,
        ..forger.clone()
    };
    let boundary_before = |side: &Forger, segment: usize| {
        if !(1..forger.circuits.len()).contains(&segment) {
            return Vec::new();
        }
        side.boundary(
            segment - 1,
            &boundary_point::<Blake2s>(seed, statement, registered, segment - 1),
        )
    };

    let mut proof = GroupProof::default();
    let mut digests = Vec::new();
    let mut states = Vec::new();
    for ((span, committed), (weights, weight_oracle)) in
        group.spans().iter().zip(spans).zip(&weights)
    {
        let circuit = &committed.circuit;
        let incoming = boundary_before(&receiver, span.start);
        let outgoing = boundary_before(forger, span.end);
        let boundaries = SegmentBoundaries::default()
            .with_incoming(&incoming)
            .with_outgoing(&outgoing);
        let input = input_for_span::<Blake2s>(
            registered,
            statement,
            seed,
            span.clone(),
            circuit,
            boundaries,
        );
        let mut transcript = segment_fork::<Blake2s>(seed, statement, span.start);
        let (claims, pending, _) = prove_claims(
            &mut transcript,
            &input,
            &committed.columns,
            &weights.matrix_rows(circuit),
            span.start,
            cheat.inner().steps(span.start),
        );

        let oracles = [
            Rooted {
                oracle: weight_oracle,
                root: trees[0].root(),
            },
            Rooted {
                oracle: &committed.values,
                root,
            },
        ];
        let claimed = oracle_claims(registered, circuit, span.start, root, pending);
        let inputs: Vec<_> = oracles
            .iter()
            .zip(claimed)
            .map(|(oracle, o)| OpeningInput {
                oracle,
                claim: o.claim,
                partials: None,
            })
            .collect();
        let (rows, residuals) = prove_rows(backend(), &mut transcript, &params, &inputs).unwrap();
        for (&Rooted { oracle, .. }, residual) in oracles.iter().zip(residuals) {
            let folded = oracle.combine(backend(), &residual.coefficients).to_host();
            states.push(OracleState {
                residual,
                folded,
                oracle,
            });
        }
        digests.push(transcript.digest());
        let opening = OpeningProof {
            rows,
            combined: None,
        };
        proof.push(
            incoming,
            SegmentProof {
                claims,
                pads: None,
                opening,
            },
            outgoing,
        );
    }
    cheat.closing_digests(&mut digests);
    let mut transcript = cheat.fork(registered, seed, group.index());
    proof.opening = Some(prove_aggregated_opening(
        &mut transcript,
        &cheat.opening_params(params),
        &digests,
        states,
        trees,
        cheat.inner(),
    ));
    proof
}
