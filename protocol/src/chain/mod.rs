//! What a verifier contract reads: circuits as programs and proofs as calldata, in elements of Starknet's field (felts).
//!
//! Every writer has a reader beside it, total on any felts: it gives back what was written or refuses. The layout is one to
//! one, so nobody can offer a second encoding of a proof or a program. Formats are described in `docs/chain-format.md`.

pub mod calldata;
pub mod calls;
mod error;
mod felts;
pub mod interpret;
pub mod lists;
mod lower;
pub mod needs;
mod probe;
pub mod program;
mod session;
mod words;

pub use error::{ProgramError, ReadError};
pub use felts::{Felts, HALVES, NONCES, Packing, SYMBOLS, WORDS, put_extension};
pub use probe::{Shape, programs};
pub use program::Program;
pub use session::{Opened, SegmentReading, Session, SessionError, parse, session, session_with};
pub use starknet_types_core::felt::Felt;
