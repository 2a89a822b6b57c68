//! Provides a test user who owns notes and builds valid spends of them, and a seeded random number
//! generator.

use super::fixture::{Fixture, Pool, Script};
use obelysk_notes::{Context, Digest, Input, Note, Statement, Tree, Witness, owner};
use obelysk_starknet::Felt;
use obelysk_test_support::SplitMix64;

/// A seeded generator of the values that the tests need.
pub struct SeededRng(SplitMix64);

impl SeededRng {
    pub fn new(seed: u64) -> Self {
        Self(SplitMix64::new(seed))
    }

    pub fn below(&mut self, bound: usize) -> usize {
        self.0.next_u64() as usize % bound
    }

    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub fn up_to(&mut self, max: u128) -> u128 {
        (u128::from(self.0.next_u64()) << 64 | u128::from(self.0.next_u64())) % (max + 1)
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }

    pub fn digest(&mut self) -> Digest {
        Digest::sample(|| self.0.next_u64() as u32)
    }
}

pub struct NoteOwner {
    pub rng: SeededRng,
    pool: Pool,
    pub tree: Tree,
    /// The spend key and the nullifier key.
    keys: [Digest; 2],
}

impl NoteOwner {
    pub fn new(pool: &Pool, seed: u64) -> Self {
        let mut rng = SeededRng::new(seed);
        Self {
            keys: [rng.digest(), rng.digest()],
            rng,
            pool: *pool,
            tree: Tree::new(),
        }
    }

    pub fn note(&mut self, asset: u32, value: u128) -> Note {
        Note {
            owner: owner(&self.keys[0], &self.keys[1]),
            blinding: self.rng.digest(),
            asset,
            value,
        }
    }

    /// Deposits a note of asset 1 into a pool without a screener, and returns the note with its
    /// leaf index.
    pub fn deposit(
        &mut self,
        fixture: &Fixture,
        pool: &Pool,
        script: &mut Script,
        id: u64,
        note: Note,
    ) -> (Note, u32) {
        script.expect_deposit(pool, &fixture.deposit(id, note.value, note.inner()));
        (
            note,
            self.tree
                .append([
                    note.commitment(&self.pool.domain).expect("in range"),
                    Digest::ZERO,
                ])
                .expect("room"),
        )
    }

    /// Creates an owner and deposits one note of this value into a pool without a screener.
    pub fn funded(
        fixture: &Fixture,
        pool: &Pool,
        script: &mut Script,
        value: u128,
    ) -> (Self, (Note, u32)) {
        let mut note_owner = Self::new(pool, 1);
        let note = note_owner.note(1, value);
        let note_and_index = note_owner.deposit(fixture, pool, script, 0, note);
        (note_owner, note_and_index)
    }

    /// Builds a witness that spends up to two notes under the current root and creates two new
    /// notes for the same owner.
    pub fn witness(
        &mut self,
        asset: u32,
        input_notes: &[(Note, u32)],
        output_values: [u128; 2],
    ) -> Witness {
        let inputs = [0, 1].map(|i| match input_notes.get(i) {
            Some((note, index)) => Input {
                blinding: note.blinding,
                value: note.value,
                path: self.tree.path(*index).expect("a leaf"),
            },
            None => Input::dummy(self.rng.digest()),
        });
        Witness {
            spend_key: self.keys[0],
            nullifier_key: self.keys[1],
            inputs,
            outputs: output_values.map(|value| self.note(asset, value)),
        }
    }

    /// Returns the statement for `witness`. A spend with `skip_outputs` withdraws everything and
    /// appends no leaves.
    pub fn statement(&self, witness: &Witness, skip_outputs: bool, context: &Context) -> Statement {
        witness
            .statement(
                self.pool.domain,
                self.tree.root(),
                skip_outputs,
                context.hash(self.pool.chain_id, self.pool.address),
            )
            .expect("a valid spend")
    }

    /// Returns the statement of a spend of asset 1 that appends its outputs to the tree.
    pub fn spend(
        &mut self,
        input_notes: &[(Note, u32)],
        output_values: [u128; 2],
        context: &Context,
    ) -> Statement {
        let witness = self.witness(1, input_notes, output_values);
        self.statement(&witness, false, context)
    }
}

/// The payee and the relayer of test spends. They receive no other funds.
pub const PAYEE: Felt = Felt::from_hex_unchecked("0xa1");
pub const RELAYER: Felt = Felt::from_hex_unchecked("0xa2");

/// Returns a spend context that never expires.
pub fn context(fee: u128) -> Context {
    let memos = [[1, 2, 3, 4], [5, 6, 7, 8]].map(|memo| memo.map(Felt::from));
    Context {
        payee: PAYEE,
        fee,
        relayer: RELAYER,
        memos,
        last_block: u64::MAX,
    }
}

/// Returns felts that are not valid digest encodings. A digest packs eight 31-bit limbs, each below
/// the M31 prime `P`. The results are `digest` with each limb in turn set to `P`, `digest` with a
/// bit at position 248 or higher set, and the largest felt.
pub fn invalid_encodings(digest: Digest) -> Vec<Felt> {
    let limb_offsets =
        (0..8).map(|i| Felt::from(obelysk_notes::P - digest.0[i].0) * Felt::TWO.pow(31 * i as u32));
    limb_offsets
        .chain([248_u32, 249, 250].map(|bit| Felt::TWO.pow(bit)))
        .map(|offset| digest.felt() + offset)
        .chain([Felt::MAX])
        .collect()
}
