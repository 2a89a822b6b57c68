//! Checks the header and derives the seed, from which every challenge follows
//! (`docs/specification/soundness.md` §6). The *main transcript* absorbs the registration, the
//! statement and the roots of all values before it.

use super::boundary::boundary_count_of;
use super::cache::VerifierCache;
use super::continued::{CONTINUED_PROOF_VERSION, Link};
use super::error::VerifyError;
use super::proof::Header;
use super::registered::Registered;
use super::statement::{LazyStatement, StatementView, check_input};
use super::stretching;
use crate::PROTOCOL_VERSION;
use crate::circuit::continued::Text;
use crate::circuit::{PublicInput, Sequence};
use crate::transcript::{Digest, HashSuite, Machine, Seed, Transcript};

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
    open_statement_with(model, header, None, None)
}

/// Like [`open_statement`], with an optional cache, which the statement goes on using. A link of a
/// continued proof has the rest of its statement in `link`.
pub(super) fn open_statement_with<S: HashSuite>(
    model: &Registered,
    header: &Header,
    link: Option<Link>,
    cache: Option<&VerifierCache>,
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
    model.check_suite::<S>()?;
    let RegistrationHashes { model_id, state } = match cache {
        Some(cache) => cache.registration_hashes::<S>(model.write(), header.mode),
        None => RegistrationHashes::new::<S>(&model.write(), header.mode),
    };
    check_field(
        "model id",
        hex::encode(header.model_id),
        hex::encode(model_id),
    )?;
    let version = (link.as_ref()).map_or(model.proof_version(), |_| CONTINUED_PROOF_VERSION);
    check_field(
        "protocol version",
        header.version.to_string(),
        version.to_string(),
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
    let root_count = model.value_root_count(model.segments(&input)) + input.text_values();
    check_count("roots", header.roots.len(), root_count)?;
    for (weights, &values) in model.group_roots().into_iter().zip(&header.roots) {
        model.check_roots(weights, values)?;
    }
    let text = Text {
        input: &input,
        prefix: link.as_ref().map(Link::prefix),
    };
    check_count(
        "boundaries",
        header.boundaries.len(),
        boundary_count_of(model, text),
    )?;
    let statement =
        LazyStatement::with_link(model, input, link, header.mode, model_id)?.with_cache(cache);
    let output = output_words(&statement.input);
    let commitments = Commitments::new(&header.ids, &output, &header.roots, header.seed_nonce);
    let mut transcript = Transcript::from_state(state).with_stretching(model.security.is_stretched);
    let seed = commitments.absorb(&mut transcript, model, &statement)?;
    Ok((statement, transcript, seed))
}

/// The parts of a header that differ between the proofs of one model and length.
#[derive(Clone, Copy, Debug)]
pub struct Commitments<'a, M: Machine> {
    ids: &'a [M::Word],
    output: &'a [M::Word],
    roots: &'a [M::Digest],
    nonce: u64,
}

impl<'a, M: Machine> Commitments<'a, M> {
    /// Takes the token ids, the [words of the output](output_words), each group's root of values and
    /// the seed's nonce.
    #[must_use]
    pub const fn new(
        ids: &'a [M::Word],
        output: &'a [M::Word],
        roots: &'a [M::Digest],
        nonce: u64,
    ) -> Self {
        Self {
            ids,
            output,
            roots,
            nonce,
        }
    }

    /// Derives the seed on a machine that records gates. `statement` gives only the mode and the
    /// lengths, so the hashes of the registration are constants, which `S` computes.
    ///
    /// # Errors
    /// As `stretching::seed_bits`.
    ///
    /// # Soundness
    /// The caller must check the ids, the output and the number of roots.
    pub fn seed<S: HashSuite>(
        self,
        machine: M,
        model: &Registered,
        statement: &LazyStatement,
    ) -> Result<Seed<M::Digest>, VerifyError> {
        let start =
            registration_transcript::<S>(&model.write(), statement.mode(), &statement.model_id);
        let transcript = &mut Transcript::from_state(machine.constant_digest(start.state()));
        self.absorb(transcript, model, statement)
    }

    /// Continues the main transcript from the registration to the seed.
    fn absorb(
        self,
        transcript: &mut Transcript<M>,
        model: &Registered,
        statement: &LazyStatement,
    ) -> Result<Seed<M::Digest>, VerifyError> {
        // seed = H(registration, statement, roots, nonce). Every challenge derives from it, so the
        // prover is bound to all values of all groups before it sees the first one.
        absorb_input(transcript, self.ids, &statement.input.sequences);
        transcript.absorb_words("output", self.output);
        if let Some(link) = statement.link() {
            link.absorb(transcript);
        }
        absorb_roots(transcript, self.roots);
        // Each attempt at a lucky seed costs 2^seed_bits hashes. This lifts the lookup challenges,
        // whose error grows with the number of lookups, to the registered level.
        if !transcript.accept_pow(stretching::seed_bits(model, statement)?, self.nonce) {
            return Err(VerifyError::Grinding("the seed"));
        }
        Ok(Seed(transcript.digest()))
    }
}

/// Returns the main transcript after it has absorbed the statement.
#[must_use]
pub fn main_transcript<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
) -> Transcript<S> {
    let mut transcript = input_transcript(model, statement);
    transcript.absorb_words("output", &output_words(statement.input()));
    if let Some(link) = statement.link() {
        link.absorb(&mut transcript);
    }
    transcript.with_stretching(model.security.is_stretched)
}

/// Returns the claimed output as it is absorbed: in two's complement, the low half of each value first.
#[must_use]
pub fn output_words(input: &PublicInput) -> Vec<u32> {
    let halves = |&value: &i64| [value as u32, (value >> 32) as u32];
    input.output.iter().flat_map(halves).collect()
}

/// Returns a digest of the statement without the claimed output, which is unknown until the model
/// has run. [`crate::masks::Key::job`] takes this digest.
#[must_use]
pub fn input_digest<S: HashSuite>(model: &Registered, statement: &impl StatementView) -> Digest {
    input_transcript::<S>(model, statement).digest()
}

/// Returns the main transcript just before it absorbs the claimed output.
fn input_transcript<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
) -> Transcript<S> {
    let mut transcript =
        registration_transcript(&model.write(), statement.mode(), statement.model_id());
    let PublicInput { ids, sequences, .. } = statement.input();
    absorb_input(&mut transcript, ids, sequences);
    transcript
}

/// The two hashes that read a whole registration.
#[derive(Clone, Copy)]
pub(super) struct RegistrationHashes {
    model_id: Digest,
    /// The state of the main transcript before the input.
    state: Digest,
}

impl RegistrationHashes {
    pub(crate) fn new<S: HashSuite>(registration: &[u8], mode: u8) -> Self {
        let model_id = Registered::id_from_bytes::<S>(registration);
        let state = *registration_transcript::<S>(registration, mode, &model_id).state();
        Self { model_id, state }
    }
}

/// Returns the main transcript just before it absorbs the input.
fn registration_transcript<S: HashSuite>(
    registration: &[u8],
    mode: u8,
    model_id: &Digest,
) -> Transcript<S> {
    let mut transcript = Transcript::<S>::new("obelysk");
    transcript.absorb_u64("version", u64::from(PROTOCOL_VERSION));
    transcript.absorb_bytes("suite", &[S::ID]);
    transcript.absorb_bytes("mode", &[mode]);
    transcript.absorb_digest("model", model_id);
    // Absorbs the descriptor, registered roots and security parameters in full, because the model
    // id only names them.
    transcript.absorb_large("registration", registration);
    transcript
}

fn absorb_input<M: Machine>(
    transcript: &mut Transcript<M>,
    ids: &[M::Word],
    sequences: &[Sequence],
) {
    transcript.absorb_words("ids", ids);
    let lengths: Vec<u32> = sequences.iter().flat_map(Sequence::words).collect();
    transcript.absorb_u32s("sequences", &lengths);
}

/// Absorbs the root of every group's tree of values. The seed's grinding nonce comes next.
pub fn absorb_roots<M: Machine>(transcript: &mut Transcript<M>, roots: &[M::Digest]) {
    for (group, root) in roots.iter().enumerate() {
        transcript.absorb_u64("segment", group as u64);
        transcript.absorb_digest("root", root);
    }
}

/// Absorbs a fork's closing digest into its parent: a span's into its group's fork, and a group's
/// into the main transcript. Must be called for every fork, in order.
pub fn absorb_closing<M: Machine>(transcript: &mut Transcript<M>, closing: &M::Digest) {
    transcript.absorb_digest("closing", closing);
}
