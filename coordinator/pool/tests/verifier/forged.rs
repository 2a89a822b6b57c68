//! Tests forged traces that each violate one constraint of the spend circuit (`Chip`) and no other.
//! The prover follows every protocol step honestly, and both the Rust and the Cairo verifier must
//! reject the proof.
//!
//! A trace is indexed as `trace.0[column][step]`, with the constants of the `columns` and `steps`
//! modules. Each step computes one Poseidon2 permutation, and each half of the trace (`HALVES`)
//! handles one input and one output note. A lane is one element of a digest, and `P` is the M31
//! prime. A note's value has four 28-bit limbs, which are range-checked as base-4 digits and summed
//! with carries in the balance constraint. A nullifier is the tag that marks a note as spent.

use super::Verifiers;
use super::sample::{ASSET, VALUES, digest, spend};
use obelysk_notes::{Digest, M31, P, Statement, Tag, Witness, body, capacity, owner};
use obelysk_spend::Error;
use obelysk_spend::circuit::Chip;
use obelysk_spend::circuit::columns::{BIT, CARRY, DIGEST, LANES, LOW, SIGNED, VALUE};
use obelysk_spend::circuit::steps::{
    BODY, HALVES, INNER, KEY, NOTE, NULLIFIER, OUTPUT, OUTPUT_BODY, OUTPUT_DIGITS, OWNER, PATH, TOP,
};
use obelysk_spend::shape::READINGS;
use obelysk_spend_prover::prove_trace;
use obelysk_spend_prover::trace::{Block, Trace};

/// A statement and trace that start out valid and are then modified into a forgery.
pub struct Forgery {
    pub statement: Statement,
    witness: Witness,
    pub trace: Trace,
}

impl Forgery {
    /// Builds the trace of a spend with these input and output values, after applying `change` to
    /// its statement and witness.
    pub fn new(
        values: ([u128; 2], [u128; 2]),
        change: impl FnOnce(&mut Statement, &mut Witness),
    ) -> Self {
        let (mut statement, mut witness) = spend(9, values, false);
        change(&mut statement, &mut witness);
        let trace = Trace::from_witness(&statement, &witness).expect("in range");
        Self {
            statement,
            witness,
            trace,
        }
        .modify_and_recompute(|_| ())
    }

    /// Modifies the trace's input cells, recomputes the derived cells, and copies the resulting
    /// nullifiers and commitments into the statement.
    fn modify_and_recompute(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self.trace = self
            .trace
            .with_derived_columns(&Chip::new(&self.statement).expect("in range"));
        self.statement.nullifiers = HALVES.map(|half| self.digest(half + NULLIFIER));
        self.statement.commitments = HALVES.map(|half| self.digest(half + OUTPUT_BODY));
        self
    }

    /// Modifies arbitrary cells without recomputing anything.
    fn modify(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn digest(&self, step: usize) -> Digest {
        Digest(std::array::from_fn(|lane| {
            self.trace.0[DIGEST + lane][step]
        }))
    }

    /// Recomputes the first input's nullifier from the given values.
    fn rewrite_nullifier(&mut self, key: Digest, commitment: Digest, index: u32) {
        // `capacity` builds the sponge's initial capacity from a tag, an index and the pool's
        // identifier.
        self.trace.hash(
            KEY,
            capacity(Tag::Nullifier, index, &self.statement.domain),
            [key.0, commitment.0],
        );
    }

    /// Recomputes the first output's commitment from the given note body.
    fn rewrite_commitment(&mut self, body: Block) {
        self.trace.hash(
            OUTPUT,
            capacity(Tag::Note, 0, &self.statement.domain),
            [digest(9, 50).0, body],
        );
    }

    /// Returns the names of the violated constraints.
    fn violated_constraints(&self, chip: &Chip) -> Vec<String> {
        let public: Vec<_> = chip.public().collect();
        let violated = chip.constraints().iter().filter(|constraint| {
            self.trace
                .evaluate(chip, &public, &constraint.expr)
                .iter()
                .any(|cell| cell.0 != 0)
        });
        violated.map(|constraint| constraint.name.clone()).collect()
    }
}

/// A description of the attack, the constraints that it violates, and the forgery itself.
type Case = (&'static str, Vec<String>, Forgery);

fn constraint_at(name: &str, number: usize) -> Vec<String> {
    vec![format!("{name} {number}")]
}

fn constraint_in_all_lanes(name: &str) -> Vec<String> {
    (0..LANES)
        .flat_map(|lane| constraint_at(name, lane))
        .collect()
}

/// Returns a valid spend, from which forgeries are derived.
fn honest_spend() -> Forgery {
    Forgery::new(VALUES, |_, _| ())
}

fn input_forgeries() -> Vec<Case> {
    let nullifier_key = honest_spend().witness.nullifier_key;
    let index = honest_spend().witness.inputs[0].path.index;
    let use_other_spend_key = |forgery: &mut Forgery| {
        forgery.trace.compress(OWNER, &digest(8, 0), &nullifier_key);
    };
    let graft_fake_note = |forgery: &mut Forgery| {
        // Put a note that was never created below the genuine top of the Merkle path.
        let honest_trace = forgery.trace.clone();
        let fake_inner_digest = forgery.trace.compress(
            INNER,
            &owner(&forgery.witness.spend_key, &nullifier_key),
            &digest(8, 1),
        );
        let note_capacity = capacity(Tag::Note, 0, &forgery.statement.domain);
        let leaf = forgery.trace.hash(
            NOTE,
            note_capacity,
            [
                fake_inner_digest.0,
                body(ASSET, VALUES.0[0]).expect("in range"),
            ],
        );
        forgery
            .trace
            .path(0, leaf, index, &forgery.witness.inputs[0].path.siblings);
        forgery.rewrite_nullifier(nullifier_key, leaf, index);
        forgery
            .trace
            .0
            .iter_mut()
            .zip(honest_trace.0)
            .for_each(|(column, honest_column)| column[TOP] = honest_column[TOP]);
    };
    // If the sibling equals the node, any value of the path bit selects the node.
    let equal_siblings = |forgery: &mut Forgery| {
        let leaf = forgery.digest(BODY);
        forgery
            .trace
            .path(0, leaf, 0, &[leaf; PATH.end - PATH.start]);
        forgery.trace.0[BIT][PATH.start] = M31::from(2u32);
        forgery.rewrite_nullifier(nullifier_key, leaf, 2);
    };
    let fund_dummy_input = |statement: &mut Statement, witness: &mut Witness| {
        witness.inputs[0].value = 1 << 84;
        statement.leaving += 1 << 84;
    };
    vec![
        (
            "another spend key",
            constraint_in_all_lanes("taken in"),
            honest_spend().modify_and_recompute(use_other_spend_key),
        ),
        (
            "another nullifier key",
            constraint_in_all_lanes("taken in"),
            honest_spend().modify_and_recompute(|forgery| {
                forgery.rewrite_nullifier(digest(8, 0), forgery.digest(BODY), index)
            }),
        ),
        (
            "another index",
            constraint_at("capacity", 1),
            honest_spend().modify_and_recompute(|forgery| {
                forgery.rewrite_nullifier(nullifier_key, forgery.digest(BODY), index ^ 1 << 21)
            }),
        ),
        (
            "a path to another root",
            constraint_in_all_lanes("root"),
            Forgery::new(VALUES, |_, witness| {
                witness.inputs[1].path.siblings[3] = Digest::ZERO
            }),
        ),
        (
            "a path with a gap",
            constraint_in_all_lanes("taken in"),
            honest_spend().modify_and_recompute(graft_fake_note),
        ),
        (
            "a path's bit that is 2",
            constraint_at("bit", BIT),
            Forgery::new(([0, 9], [4, 5]), |_, _| ()).modify_and_recompute(equal_siblings),
        ),
        (
            "a dummy with a value",
            constraint_in_all_lanes("root"),
            Forgery::new(([0, 9], [4, 5]), fund_dummy_input),
        ),
    ]
}

fn output_forgeries() -> Vec<Case> {
    let inflate_output = |excess: u128| {
        Forgery::new(([9 << 28, 0], [9 << 28, 0]), |_, witness| {
            witness.outputs[0].value += excess
        })
    };
    // The step `OWNER` also holds the balance and its carries.
    let with_carries = |carries: [i64; 3]| {
        move |forgery: &mut Forgery| {
            (0..3).for_each(|limb| forgery.trace.carry(OWNER, limb, carries[limb]))
        }
    };
    // The first output is −1, and the second exceeds the total of the inputs by 1.
    let negative_output = || {
        let set_output_to_minus_one = |forgery: &mut Forgery| {
            forgery.rewrite_commitment([ASSET, P - 1, 0, 0, 0, 0, 0, 0].map(M31::from))
        };
        Forgery::new(([4, 5], [0, 9]), |_, witness| witness.outputs[1].value = 10)
            .modify_and_recompute(set_output_to_minus_one)
            .modify_and_recompute(with_carries([0; 3]))
    };
    let without_digits = |forgery: &mut Forgery| {
        forgery.trace.0[VALUE][OUTPUT_BODY] = M31::from(P - 1);
        forgery.trace.0[SIGNED][OUTPUT_BODY] = M31::from(1u32);
    };
    // Modulo `P`, `2^28 · 7 = 1 − 2^28`, so a carry of 7 hides an excess of `P`. Carry bits can
    // encode at most 3, so the top bit, which is worth 4, is raised to 2.
    let set_carry_to_seven = |forgery: &mut Forgery| {
        with_carries([3, 0, 0])(forgery);
        forgery.trace.0[CARRY + 2][OWNER] += M31::from(1u32);
    };
    let alter_commitment = |forgery: &mut Forgery| {
        forgery.trace.0[DIGEST][OUTPUT_BODY] += M31::from(1u32);
        forgery.statement.commitments[0] = forgery.digest(OUTPUT_BODY);
    };
    let raise_output_value = |forgery: &mut Forgery| {
        forgery.rewrite_commitment(body(ASSET, VALUES.1[0] + (1 << 84)).expect("in range"))
    };
    vec![
        (
            "another asset",
            constraint_at("taken in", 0),
            Forgery::new(VALUES, |_, witness| witness.outputs[1].asset += 1),
        ),
        (
            "an output worth more than the balance counts",
            constraint_at("taken in", 4),
            honest_spend().modify_and_recompute(raise_output_value),
        ),
        (
            "a carry from nothing",
            constraint_at("balance", 0),
            inflate_output(1 << 28).modify_and_recompute(with_carries([1, 0, 0])),
        ),
        (
            "sums that are equal mod p",
            [constraint_at("balance", 0), constraint_at("balance", 1)].concat(),
            inflate_output(P.into()).modify_and_recompute(with_carries([0; 3])),
        ),
        (
            "these sums with a carry of 7",
            constraint_at("bit", CARRY + 2),
            inflate_output(P.into()).modify_and_recompute(set_carry_to_seven),
        ),
        (
            "a negative digit",
            constraint_at("bit", LOW),
            negative_output().modify_and_recompute(|forgery| {
                forgery.trace.0[LOW][OUTPUT_DIGITS.start] = M31::from(P - 1)
            }),
        ),
        (
            "a negative limb",
            constraint_at("column", VALUE),
            negative_output().modify(without_digits),
        ),
        (
            "`last` with a value",
            vec!["last".to_owned()],
            Forgery::new(([4, 5], [0, 1]), |statement, _| statement.last = true),
        ),
        (
            "a commitment that is not a hash output",
            constraint_at("column", DIGEST),
            honest_spend().modify(alter_commitment),
        ),
        (
            "another nullifier",
            constraint_in_all_lanes("stated"),
            honest_spend().modify(|forgery| forgery.statement.nullifiers[1] = digest(8, 0)),
        ),
    ]
}

pub async fn forged_traces_are_rejected(verifiers: &Verifiers) {
    let control = honest_spend();
    assert_eq!(control.witness.check(&control.statement), Ok(()));
    assert!(
        control
            .violated_constraints(&Chip::new(&control.statement).expect("in range"))
            .is_empty()
    );
    for (description, violated, forgery) in input_forgeries().into_iter().chain(output_forgeries())
    {
        let chip = Chip::new(&forgery.statement).expect("in range");
        assert_eq!(
            forgery.violated_constraints(&chip),
            violated,
            "{description}"
        );
        let proof = prove_trace(&forgery.statement, &chip, &forgery.trace, &[1; 32])
            .expect("any trace can be committed");
        // A kernel is a weighted sum of a committed row's cells. The one at index `READINGS` covers
        // the masks of the sumcheck rounds, and is where a violated constraint shows up.
        assert_eq!(
            verifiers
                .verify(description, &forgery.statement.felts(), &proof)
                .await,
            Err(Error::Kernel(READINGS)),
            "{description}"
        );
    }
}
