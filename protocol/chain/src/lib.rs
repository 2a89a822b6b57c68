//! Encodes proofs as calldata for the Starknet contracts. That is a list of *felts*, the elements of
//! Starknet's field.
//!
//! Every encoder has a matching decoder that accepts arbitrary felts without panicking, and either
//! returns the encoded value or an error. The encodings are one to one, so no proof or program has
//! a second encoding. `docs/specification/chain-format.md` describes the formats.
#![forbid(unsafe_code)]

pub mod calldata;
pub mod calls;
mod error;
mod felts;
mod queries;
mod whole_proof;

pub use error::{ProgramError, ReadError};
pub use felts::{Felts, HALVES, NONCES, Packing, SYMBOLS, put_extension};
pub use queries::query_arguments;
pub use starknet_types_core::felt::Felt;
pub(crate) use whole_proof::interpret;
pub use whole_proof::parts::Division;
pub use whole_proof::probe::{Shape, approximate_programs, programs};
pub use whole_proof::program::Program;
pub use whole_proof::session::{
    OpeningTrace, SegmentTrace, Session, SessionError, parse, session, session_with,
};
pub use whole_proof::{cost, joint, lists, program};
