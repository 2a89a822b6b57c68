//! Differential test of the Cairo contract and the Rust verifier. It mutates felts of a session and
//! checks that the contract's verdict on the call equals the Rust verdict on the proof.
//!
//! Segment calls are compared with `verify_segment`, which checks exactly what those calls check.
//! The joint opening is sent as a head, followed by its Merkle trees and committed words in
//! `open_trees` calls, each of which carries a stretch (a consecutive part) of them. Trees and
//! committed words are compared with the verdict on the whole proof. The head only fixes the values
//! that the trees are checked against, so a mutation there may be rejected either immediately or at
//! the first tree. For the head, only rejections are therefore compared.

use crate::fixture::VerifierFixture;
use obelysk_chain::calldata::{OpeningData, read_opening, read_segment, reassemble_trees};
use obelysk_chain::{Session, parse, session};
use obelysk_protocol::transcript::Poseidon252;
use obelysk_protocol::verifier::aggregate::{
    ForkSeeds, SegmentBoundaries, SegmentInstance, StatementView as _,
};
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::{Proof, SegmentProof};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::seed::open_statement;
use obelysk_protocol::verifier::ungrouped::verify_segment;
use obelysk_starknet::session::{Step, estimate};
use obelysk_starknet::submit::Submission;
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{ChainError, Felt};

/// Default number of mutations in a run. Set `OBELYSK_VERDICTS` for more.
const DEFAULT_MUTATIONS: usize = 60;

/// A small deterministic generator, so that every run makes the same mutations.
struct Random(u64);

impl Random {
    fn below(&mut self, n: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % n.max(1)
    }
}

/// The part of the proof that a call carries, in addition to the session's identifiers.
enum ProofPart {
    Segment(usize),
    OpeningHead,
    /// Index into the session's stretches of trees (one stretch per `open_trees` call).
    Trees(usize),
    /// A call that opens or closes a session, or sends a list. It carries no proof data.
    NoProofData,
}

/// Decodes an `open_trees` call. Returns the number of trees and committed words that it opens
/// completely, the number of positions that it opens in one further tree, and their felts. Returns
/// `None` for other entry points.
pub fn decode_open_trees(call: &Call) -> Option<(usize, usize, &[Felt])> {
    let open_trees = Call::new(call.to, "open_trees", Vec::new()).ok()?;
    // The calldata starts with salt, statement, index and digest, followed by the length-prefixed
    // state.
    let number_at =
        |offset: usize| usize::try_from(u64::try_from(*call.data.get(offset)?).ok()?).ok();
    let counts_offset = (open_trees.selector == call.selector).then(|| number_at(4))?? + 5;
    Some((
        number_at(counts_offset)?,
        number_at(counts_offset + 1)?,
        call.data.get(counts_offset + 3..)?,
    ))
}

/// The Rust verifier with an honest proof, into which mutated calldata can be substituted.
struct ReferenceVerifier<'a> {
    model: &'a Registered,
    proof: Proof,
    session: Session,
    /// The stretches of all `open_trees` calls, in order.
    stretches: Vec<(usize, usize, &'a [Felt])>,
}

impl ReferenceVerifier<'_> {
    /// Returns the part of the proof at the end of a call's data, and its length in felts.
    fn find_part(&self, data: &[Felt]) -> (ProofPart, usize) {
        let opening = &self.session.openings[0].data;
        let ends_with = |felts: &[Felt]| !felts.is_empty() && data.ends_with(felts);
        if let Some(i) = self
            .session
            .segments
            .iter()
            .position(|s| ends_with(&s.data))
        {
            return (ProofPart::Segment(i), self.session.segments[i].data.len());
        }
        if ends_with(&opening.head) {
            return (ProofPart::OpeningHead, opening.head.len());
        }
        let found = self
            .stretches
            .iter()
            .position(|(.., felts)| ends_with(felts));
        found.map_or((ProofPart::NoProofData, 0), |i| {
            (ProofPart::Trees(i), self.stretches[i].2.len())
        })
    }

    /// Returns whether the Rust verifier accepts the proof when `felts` replaces the given part.
    fn accepts(&self, part: &ProofPart, felts: &[Felt]) -> bool {
        match part {
            ProofPart::Segment(i) => self.accepts_segment(*i, felts),
            ProofPart::OpeningHead => self.accepts_opening(OpeningData {
                head: felts.to_vec(),
                ..self.session.openings[0].data.clone()
            }),
            ProofPart::Trees(i) => {
                let mut calls = self.stretches.clone();
                calls[*i].2 = felts;
                let trees = reassemble_trees(&self.session.openings[0].shape, &calls);
                let data = |trees| OpeningData {
                    trees,
                    ..self.session.openings[0].data.clone()
                };
                trees.is_ok_and(|trees| self.accepts_opening(data(trees)))
            }
            ProofPart::NoProofData => false,
        }
    }

    fn accepts_segment(&self, i: usize, felts: &[Felt]) -> bool {
        let Ok((claims, rows)) = read_segment(
            &self.session.programs[i],
            usize::from(self.model.descriptor.row_log()),
            felts,
        ) else {
            return false;
        };
        let header = &self.proof.header;
        let (statement, _, seed) =
            open_statement::<Poseidon252>(self.model, header).expect("an honest statement");
        let circuit = statement.circuit(self.model, i).expect("a circuit");
        let mut changed = SegmentProof {
            claims,
            ..self.proof.segments[i].clone()
        };
        changed.opening.rows = rows;
        let boundaries = SegmentBoundaries::select(
            &header.boundaries,
            self.model
                .descriptor
                .boundary_columns(statement.input.tokens()),
            i,
        );
        verify_segment::<Poseidon252>(
            self.model,
            &statement,
            ForkSeeds::new(seed),
            SegmentInstance::new(i, &circuit, header.roots[i]),
            boundaries,
            &changed,
        )
        .is_ok()
    }

    fn accepts_opening(&self, data: OpeningData) -> bool {
        let Ok(opening) = read_opening(&self.session.openings[0].shape, &data) else {
            return false;
        };
        verify::<Poseidon252>(
            self.model,
            &Proof {
                opening: Some(opening),
                ..self.proof.clone()
            },
        )
        .is_ok()
    }
}

/// Changes one felt, or swaps two adjacent felts.
fn mutate(felts: &mut [Felt], random: &mut Random) {
    let offset = random.below(felts.len());
    let power_of_two = |bits: usize| Felt::TWO.pow(bits as u64);
    // The cases are: add one; change one of eight packed 31-bit values; subtract any power of two;
    // add a bit above the 248 packed bits; substitute a small number; swap.
    match random.below(6) {
        0 => felts[offset] += Felt::ONE,
        1 => felts[offset] += power_of_two(31 * random.below(8)),
        2 => felts[offset] -= power_of_two(random.below(251)),
        3 => felts[offset] += power_of_two(248 + random.below(3)),
        4 => felts[offset] = Felt::from(random.below(1 << 30) as u64),
        _ => felts.swap(offset, (offset + 1) % felts.len()),
    }
}

#[tokio::test]
#[ignore = "long: whole proofs on chain"]
async fn contract_and_verifier_agree() {
    let Some(verifier) = VerifierFixture::new("contract_and_verifier_agree").await else {
        return;
    };
    let target_count = std::env::var("OBELYSK_VERDICTS")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(DEFAULT_MUTATIONS);
    let submission = verifier.submission(Felt::ZERO);
    verifier.register(&submission).await;
    assert_verdicts_agree(&verifier, &submission, target_count).await;
}

/// Sends a session for a registered model call by call. Before the honest calls it tries mutated
/// versions, about `target_count` in total, and compares the verdicts.
pub async fn assert_verdicts_agree(
    verifier: &VerifierFixture,
    submission: &Submission,
    target_count: usize,
) {
    let proof = parse(&verifier.model, &verifier.proof).expect("parses");
    let calls: Vec<_> = submission
        .steps
        .iter()
        .flat_map(|s| s.calls.clone())
        .collect();
    let trees = calls.iter().filter_map(decode_open_trees).collect();
    let reference = ReferenceVerifier {
        model: &verifier.model,
        session: session(&verifier.model, &proof).expect("a valid proof"),
        proof,
        stretches: trees,
    };
    let mutations_per_call = target_count.div_ceil(
        calls
            .iter()
            .filter(|call| reference.find_part(&call.data).1 > 0)
            .count(),
    );
    let mut random = Random(7);
    let mut compared_count = 0;
    let mut not_rejected = 0;
    for (index, call) in calls.iter().enumerate() {
        let (part, length) = reference.find_part(&call.data);
        let part_start = call.data.len() - length;
        for _ in 0..if length == 0 { 0 } else { mutations_per_call } {
            let mut call = call.clone();
            let honest_data = call.data.clone();
            mutate(&mut call.data[part_start..], &mut random);
            if call.data == honest_data {
                continue;
            }
            let rust_accepts = reference.accepts(&part, &call.data[part_start..]);
            let step = [Step::new(format!("change of call {index}"), vec![call])];
            let contract_accepts =
                match estimate(verifier.node.chain(), &verifier.account, &step).await {
                    Ok(_) => true,
                    Err(ChainError::WouldRevert { .. }) => false,
                    Err(other) => panic!("no verdict: {other}"),
                };
            match part {
                ProofPart::OpeningHead if contract_accepts => assert!(
                    !rust_accepts,
                    "call {index}: the Rust verifier accepts a mutated head"
                ),
                _ => assert_eq!(
                    contract_accepts, rust_accepts,
                    "call {index}, contract and verifier disagree"
                ),
            }
            compared_count += 1;
            not_rejected += usize::from(contract_accepts);
        }
        verifier
            .send(
                &format!("call-{index}"),
                &[Step::new(format!("call {index}"), vec![call.clone()])],
            )
            .await;
    }
    assert!(
        submission
            .model
            .is_verified(verifier.node.chain(), verifier.contract)
            .await
            .expect("the node responds"),
        "the honest session verifies"
    );
    println!(
        "{compared_count} mutations compared, {not_rejected} of them not rejected by the mutated \
         call itself"
    );
    // Mutations that changed nothing were skipped, but over 80 % of the target must remain.
    assert!(
        compared_count * 10 > target_count * 8,
        "{compared_count} of {target_count}"
    );
}
