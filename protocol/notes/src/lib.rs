//! What wallets, circuit and contract of a shielded pool agree on: hashes, notes, their tree, and what a spend says.
//!
//! It has no I/O and no chance, and knows no proof. `protocol/cairo/pool` is the same in Cairo.

mod context;
mod deposit;
mod digest;
mod error;
mod hash;
mod note;
pub mod poseidon2;
mod statement;
mod tree;
mod witness;

pub use context::{Context, MEMO_FELTS, Memo};
pub use deposit::Deposit;
pub use digest::Digest;
pub use error::Error;
pub use hash::{Domain, Tag, capacity, compress, hash};
pub use note::{LIMB_BITS, LIMBS, Note, VALUE_BITS, body, commitment, inner, limbs, nullifier, owner};
pub use obelysk_protocol::field::{M31, P};
pub use starknet_types_core::felt::Felt;
pub use statement::Statement;
pub use tree::{DEPOSIT_LEAVES, DEPTH, LEAVES, Path, Tree, empty};
pub use witness::{Input, Witness};

/// The hash of the class that `protocol/cairo/pool` compiles to. Any other class may do anything with tokens.
pub const POOL_CLASS: &str = "0x6494a34043222a341883500926d33685d1de5a653f57e6c1389339a41138af2";
