//! Verifies the links of a continued proof in turn, and requires that together they check every token
//! of one answer, under one decoding. It holds one link at a time, and stops at the first fault.

use super::{Checkpoint, Link, LinkHeader};
use crate::circuit::continued::{Prefix, Text};
use crate::circuit::lists::{has_bounds, has_masks};
use crate::circuit::{PublicInput, Sequence};
use crate::transcript::{Blake2s, Transcript};
use crate::verifier::aggregate::{Accepted, require_security, verify_parts};
use crate::verifier::bytes::Reader;
use crate::verifier::cache::VerifierCache;
use crate::verifier::error::VerifyError;
use crate::verifier::registered::Registered;
use crate::verifier::score::CompletionScore;
use crate::verifier::seed::open_statement_with;
use crate::verifier::soundness;
use crate::verifier::verdict::Rejection;

/// Maximum number of links in one proof.
pub const MAX_LINKS: usize = 1024;

/// A link whose equations hold.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct VerifiedLink {
    /// The link's own rows. The security level is that of the weakest link up to this one.
    pub accepted: Accepted,
    /// The ids before its rows, and the start of the answer.
    pub prefix: Prefix,
    /// The state that later links may inherit.
    pub checkpoint: Checkpoint,
}

/// Verifies the link whose header was just read from `reader`. `parent` is the checkpoint that the
/// header names. This applies no policy, and does not require that the link checks a whole answer.
///
/// # Errors
/// [`VerifyError`] if the link is malformed, false or weak, or does not continue `parent`.
///
/// # Soundness
/// `parent` must come from a verified link, or from a source that the caller trusts.
pub fn check_link(
    model: &Registered,
    header: &LinkHeader,
    reader: &mut Reader<'_>,
    parent: Option<&Checkpoint>,
    cache: Option<&VerifierCache>,
) -> Result<VerifiedLink, VerifyError> {
    if header.parent.as_ref() != parent.map(Checkpoint::id) {
        return Err(broken("a link does not continue the link before it"));
    }
    let prefix = header.prefix.clone();
    let link = Link::new(prefix.clone(), parent.cloned(), header.state_roots.clone());
    let own = &header.header;
    let (statement, transcript, seed) =
        open_statement_with::<Blake2s>(model, own, Some(link), cache)?;
    let mut accepted = verify_parts::<Blake2s>(model, own, statement, transcript, seed, reader)?;
    // A false statement needs only one false link, so the errors of links do not add up.
    let inherited_bits = parent.map_or(f64::INFINITY, Checkpoint::security_bits);
    accepted.security_bits = soundness::weaker(accepted.security_bits, inherited_bits);
    require_security(&accepted)?;
    let checkpoint = header.claimed_checkpoint(model.descriptor.is_hybrid());
    Ok(VerifiedLink {
        checkpoint: checkpoint.with_security_bits(accepted.security_bits),
        accepted,
        prefix,
    })
}

fn broken(reason: &str) -> VerifyError {
    VerifyError::Input(reason.to_owned())
}

/// The statement that the links of one proof establish together.
pub(in crate::verifier) struct VerifiedChain {
    /// The whole text as one sequence, and the digest of all links.
    pub accepted: Accepted,
    pub score: CompletionScore,
    pub checkpoint: Checkpoint,
    /// The rows that the first link inherits from the caller's checkpoint.
    pub inherited: usize,
    pub is_masked: bool,
}

/// The links that have been verified so far.
struct Chain {
    last: VerifiedLink,
    /// The ids of the whole text up to the end of the last link.
    ids: Vec<u32>,
    /// The tokens that have been checked, once the answer has started.
    score: Option<CompletionScore>,
}

/// Verifies a continued proof. Its first link may name one of `checkpoints`.
pub(in crate::verifier) fn verify_chain(
    model: &Registered,
    proof: &[u8],
    checkpoints: &[Checkpoint],
    allows_masks: bool,
    cache: Option<&VerifierCache>,
) -> Result<VerifiedChain, Rejection> {
    let reader = &mut Reader::new(proof);
    let mut chain: Option<Chain> = None;
    let mut inherited = 0;
    let mut is_masked = false;
    // Whether each link with checked rows has bounded ones.
    let mut forms = Vec::new();
    // A link's own digest covers earlier links only by their checkpoint, which has no token lists.
    let mut digests = Transcript::<Blake2s>::new("obelysk chain");
    for _ in 0..MAX_LINKS {
        let header = LinkHeader::read(reader)?;
        let input = header.header.input();
        // This comes first, because masks take time and memory to check.
        is_masked |= has_masks(&input);
        if is_masked && !allows_masks {
            return Err(Rejection::Masked);
        }
        let text = Text {
            input: &input,
            prefix: Some(&header.prefix),
        };
        check_position(chain.as_ref(), text)?;
        let parent = match (&chain, header.parent) {
            (Some(chain), _) => Some(&chain.last.checkpoint),
            (None, None) => None,
            // The proof only names its parent. The commitments come from the caller.
            (None, Some(id)) => {
                inherited = text.inherited();
                let known = checkpoints.iter().find(|known| *known.id() == id);
                Some(known.ok_or(Rejection::NeedsCheckpoint(id))?)
            }
        };
        let last = check_link(model, &header, reader, parent, cache)?;
        digests.absorb_digest("link", &last.accepted.digest);
        let mut score = chain.and_then(|chain| chain.score);
        if text.has_answer() {
            score = Some(extend(score, model, &input)?);
            forms.push(has_bounds(&input));
        }
        let ids = text.ids();
        if reader.remaining() > 0 {
            chain = Some(Chain { last, ids, score });
            continue;
        }
        let score = score.ok_or_else(|| broken("the proof ends before its answer starts"))?;
        // As in one proof, an answer has only one form, and none has both masks and gaps.
        let needs_bounds = score.decoding().needs_bounds(is_masked);
        if forms.contains(&!needs_bounds) || (is_masked && !score.is_exact()) {
            return Err(broken("the token lists of the links do not have one form").into());
        }
        let sequence = Sequence {
            prompt: last.prefix.answer_start() as u32,
            completion: score.tokens().len() as u32,
            sampling: score.decoding().sampling(),
        };
        return Ok(VerifiedChain {
            accepted: Accepted {
                ids,
                sequences: vec![sequence],
                output: Vec::new(),
                digest: digests.digest(),
                ..last.accepted
            },
            score,
            checkpoint: last.checkpoint,
            inherited,
            is_masked,
        });
    }
    Err(VerifyError::Malformed(format!("it has more than {MAX_LINKS} links")).into())
}

/// Checks that a link starts where the chain ends, and leaves no token of the answer unchecked.
fn check_position(chain: Option<&Chain>, text: Text<'_>) -> Result<(), VerifyError> {
    // Each link adds rows, so none can be repeated or moved.
    if let Some(chain) = chain
        && (text.inherited() + 1 != chain.ids.len() || !text.ids().starts_with(&chain.ids))
    {
        return Err(broken(
            "a link does not start where the link before it ends",
        ));
    }
    let start = text.prefix.map_or(0, Prefix::answer_start);
    let is_covered = match chain.filter(|chain| chain.score.is_some()) {
        // The statement's own check then requires that every row of this link is checked.
        Some(chain) => start == chain.last.prefix.answer_start(),
        // An answer cannot start in a checkpoint, or in rows that were proved as a prompt.
        None => start >= text.first_checked(),
    };
    if is_covered {
        return Ok(());
    }
    Err(broken(
        "the checked rows of the links do not cover the answer without a gap",
    ))
}

/// Adds what a verified link says about its checked tokens to the score of those before them.
fn extend(
    earlier: Option<CompletionScore>,
    model: &Registered,
    input: &PublicInput,
) -> Result<CompletionScore, VerifyError> {
    // Each link's lists are read on their own, because their form decides what its head has proved.
    let own = CompletionScore::claimed(&model.descriptor, input)?.pop();
    let own = own.ok_or_else(|| broken("a continued proof has exactly one sequence"))?;
    match earlier {
        None => Ok(own),
        Some(earlier) => earlier
            .followed_by(own)
            .ok_or_else(|| broken("the links of one answer have different decodings")),
    }
}
