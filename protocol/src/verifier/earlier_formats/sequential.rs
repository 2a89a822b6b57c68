//! Defines mode 0, in which each fork starts from the closing digest of the one before it. Every
//! format accepts it, but its segments cannot be proved in parallel.

use crate::circuit::segment::Circuit;
use crate::transcript::{Digest, Seed};
use crate::verifier::error::VerifyError;
use crate::verifier::mode::Mode;
use crate::verifier::opening::query_bits;
use crate::verifier::registered::Registered;
use crate::verifier::soundness::{fork_grinding, lookup_bits};

/// Returns the starting seed of the next segment's fork: the previous fork's `closing` digest in
/// mode 0, and the unchanged `start` otherwise.
#[must_use]
pub fn next_start(mode: Mode, start: Seed, closing: Digest) -> Seed {
    if mode == Mode::Sequential {
        Seed(closing)
    } else {
        start
    }
}

/// Rejects a segment whose lookups would be the weakest link only because of mode 0. With joint
/// trees, a fork ends in the nonce of a row challenge, so the next fork can be redrawn for less
/// work than the seed.
///
/// # Errors
/// [`VerifyError::Input`] for such a segment.
pub fn check_sequential(
    model: &Registered,
    mode: Mode,
    circuit: &Circuit,
) -> Result<(), VerifyError> {
    if !model.is_joint() || mode != Mode::Sequential {
        return Ok(());
    }
    let lookups = |mode| lookup_bits(circuit) + f64::from(fork_grinding(model, mode, circuit));
    let (_, bits, grinding) = query_bits(&model.opening());
    let level = (bits + f64::from(grinding)).min(lookups(Mode::Forked));
    if lookups(mode) >= level.floor() {
        return Ok(());
    }
    Err(VerifyError::Input(
        "mode 0 cannot reach the registered security level for this many tokens: use mode 2"
            .to_owned(),
    ))
}
