//! Defines mode 0, in which each fork starts from the closing digest of the one before it. Every
//! format accepts it, but its segments cannot be proved in parallel.

use super::mode::Mode;
use crate::circuit::segment::Circuit;
use crate::transcript::Seed;
use crate::verifier::error::VerifyError;
use crate::verifier::opening::query_bits;
use crate::verifier::registered::Registered;
use crate::verifier::soundness::lookup_bits;

/// Returns the starting seed of the next segment's fork: the previous fork's `closing` digest in
/// mode 0, and the unchanged `start` otherwise.
#[must_use]
pub fn next_start<D>(mode: Mode, start: Seed<D>, closing: D) -> Seed<D> {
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
    if !model.security.has_joint_trees || mode != Mode::Sequential {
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

/// Returns the grinding bits that it costs to redraw the first challenges of a segment's fork.
pub(super) fn fork_grinding(model: &Registered, mode: Mode, circuit: &Circuit) -> u32 {
    cap_in_mode_0(model, mode, model.security.seed_grinding_for(circuit))
}

/// Lowers the seed's grinding bits in mode 0, where another last nonce in the previous fork may be
/// cheaper than a new seed.
pub(in crate::verifier) fn cap_in_mode_0(model: &Registered, mode: Mode, seed_bits: u32) -> u32 {
    let security = model.security;
    match mode {
        Mode::Sequential if model.security.has_joint_trees => seed_bits.min(security.g_fold.into()),
        Mode::Sequential => seed_bits.min(security.g_query.into()),
        Mode::Forked | Mode::Aggregated => seed_bits,
    }
}

/// Rejects mode 0 for a stretched registration. Every segment could redraw its lookup challenges
/// for the price of a query nonce, which is far below that of the seed.
pub(in crate::verifier) fn check_stretched(
    model: &Registered,
    mode: Mode,
) -> Result<(), VerifyError> {
    if !model.security.is_stretched || mode != Mode::Sequential {
        return Ok(());
    }
    Err(VerifyError::Input(
        "mode 0 cannot reach the security level that this model is registered for: use mode 1"
            .to_owned(),
    ))
}
