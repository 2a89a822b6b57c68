//! Maintains a wallet's view of one pool: all Merkle leaves, plus the wallet's own notes and
//! deposits. This state is derived only from events and keys, and can be rewound after a chain
//! reorganisation.
//!
//! A note is a hidden amount whose commitment is a leaf. Spending it publishes its nullifier, which
//! prevents a second spend.

use crate::amount::Token;
use crate::event::Event;
use crate::payment::Payment;
use crate::{Keys, PoolError, memo};
use obelysk_notes::{Deposit, Digest, Domain, LEAVES, Memo, Note, Tree, nullifier};
use obelysk_starknet::Felt;
use obelysk_starknet::events::Block;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of checkpoints. If a reorganisation drops them all, the events are read again
/// from the pool's first block.
const MAX_CHECKPOINTS: usize = 128;
/// Spends use the root of a block whose number is a multiple of this period, so the root reveals
/// the age of a note only to this precision.
pub(crate) const PERIOD_BLOCKS: u64 = 32;
/// Maximum number of confirmations that can be requested, chosen so that the root's block is still
/// covered by the checkpoints.
pub(crate) const MAX_CONFIRMATIONS: u64 = MAX_CHECKPOINTS as u64 - PERIOD_BLOCKS;

/// The block and transaction in which an event occurred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxLocation {
    pub block: u64,
    pub transaction: Felt,
}

/// State of the pool after a block, to which the ledger can be rewound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub block: u64,
    pub hash: Felt,
    /// Number of leaves.
    pub size: u32,
    /// Number of deposits so far, by asset.
    pub crowd: BTreeMap<u32, u64>,
}

/// The way in which the wallet obtained a note.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    Deposit,
    Payment,
    Change,
}

/// A note owned by this wallet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedNote {
    /// Index of the note's leaf in the Merkle tree.
    pub index: u32,
    /// The random value that hides the note in its commitment.
    pub blinding: Felt,
    pub asset: u32,
    pub value: u128,
    pub origin: Origin,
    /// The transaction that created the note.
    pub made: TxLocation,
    /// `None` if the wallet has only an incoming viewing key.
    pub nullifier: Option<Felt>,
    /// The transaction that spent the note, and that spend's first commitment, which identifies the
    /// spend uniquely.
    pub spent: Option<(TxLocation, Felt)>,
}

/// A deposit made by this wallet or for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DepositRecord {
    pub id: u64,
    pub payer: Felt,
    pub asset: u32,
    pub amount: u128,
    pub commitment: Felt,
    /// Blinding of the note; `None` if the note belongs to another wallet.
    pub blinding: Option<Felt>,
    /// The transaction that made the deposit.
    pub made: TxLocation,
    /// Number of deposits of the same asset up to and including this one.
    pub crowd: u64,
    /// The block in which the deposit was admitted or reclaimed.
    pub settled: Option<u64>,
}

/// A wallet's complete state for one pool. It is stored in the wallet file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    pub network: String,
    pub pool: Felt,
    pub tokens: Vec<Token>,
    /// Recent checkpoints, oldest first.
    pub marks: Vec<Checkpoint>,
    pub leaves: Vec<Felt>,
    /// Cached Merkle root of `leaves`; cleared whenever they change.
    root: Option<Felt>,
    pub notes: Vec<OwnedNote>,
    pub deposits: Vec<DepositRecord>,
    /// Note openings received directly from payers, in text form. Their notes are recognised
    /// regardless of their memos.
    pub openings: Vec<String>,
    pub payments: Vec<Payment>,
}

/// Recognises the wallet's notes in events.
pub struct NoteDetector<'a> {
    /// Separates this pool's hashes from those of other pools and chains.
    pub domain: Domain,
    pub keys: &'a Keys,
    /// Notes whose openings (their contents) are already known, by commitment. They need no memo,
    /// which is the opening encrypted to the owner.
    pub known_notes: BTreeMap<Digest, Note>,
}

impl NoteDetector<'_> {
    fn detect(&self, commitment: &Digest, memo: &Memo) -> Option<Note> {
        let found = self
            .known_notes
            .get(commitment)
            .copied()
            .or_else(|| memo::open(&self.domain, commitment, memo, self.keys));
        found.filter(|note| note.value > 0)
    }
}

impl Ledger {
    pub fn new(network: &str, pool: Felt) -> Self {
        Self {
            network: network.to_owned(),
            pool,
            ..Self::default()
        }
    }

    /// Returns the number of the last scanned block.
    pub fn block(&self) -> u64 {
        self.marks.last().map_or(0, |checkpoint| checkpoint.block)
    }

    /// Returns the block whose root a spend uses, and the number of leaves after it. This is the
    /// latest block that is a multiple of `period` and at least `confirmations` blocks old.
    pub fn anchor(&self, confirmations: u64, period: u64) -> (u64, u32) {
        let block = self.block().saturating_sub(confirmations) / period * period;
        (
            block,
            self.marks
                .iter()
                .rfind(|checkpoint| checkpoint.block <= block)
                .map_or(0, |checkpoint| checkpoint.size),
        )
    }

    /// Returns the number of deposits of an asset so far.
    pub fn deposit_count(&self, asset: u32) -> u64 {
        self.marks
            .last()
            .and_then(|checkpoint| checkpoint.crowd.get(&asset).copied())
            .unwrap_or(0)
    }

    pub(crate) fn unspent(&self, asset: u32) -> impl Iterator<Item = &OwnedNote> {
        self.notes
            .iter()
            .filter(move |note| note.asset == asset && note.spent.is_none())
    }

    pub fn tree(&self) -> Result<Tree, PoolError> {
        let mut tree = Tree::new();
        for [left, right] in self.leaves.as_chunks().0 {
            tree.append([Digest::from_felt(left)?, Digest::from_felt(right)?])?;
        }
        Ok(tree)
    }

    pub fn root(&mut self) -> Result<Felt, PoolError> {
        let root = self
            .root
            .map_or_else(|| self.tree().map(|tree| tree.root().felt()), Ok)?;
        Ok(*self.root.insert(root))
    }

    /// Discards everything after the first `checkpoint_count` checkpoints. Payments are retained,
    /// because their state is recomputed on every lookup.
    pub fn rewind(&mut self, checkpoint_count: usize) {
        self.marks.truncate(checkpoint_count);
        let (block, size) = self.marks.last().map_or((None, 0), |checkpoint| {
            (Some(checkpoint.block), checkpoint.size)
        });
        let is_retained = |number: u64| Some(number) <= block;
        self.leaves.truncate(size as usize);
        self.tokens.clear();
        self.root = None;
        self.notes.retain(|note| is_retained(note.made.block));
        self.notes.iter_mut().for_each(|note| {
            note.spent = note
                .spent
                .filter(|(location, _)| is_retained(location.block))
        });
        self.deposits
            .retain(|deposit| is_retained(deposit.made.block));
        self.deposits.iter_mut().for_each(|deposit| {
            deposit.settled = deposit.settled.filter(|number| is_retained(*number))
        });
    }

    /// Advances to a block and returns its checkpoint, creating one if necessary.
    pub fn advance_to(&mut self, block: Block) -> &mut Checkpoint {
        if self
            .marks
            .last()
            .is_none_or(|checkpoint| checkpoint.block != block.number)
        {
            let deposit_counts = self
                .marks
                .last()
                .map(|checkpoint| checkpoint.crowd.clone())
                .unwrap_or_default();
            self.marks.push(Checkpoint {
                block: block.number,
                hash: block.hash,
                size: self.leaves.len() as u32,
                crowd: deposit_counts,
            });
            self.marks
                .drain(..self.marks.len().saturating_sub(MAX_CHECKPOINTS));
        }
        let last = self.marks.len() - 1;
        &mut self.marks[last]
    }

    /// Applies the next event.
    pub fn apply(
        &mut self,
        detector: &NoteDetector<'_>,
        block: Block,
        transaction: Felt,
        event: Event,
    ) -> Result<(), PoolError> {
        let location = TxLocation {
            block: block.number,
            transaction,
        };
        let checkpoint = self.advance_to(block);
        match event {
            Event::Deposited(deposit, memo) => {
                *checkpoint.crowd.entry(deposit.asset).or_default() += 1;
                self.record_deposit(detector, location, &deposit, &memo)?;
            }
            Event::Admitted {
                id,
                index,
                commitment,
            } => {
                self.append_leaf(index, commitment)?;
                if let Some(&DepositRecord {
                    asset,
                    amount,
                    blinding: Some(blinding),
                    ..
                }) = self
                    .settle_deposit(id, location)
                    .filter(|record| record.commitment == commitment)
                {
                    let note = Note {
                        owner: detector.keys.address().owner,
                        blinding: Digest::from_felt(&blinding)?,
                        asset,
                        value: amount,
                    };
                    self.add_note(detector, location, index, &note, Origin::Deposit)?;
                }
            }
            Event::Reclaimed { id } => drop(self.settle_deposit(id, location)),
            Event::Spent {
                nullifiers,
                commitments,
                memos,
                index,
            } => {
                // The outputs of a spend that consumes one of this wallet's notes are its change.
                let mut origin = Origin::Payment;
                for note in self.notes.iter_mut().filter(|note| {
                    note.nullifier
                        .is_some_and(|nullifier| nullifiers.contains(&nullifier))
                }) {
                    note.spent = Some((location, commitments[0].felt()));
                    origin = Origin::Change;
                }
                let indices = index
                    .into_iter()
                    .flat_map(|first| [first, first.saturating_add(1)]);
                for ((index, commitment), memo) in indices.zip(&commitments).zip(&memos) {
                    self.append_leaf(index, commitment.felt())?;
                    detector
                        .detect(commitment, memo)
                        .map(|note| self.add_note(detector, location, index, &note, origin))
                        .transpose()?;
                }
            }
            // Leaves come in pairs, so a single admitted deposit is followed by a zero leaf.
            Event::Grown { size, .. } if size as usize != self.leaves.len() => {
                self.append_leaf(size.saturating_sub(1), Felt::ZERO)?
            }
            Event::Grown { .. } | Event::Other => {}
        }
        self.advance_to(block).size = self.leaves.len() as u32;
        Ok(())
    }

    /// Records a deposit if this wallet owns its note or made it.
    fn record_deposit(
        &mut self,
        detector: &NoteDetector<'_>,
        location: TxLocation,
        deposit: &Deposit,
        memo: &Memo,
    ) -> Result<(), PoolError> {
        let leaf = deposit.commitment(&detector.domain)?;
        let blinding = detector
            .detect(&leaf, memo)
            .map(|note| note.blinding.felt());
        let commitment = leaf.felt();
        if blinding.is_some()
            || self
                .payments
                .iter()
                .flat_map(|payment| &payment.attempts)
                .any(|attempt| attempt.commitment == commitment)
        {
            let Deposit {
                id,
                payer,
                asset,
                amount,
                ..
            } = *deposit;
            self.deposits.push(DepositRecord {
                id,
                payer,
                asset,
                amount,
                commitment,
                blinding,
                made: location,
                crowd: self.deposit_count(asset),
                settled: None,
            });
        }
        Ok(())
    }

    /// Marks a recorded deposit as admitted or reclaimed, and returns its record.
    fn settle_deposit(&mut self, id: u64, location: TxLocation) -> Option<&DepositRecord> {
        let record = self.deposits.iter_mut().rfind(|record| record.id == id)?;
        record.settled = Some(location.block);
        Some(record)
    }

    fn append_leaf(&mut self, index: u32, leaf: Felt) -> Result<(), PoolError> {
        if index as usize != self.leaves.len()
            || index >= LEAVES
            || Digest::from_felt(&leaf).is_err()
        {
            return Err(PoolError::Events(format!(
                "leaf {index} is invalid or out of order after {} leaves",
                self.leaves.len()
            )));
        }
        self.leaves.push(leaf);
        self.root = None;
        Ok(())
    }

    fn add_note(
        &mut self,
        detector: &NoteDetector<'_>,
        location: TxLocation,
        index: u32,
        note: &Note,
        origin: Origin,
    ) -> Result<(), PoolError> {
        let commitment = note.commitment(&detector.domain)?;
        let nullifier = detector
            .keys
            .nullifier
            .map(|key| nullifier(&detector.domain, &key, &commitment, index).felt());
        let Note { asset, value, .. } = *note;
        self.notes.push(OwnedNote {
            index,
            blinding: note.blinding.felt(),
            asset,
            value,
            origin,
            made: location,
            nullifier,
            spent: None,
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests;
