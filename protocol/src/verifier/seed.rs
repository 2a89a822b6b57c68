//! Checks the header and derives the seed, from which every challenge follows
//! (`docs/specification/soundness.md` §6). The *main transcript* absorbs the registration, the
//! statement and the roots of all values before it.

use super::boundary::boundary_count;
use super::error::VerifyError;
use super::proof::Header;
use super::registered::Registered;
use super::statement::{LazyStatement, StatementView, check_input, check_suite};
use super::{joint, stretching};
use crate::PROTOCOL_VERSION;
use crate::circuit::Sequence;
use crate::transcript::{Digest, HashSuite, Seed, Transcript};

/// Checks a proof's header against the registered model. Returns the statement, the main transcript
/// and the seed.
///
/// # Errors
/// [`VerifyError`] if the header's version, suite, model id, input or counts do not match the
/// model, or the seed's grinding nonce is invalid.
pub fn open_statement<S: HashSuite>(
    model: &Registered,
    header: &Header,
) -> Result<(LazyStatement, Transcript<S>, Seed), VerifyError> {
    let check_field = |field: &'static str, found: String, expected: String| {
        if found == expected {
            Ok(())
        } else {
            Err(VerifyError::Statement {
                field,
                found,
                expected,
            })
        }
    };
    // The header only repeats what the registration fixes. Comparing them gives a clear reason
    // where the transcript would give a failed equation.
    check_field("hash suite", header.suite.to_string(), S::ID.to_string())?;
    check_suite::<S>(model)?;
    let registration = model.write();
    let model_id = Registered::id_from_bytes::<S>(&registration);
    check_field(
        "model id",
        hex::encode(header.model_id),
        hex::encode(model_id),
    )?;
    check_field(
        "protocol version",
        header.version.to_string(),
        model.proof_version().to_string(),
    )?;
    let check_count = |step: &'static str, found: usize, expected: usize| {
        if found == expected {
            Ok(())
        } else {
            Err(VerifyError::Count {
                step,
                found,
                expected,
            })
        }
    };
    let input = header.input();
    if input.hidden_tokens() > 0 {
        // Validate the input first, so that a model without hidden weights reports an id outside
        // the vocabulary instead of a missing root.
        check_input(&model.descriptor, &input)?;
    }
    // Hidden tokens add one root, the commitment to their text.
    let root_count = model.value_roots_of(model.segments(&input)) + input.text_values();
    check_count("roots", header.roots.len(), root_count)?;
    for (&weights, &values) in model.group_roots().iter().zip(&header.roots) {
        joint::check_roots(model, weights, values)?;
    }
    check_count(
        "boundaries",
        header.boundaries.len(),
        boundary_count(model, &input),
    )?;
    let statement = LazyStatement::with_model_id(model, input, header.mode, model_id)?;
    // seed = H(registration, statement, roots, nonce). Every challenge derives from it, so the
    // prover is bound to all values of all groups before it sees the first one.
    let mut transcript = statement_transcript::<S>(&registration, &statement)
        .with_stretching(model.params().is_stretched);
    absorb_roots(&mut transcript, &header.roots);
    // Each attempt at a lucky seed costs 2^seed_bits hashes. This lifts the lookup challenges,
    // whose error grows with the number of lookups, to the registered level.
    let seed_bits = stretching::seed_grinding(model, &statement)?;
    if !transcript.accept_pow(seed_bits, header.seed_nonce) {
        return Err(VerifyError::Grinding("the seed"));
    }
    let seed = Seed(transcript.digest());
    Ok((statement, transcript, seed))
}

/// Returns the main transcript after it has absorbed the statement.
#[must_use]
pub fn main_transcript<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
) -> Transcript<S> {
    statement_transcript(&model.write(), statement).with_stretching(model.params().is_stretched)
}

/// Like [`main_transcript`], but takes the registration's canonical bytes.
fn statement_transcript<S: HashSuite>(
    registration: &[u8],
    statement: &impl StatementView,
) -> Transcript<S> {
    let mut transcript = input_transcript(registration, statement);
    // Two's complement, low half first.
    transcript.absorb_u32s(
        "output",
        &statement
            .input()
            .output
            .iter()
            .flat_map(|&v| [v as u32, (v >> 32) as u32])
            .collect::<Vec<_>>(),
    );
    transcript
}

/// Returns a digest of the statement without the claimed output, which is unknown until the model
/// has run. [`crate::masks::Key::job`] takes this digest.
#[must_use]
pub fn input_digest<S: HashSuite>(model: &Registered, statement: &impl StatementView) -> Digest {
    input_transcript::<S>(&model.write(), statement).digest()
}

/// Returns the main transcript just before it absorbs the claimed output.
fn input_transcript<S: HashSuite>(
    registration: &[u8],
    statement: &impl StatementView,
) -> Transcript<S> {
    let input = statement.input();
    let mut transcript = Transcript::<S>::new("obelysk");
    transcript.absorb_u64("version", u64::from(PROTOCOL_VERSION));
    transcript.absorb_bytes("suite", &[S::ID]);
    transcript.absorb_bytes("mode", &[statement.mode()]);
    transcript.absorb_digest("model", statement.model_id());
    // Absorbs the descriptor, registered roots and security parameters in full, because the model
    // id only names them.
    transcript.absorb_large("registration", registration);
    transcript.absorb_u32s("ids", &input.ids);
    transcript.absorb_u32s(
        "sequences",
        &input
            .sequences
            .iter()
            .flat_map(Sequence::words)
            .collect::<Vec<_>>(),
    );
    transcript
}

/// Absorbs every segment's value root, the Merkle root of its committed columns, or the one root of
/// their joint tree. The seed's grinding nonce comes next.
pub fn absorb_roots<S: HashSuite>(transcript: &mut Transcript<S>, roots: &[Digest]) {
    for (segment_index, root) in roots.iter().enumerate() {
        transcript.absorb_u64("segment", segment_index as u64);
        transcript.absorb_digest("root", root);
    }
}

/// Absorbs a fork's closing digest into the main transcript. Must be called for every segment, in
/// order.
pub fn absorb_closing<S: HashSuite>(transcript: &mut Transcript<S>, closing: &Digest) {
    transcript.absorb_digest("closing", closing);
}
