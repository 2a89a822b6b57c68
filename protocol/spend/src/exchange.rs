//! The Fiat-Shamir transcript of a spend proof: the messages that are absorbed, and the challenges
//! drawn after each. Prover and verifier call the steps in the order of this file.

use crate::Error;
use crate::shape::{COMBINING_LOG, DEGREE, GRINDING, QUERIES, ROUNDS, STEP_LOG, WORD_LOG};
use obelysk_notes::Statement;
use obelysk_protocol::field::{QM31, ZERO};
use obelysk_protocol::transcript::{Digest, Poseidon252, Transcript};

/// Identifies the circuit, shape and encoding. A change to any of them needs a new version number.
const FORMAT: &str = "obelysk spend 1";

/// All challenges of one proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Challenges {
    /// Batching challenge that combines the constraints.
    pub alpha: QM31,
    /// The point at which the sumcheck's claim is made, with one coordinate per round. The first
    /// `STEP_LOG` coordinates are random, one for each bit of the trace's step index. The last is
    /// 0. Its round masks the values that the prover sends: it runs along the line `values + X *
    /// pads`, where `X` is the round's variable.
    pub rho: [QM31; ROUNDS],
    /// The challenge of each sumcheck round.
    pub point: [QM31; ROUNDS],
    /// Challenges whose eq weights combine the committed rows into one message.
    pub theta: Vec<QM31>,
    /// The query positions to open, in increasing order.
    pub positions: Vec<usize>,
}

/// The Fiat-Shamir transcript of one spend proof.
#[derive(Clone, Debug)]
pub struct SpendTranscript(Transcript<Poseidon252>);

impl SpendTranscript {
    /// Absorbs the format and every felt of the statement.
    #[must_use]
    pub fn new(statement: &Statement) -> Self {
        let mut transcript = Transcript::new(FORMAT);
        statement
            .felts()
            .iter()
            .for_each(|felt| transcript.absorb_digest("statement", &felt.to_bytes_be()));
        Self(transcript)
    }

    /// Returns a digest that commits to everything absorbed so far.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.0.digest()
    }

    /// Step 1: absorbs the Merkle root, and draws the challenges `alpha` and `rho`.
    pub fn commit(&mut self, root: &Digest) -> (QM31, [QM31; ROUNDS]) {
        self.0.absorb_digest("root", root);
        let alpha = self.0.draw("alpha");
        let step_point = self.0.draw_many("rho", STEP_LOG);
        (
            alpha,
            std::array::from_fn(|i| step_point.get(i).copied().unwrap_or(ZERO)),
        )
    }

    /// Step 2: absorbs a sumcheck round's coefficients, each masked by a one-time random pad, and
    /// draws the round's challenge.
    pub fn round(&mut self, coefficients: &[QM31; DEGREE]) -> QM31 {
        self.0.absorb_felts("round", coefficients);
        self.0.draw("point")
    }

    /// Step 3: absorbs the claimed values (weighted sums of each committed row's cells), and draws
    /// `theta`.
    pub fn values(&mut self, values: &[QM31]) -> Vec<QM31> {
        self.0.absorb_felts("values", values);
        self.0.draw_many("theta", COMBINING_LOG)
    }

    /// Step 4: absorbs the combined message, and returns the prefix for grinding the nonce.
    pub fn message(&mut self, message: &[QM31]) -> Digest {
        self.0.absorb_felts("message", message);
        self.0.pow_prefix(GRINDING)
    }

    /// Step 5: checks the nonce, and draws the query positions, sorted and without duplicates.
    ///
    /// # Errors
    /// [`Error::Grinding`] if the nonce fails the proof of work.
    pub fn positions(mut self, nonce: u64) -> Result<Vec<usize>, Error> {
        if !self.0.accept_pow(GRINDING, nonce) {
            return Err(Error::Grinding);
        }
        let mut positions = self.0.draw_positions("positions", WORD_LOG, QUERIES);
        positions.sort_unstable();
        positions.dedup();
        Ok(positions)
    }
}
