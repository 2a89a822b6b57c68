//! Runs the verifier's own steps on a [`Tape`], so that a proof of the gates shows that the verifier
//! has accepted (`docs/specification/gates.md`, "The recorded verifier").
//!
//! The steps in `obelysk-protocol` are generic over a [`Machine`](obelysk_protocol::transcript::Machine),
//! and a [`Tracer`] is one. This module has only what a circuit must do differently:
//!
//! | File | Records |
//! |---|---|
//! | `element` | field arithmetic |
//! | `bits` | bits, and their relation to words |
//! | `message`, `transcript` | the hashes of the Blake2s suite, challenges and grinding |
//! | `queries` | the last step of an opening, with one Merkle path for each position |
//! | `statement`, `token_use` | token ids and an encoder's output, as wires instead of constants |
//! | `noise` | the noise of sampled answers, which depends on those ids |
//! | `padded`, `padded_head`, `variable` | the lengths and the choices of a padded statement, also as wires |
//! | `step` | whole groups, and the proofs of earlier steps |
//! | `gate_proof` | one proof of gates, whose output is on wires |

mod bits;
mod element;
mod gate_proof;
mod message;
mod noise;
mod padded;
mod padded_head;
mod queries;
mod statement;
mod step;
#[cfg(test)]
mod tests;
mod token_use;
mod transcript;
mod variable;

pub use element::Traced;
pub use gate_proof::record_join_of_sections;
pub(crate) use gate_proof::{record_shrink, record_wrap};
pub use step::{Part, RecordedVerifier, Step};
pub use transcript::TracedDigest;

use crate::{GateError, Recording, Tape, Word};
use std::cell::{RefCell, RefMut};
use std::fmt;

/// The machine that records gates on one tape. It hashes as the Blake2s suite does.
#[derive(Clone, Copy)]
pub struct Tracer<'t>(&'t RefCell<Tape>);

impl<'t> Tracer<'t> {
    /// Adds a computation to a tape, and makes its result the tape's output.
    ///
    /// # Errors
    /// The computation's error, or that of [`Tape::finish`].
    pub fn record(
        tape: Tape,
        computation: impl for<'a> FnOnce(Tracer<'a>) -> Result<TracedDigest<'a>, GateError>,
    ) -> Result<Recording, GateError> {
        let (tape, output) = Self::run(tape, computation)?;
        tape.finish(output)
    }

    /// Like [`Self::record`], but returns the unfinished tape and the result.
    fn run(
        tape: Tape,
        computation: impl for<'a> FnOnce(Tracer<'a>) -> Result<TracedDigest<'a>, GateError>,
    ) -> Result<(Tape, [Word; 8]), GateError> {
        let tape = RefCell::new(tape);
        let output = computation(Tracer(&tape)).map(|digest| digest.words);
        // A full tape gives false values, which may cause other errors.
        tape.borrow().check_size()?;
        Ok((tape.into_inner(), output?))
    }

    fn tape(self) -> RefMut<'t, Tape> {
        self.0.borrow_mut()
    }
}

impl fmt::Debug for Tracer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tracer")
    }
}

impl PartialEq for Tracer<'_> {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self.0, other.0)
    }
}
