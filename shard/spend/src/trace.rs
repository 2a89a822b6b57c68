//! Builds the execution trace of a spend. The given (input) columns come from the witness, and all
//! other columns from the definitions of the circuit (`Chip`). No constraint is checked here.
//!
//! Each step of the trace holds one Poseidon2 permutation, and each half of the steps handles one
//! input note and one output note. A link is public wiring through which a step reads other steps.

use obelysk_notes::poseidon2::{State, permute};
use obelysk_notes::{
    Digest, Error, LIMB_BITS, LIMBS, Statement, Tag, Witness, body, capacity, compress, limbs,
};
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::field::{M31, signed};
use obelysk_spend::circuit::columns::{
    BIT, CARRY, CARRY_BITS, CARRY_OFFSET, COLUMNS, HIGH, LANES, LEFT, LOW,
};
use obelysk_spend::circuit::steps::{
    HALVES, INNER, INPUT_DIGITS, KEY, NOTE, OUTPUT, OUTPUT_DIGITS, OWNER, PATH,
};
use obelysk_spend::circuit::{Chip, Column, Link};
use obelysk_spend::shape::{GROUPS, READINGS, ROWS, STEPS};
use std::ops::Range;

/// Half of a permutation state.
pub type Block = [M31; LANES];

/// All columns of the circuit.
#[derive(Clone, PartialEq, Eq)]
pub struct Trace(pub Vec<Column>);

impl Trace {
    /// Creates a trace with the given columns filled from `witness` and zeros in all other columns.
    ///
    /// # Errors
    /// Fails if an asset or a value is out of range.
    pub fn from_witness(statement: &Statement, witness: &Witness) -> Result<Self, Error> {
        let mut trace = Self(vec![[M31::default(); STEPS]; COLUMNS]);
        // `OWNER`, `INNER`, `NOTE`, `KEY` and `OUTPUT` are step numbers within a half. Their steps
        // compute the owner's digest, the input's inner hash, the input's commitment, the nullifier
        // and the output's commitment.
        let owner = trace.compress(OWNER, &witness.spend_key, &witness.nullifier_key);
        // A capacity is the second half of the hash's initial state. It holds a tag, an index and
        // the pool's domain.
        let note_capacity = capacity(Tag::Note, 0, &statement.domain);
        // Per limb: the inputs minus the outputs and the amount that leaves the pool.
        let mut surplus = limbs(statement.leaving)?.map(|limb| -i64::from(limb.0));
        for ((half_start, input), output) in HALVES
            .into_iter()
            .zip(&witness.inputs)
            .zip(&witness.outputs)
        {
            let inner = trace.compress(half_start + INNER, &owner, &input.blinding);
            let commitment = trace.hash(
                half_start + NOTE,
                note_capacity,
                [inner.0, body(statement.asset, input.value)?],
            );
            trace.path(
                half_start,
                commitment,
                input.path.index,
                &input.path.siblings,
            );
            let nullifier_capacity = capacity(Tag::Nullifier, input.path.index, &statement.domain);
            trace.hash(
                half_start + KEY,
                nullifier_capacity,
                [witness.nullifier_key.0, commitment.0],
            );
            trace.hash(
                half_start + OUTPUT,
                note_capacity,
                [output.inner().0, body(output.asset, output.value)?],
            );
            let input_limbs = limbs(input.value)?;
            let output_limbs = limbs(output.value)?;
            trace.digits(half_start, INPUT_DIGITS, input_limbs);
            trace.digits(half_start, OUTPUT_DIGITS, output_limbs);
            (0..LIMBS).for_each(|limb| {
                surplus[limb] += i64::from(input_limbs[limb].0) - i64::from(output_limbs[limb].0)
            });
        }
        // The balance is checked limb by limb at step `OWNER`. All other steps get a carry of zero.
        let mut carry = 0;
        for (limb, surplus) in surplus[..LIMBS - 1].iter().enumerate() {
            carry = (surplus + carry) >> LIMB_BITS;
            (0..STEPS)
                .for_each(|step| trace.carry(step, limb, if step == OWNER { carry } else { 0 }));
        }
        Ok(trace)
    }

    /// Recomputes every derived column from the given columns.
    #[must_use]
    pub fn with_derived_columns(mut self, chip: &Chip) -> Self {
        let public: Vec<Column> = chip.public().collect();
        for (column, expr) in chip.definitions() {
            self.0[*column] = self.evaluate(chip, &public, expr);
        }
        self
    }

    /// Evaluates an expression of `chip` at every step. `public` must be the chip's public columns.
    #[must_use]
    pub fn evaluate(&self, chip: &Chip, public: &[Column], expr: &Expr) -> Column {
        // Variables are numbered as follows: `GROUPS * ROWS` for the committed columns, then `ROWS`
        // for each link (the first `ROWS` columns as seen through it), then the public columns.
        let read = |source: Source| match chip.variable(source) {
            i if i < GROUPS * ROWS => self.0[i],
            i if i < READINGS * ROWS => {
                apply_link(&Link::ALL[i / ROWS - GROUPS].entries(), &self.0[i % ROWS])
            }
            i => public[i - READINGS * ROWS],
        };
        let mut sum = [M31::default(); STEPS];
        for term in expr.terms() {
            let mut product = [signed(term.coef); STEPS];
            term.factors.iter().for_each(|&source| {
                product
                    .iter_mut()
                    .zip(read(source))
                    .for_each(|(cell, factor)| *cell *= factor)
            });
            sum.iter_mut()
                .zip(product)
                .for_each(|(sum, cell)| *sum += cell);
        }
        sum
    }

    /// Writes one step of the two-to-one compression function C and returns its digest.
    pub fn compress(&mut self, step: usize, left: &Digest, right: &Digest) -> Digest {
        self.write_state(step, left.0, right.0);
        compress(left, right)
    }

    /// Writes the two steps of the sponge hash H, starting at `step`, and returns the digest. Each
    /// step absorbs one of the `blocks`.
    pub fn hash(&mut self, step: usize, capacity: Block, blocks: [Block; 2]) -> Digest {
        let first = permute(&self.write_state(step, blocks[0], capacity));
        let second = permute(&self.write_state(
            step + 1,
            blocks[1],
            std::array::from_fn(|lane| first[LANES + lane]),
        ));
        Digest(std::array::from_fn(|lane| second[lane]))
    }

    /// Writes the Merkle path of the half of the circuit that starts at step `half_start`, and
    /// returns the root.
    pub fn path(
        &mut self,
        half_start: usize,
        leaf: Digest,
        index: u32,
        siblings: &[Digest],
    ) -> Digest {
        PATH.zip(siblings)
            .enumerate()
            .fold(leaf, |node, (height, (step, sibling))| {
                let bit = index >> height & 1;
                self.0[BIT][half_start + step] = bit.into();
                if bit == 0 {
                    self.compress(half_start + step, &node, sibling)
                } else {
                    self.compress(half_start + step, sibling, &node)
                }
            })
    }

    /// Writes the base-4 digits of a value's limbs into `steps`, which are relative to step
    /// `half_start`. The columns `LOW + limb` and `HIGH + limb` hold the two bits of each digit.
    pub(crate) fn digits(&mut self, half_start: usize, steps: Range<usize>, limbs: [M31; LIMBS]) {
        for (digit, step) in steps.enumerate() {
            for (limb, value) in limbs.iter().enumerate() {
                self.0[LOW + limb][half_start + step] = (value.0 >> (2 * digit) & 1).into();
                self.0[HIGH + limb][half_start + step] = (value.0 >> (2 * digit + 1) & 1).into();
            }
        }
    }

    /// Writes the carry out of a limb, as the bits of `carry + CARRY_OFFSET`. The offset makes a
    /// negative carry non-negative.
    pub fn carry(&mut self, step: usize, limb: usize, carry: i64) {
        (0..CARRY_BITS).for_each(|bit| {
            self.0[CARRY + CARRY_BITS * limb + bit][step] =
                signed((carry + CARRY_OFFSET) >> bit & 1)
        });
    }

    /// Writes the permutation's input state at `step`, and returns it.
    fn write_state(&mut self, step: usize, left: Block, right: Block) -> State {
        let state: State = std::array::from_fn(|lane| {
            if lane < LANES {
                left[lane]
            } else {
                right[lane - LANES]
            }
        });
        state
            .iter()
            .enumerate()
            .for_each(|(lane, &element)| self.0[LEFT + lane][step] = element);
        state
    }
}

/// Applies a link to `column`: each entry `(to, from)` adds the cell at step `from` to step `to` of
/// the result.
#[must_use]
pub(crate) fn apply_link(entries: &[(usize, usize)], column: &Column) -> Column {
    let mut out = [M31::default(); STEPS];
    entries
        .iter()
        .for_each(|&(to, from)| out[to] += column[from]);
    out
}
