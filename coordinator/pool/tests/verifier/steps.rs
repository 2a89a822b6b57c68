//! Tests cheating provers of an invalid spend that hide the failing check by lying in a later
//! protocol step. Each prover lies one step later than the previous one.
//!
//! After the sumcheck, the prover sends evaluations of the committed rows, then the message (the
//! rows combined with the challenge θ), then Merkle leaves. A kernel is a linear map that evaluates
//! a row, and pads are the masks of the sumcheck rounds.

use super::Verifiers;
use super::forged::Forgery;
use super::sample::VALUES;
use obelysk_notes::{Felt, M31};
use obelysk_protocol::field::{FieldExpOps as _, ONE, QM31};
use obelysk_protocol::masks::Key;
use obelysk_protocol::verifier::code::CodeDomain;
use obelysk_protocol::verifier::merkle::MerkleError;
use obelysk_spend::Error;
use obelysk_spend::circuit::columns::SIGNED;
use obelysk_spend::circuit::{Chip, Link};
use obelysk_spend::exchange::{Challenges, SpendTranscript};
use obelysk_spend::kernels::{combined, kernels, symbol_weights};
use obelysk_spend::proof::{Head, Opening};
use obelysk_spend::shape::{
    GROUPS, READINGS, ROUND_PADS, ROWS, SYMBOLS, VALUES as EVALUATIONS, WORD_LOG,
};
use obelysk_spend::verifier::value_of_pads;
use obelysk_spend_prover::code::encode;
use obelysk_spend_prover::hashing::{Tree, grind};
use obelysk_spend_prover::rows::Rows;
use obelysk_spend_prover::sumcheck::Sumcheck;

/// Index of the kernel through which the balance constraint reads the limbs of the notes' values.
/// The kernels of the `GROUPS` column groups come first, then those of the links, through which one
/// step of the trace reads others.
const BALANCE_KERNEL: usize = GROUPS + Link::Balance as usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lie {
    /// Changes one evaluation so that the constraints match the sumcheck rounds.
    Value,
    /// Changes an evaluation of the mask, the random row that hides the message, after θ is known.
    LateValue,
    /// Changes the message so that it matches the sumcheck rounds.
    Message,
    /// Changes the message in the same way, and also the opened leaves to match it.
    Leaves,
}

/// Prover state up to the end of the sumcheck, which all cheating provers share.
struct PartialProof {
    chip: Chip,
    rows: Rows,
    leaves: Vec<[M31; SYMBOLS]>,
    tree: Tree,
    transcript: SpendTranscript,
    head: Head,
    challenges: Challenges,
}

impl PartialProof {
    fn new(forgery: &Forgery) -> Self {
        let chip = Chip::new(&forgery.statement).expect("in range");
        let mut transcript = SpendTranscript::new(&forgery.statement);
        let rows = Rows::new(&forgery.trace, &Key::new([1; 32]));
        let leaves = encode(&rows.0);
        let tree = Tree::new(&leaves);
        // `alpha` combines the constraints, and `rho` holds the point of each round's claim.
        let (alpha, rho) = transcript.commit(&tree.root());
        let (rounds, point) = Sumcheck::new(&chip, &rows, alpha, rho)
            .run(|round_message| transcript.round(round_message));
        let head = Head {
            root: tree.root(),
            rounds,
            values: rows.values(&kernels(&rho, &point)),
            message: Vec::new(),
            nonce: 0,
        };
        let challenges = Challenges {
            alpha,
            rho,
            point,
            theta: Vec::new(),
            positions: Vec::new(),
        };
        Self {
            chip,
            rows,
            leaves,
            tree,
            transcript,
            head,
            challenges,
        }
    }

    fn finish(&self, lie: Lie) -> Vec<Felt> {
        let mut transcript = self.transcript.clone();
        let mut head = self.head.clone();
        let pad_kernel = &kernels(&self.challenges.rho, &self.challenges.point)[READINGS];
        // The discrepancy is the value that the verifier derives for the pads, minus their true
        // value. Each lie tries to cancel it.
        let discrepancy = |head: &Head| {
            value_of_pads(&self.chip, head, &self.challenges) - pad_kernel.apply(&self.rows.row(0))
        };
        let gap = discrepancy(&head);
        if lie == Lie::Value {
            // Evaluations are ordered by kernel, then by row. `SIGNED + 3` is the top limb in the
            // balance, which the last constraint reads with weight 1.
            head.values[BALANCE_KERNEL * ROWS + SIGNED + 3] -= gap;
            assert_eq!(discrepancy(&head), QM31::default());
        }
        let theta = transcript.clone().values(&head.values);
        // The message combines the `ROWS` rows with these weights. `weights[ROWS]` is the mask's.
        let weights = symbol_weights(&theta);
        if lie == Lie::LateValue {
            head.values[EVALUATIONS - 1] -= gap * weights[0] * weights[ROWS].inverse();
        }
        transcript.values(&head.values);
        head.message = self.rows.combined(&theta);
        if matches!(lie, Lie::Message | Lie::Leaves) {
            // The kernel is linear, so measure the effect of adding 1 to a pad cell, then scale the
            // change to close the gap.
            let before = pad_kernel.apply(&head.message);
            head.message[ROUND_PADS.start] += ONE;
            let slope = pad_kernel.apply(&head.message) - before;
            head.message[ROUND_PADS.start] += gap * weights[0] * slope.inverse() - ONE;
        }
        head.nonce = grind(&transcript.message(&head.message));
        let positions = transcript.positions(head.nonce).expect("a valid nonce");
        let leaf = |&position: &usize| {
            let mut leaf = self.leaves[position];
            if lie == Lie::Leaves {
                // Shift the mask's symbols so that the leaf matches the forged message's codeword,
                // whose length is `2^WORD_LOG`.
                let gap = CodeDomain::new(WORD_LOG).encode_at(0, position, &head.message)
                    - combined(&weights, &leaf);
                leaf[ROWS..]
                    .iter_mut()
                    .zip((gap * weights[ROWS].inverse()).to_m31_array())
                    .for_each(|(symbol, delta)| *symbol += delta);
            }
            leaf
        };
        let opening = Opening {
            leaves: positions.iter().map(leaf).collect(),
            nodes: self.tree.nodes(&positions),
        };
        [head.felts(), opening.felts()].concat()
    }
}

pub async fn lies_in_later_steps_are_rejected(verifiers: &Verifiers) {
    let forgery = Forgery::new(VALUES, |statement, _| statement.leaving += 1 << 84);
    let partial = PartialProof::new(&forgery);
    let statement = forgery.statement.felts();
    for lie in [Lie::Value, Lie::LateValue, Lie::Message, Lie::Leaves] {
        let verdict = verifiers
            .verify(&format!("{lie:?}"), &statement, &partial.finish(lie))
            .await;
        let is_expected_verdict = match lie {
            Lie::Value => verdict == Err(Error::Kernel(BALANCE_KERNEL)),
            Lie::LateValue => verdict == Err(Error::Kernel(0)),
            Lie::Message => matches!(verdict, Err(Error::Symbol(_))),
            Lie::Leaves => verdict == Err(Error::Tree(MerkleError::Root)),
        };
        assert!(is_expected_verdict, "{lie:?}: {verdict:?}");
    }
}
