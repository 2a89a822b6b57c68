//! Parses the pool contract's events from felts (Starknet field elements). A known event with
//! unexpected fields is an error; unknown events are ignored.

use crate::PoolError;
use obelysk_notes::{Context, Deposit, Digest, Memo};
use obelysk_starknet::Felt;
use obelysk_starknet::events::EmittedEvent;
use std::sync::LazyLock;

const NAMES: [&str; 5] = ["Deposited", "Admitted", "Reclaimed", "Spent", "Grown"];

/// An event emitted by the pool contract.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A deposit was paid in. The memo is its note's opening, encrypted to the owner.
    Deposited(Deposit, Memo),
    /// A deposit became a note, whose commitment is the Merkle leaf at `index`.
    Admitted {
        id: u64,
        index: u32,
        commitment: Felt,
    },
    /// A deposit was refunded instead of being admitted.
    Reclaimed { id: u64 },
    /// A spend was executed: it published the nullifiers that mark its input notes as spent, and
    /// the commitments of its output notes. `index` is the leaf index of the first commitment, or
    /// `None` if neither commitment was appended to the tree.
    Spent {
        nullifiers: [Felt; 2],
        commitments: [Digest; 2],
        memos: [Memo; 2],
        index: Option<u32>,
    },
    /// The Merkle tree grew to a new size and root.
    Grown { size: u32, root: Felt },
    /// An event that wallets ignore.
    Other,
}

impl Event {
    pub fn parse(emitted: &EmittedEvent) -> Result<Self, PoolError> {
        static KEYS: LazyLock<[Option<Felt>; 5]> =
            LazyLock::new(|| NAMES.map(|name| EmittedEvent::key(name).ok()));
        let Some(position) = KEYS
            .iter()
            .position(|key| key.as_ref() == emitted.keys.first())
        else {
            return Ok(Self::Other);
        };
        Self::from_data(NAMES[position], &emitted.data).ok_or_else(|| {
            PoolError::Events(format!(
                "a `{}` event has unexpected fields",
                NAMES[position]
            ))
        })
    }

    fn from_data(name: &str, data: &[Felt]) -> Option<Self> {
        Some(match (name, data) {
            // The last four felts are the memo.
            ("Deposited", &[ref deposit @ .., a, b, c, d]) => {
                Self::Deposited(Deposit::from_felts(deposit)?, [a, b, c, d])
            }
            ("Admitted", &[id, index, commitment]) => Self::Admitted {
                id: id.try_into().ok()?,
                index: index.try_into().ok()?,
                commitment,
            },
            ("Reclaimed", &[id]) => Self::Reclaimed {
                id: id.try_into().ok()?,
            },
            // The skipped felts are the Merkle root, the asset and the amount that leaves the pool.
            (
                "Spent",
                &[
                    _,
                    nullifier0,
                    nullifier1,
                    commitment0,
                    commitment1,
                    _,
                    _,
                    no_outputs_flag,
                    ref context @ ..,
                    index,
                ],
            ) => Self::Spent {
                nullifiers: [nullifier0, nullifier1],
                commitments: [
                    Digest::from_felt(&commitment0).ok()?,
                    Digest::from_felt(&commitment1).ok()?,
                ],
                memos: Context::from_felts(context)?.memos,
                index: (no_outputs_flag == Felt::ZERO).then_some(index.try_into().ok()?),
            },
            ("Grown", &[size, root]) => Self::Grown {
                size: size.try_into().ok()?,
                root,
            },
            _ => return None,
        })
    }
}
