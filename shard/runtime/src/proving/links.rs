//! Reads what the links of a continued proof claim, without the model and without verifying them.

use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::continued::{LinkHeader, MAX_LINKS};

/// All links of a proof start with the same magic number, format, suite, mode and model id.
const SHARED_BYTES: usize = 4 + 4 + 1 + 1 + 32;

/// One link of a proof.
#[derive(Clone, Debug)]
pub struct ClaimedLink {
    /// Its statement and commitments.
    pub header: LinkHeader,
    /// The rows that it proves.
    pub new_tokens: usize,
    /// The tokens of the answer that it checks.
    pub checked_tokens: usize,
    /// Its size, with the header.
    pub bytes: usize,
}

/// Returns the links of a continued proof, of which there is at least one.
///
/// A link does not state its size, which follows only from the model's circuits. So this looks for the
/// bytes that start the next header, which the hashes and field elements of an honest link never spell.
///
/// # Errors
/// [`VerifyError::Malformed`] if a header cannot be read, or the links do not form one answer's chain.
///
/// # Soundness
/// No verdict may rest on the result.
pub fn read(proof: &[u8]) -> Result<Vec<ClaimedLink>, VerifyError> {
    let malformed = |reason: &str| Err(VerifyError::Malformed(reason.to_owned()));
    let mut links: Vec<ClaimedLink> = Vec::new();
    let mut rest = proof;
    while links.len() < MAX_LINKS {
        let mut reader = Reader::new(rest);
        let header = LinkHeader::read(&mut reader)?;
        let is_parent = |link: &ClaimedLink| {
            let ids =
                [false, true].map(|is_hybrid| *link.header.claimed_checkpoint(is_hybrid).id());
            header.parent.is_some_and(|id| ids.contains(&id))
        };
        if !links.last().is_none_or(is_parent) {
            return malformed("a link does not continue the link before it");
        }
        let ([sequence], [_, _, ..]) = (&header.header.sequences[..], &header.header.ids[..])
        else {
            return malformed("a link needs exactly one sequence, of two tokens or more");
        };
        let input = header.header.input();
        let text = Text {
            input: &input,
            prefix: Some(&header.prefix),
        };
        let checked_tokens = usize::from(text.has_answer()) * sequence.completion as usize;
        let body = &rest[rest.len() - reader.remaining()..];
        let starts_link = |bytes: &[u8]| proof.starts_with(bytes);
        let body_bytes = body.windows(SHARED_BYTES).position(starts_link);
        let after = &body[body_bytes.unwrap_or(body.len())..];
        links.push(ClaimedLink {
            new_tokens: input.ids.len() - 1,
            header,
            checked_tokens,
            bytes: rest.len() - after.len(),
        });
        match (after, checked_tokens) {
            ([], 0) => return malformed("it ends before its answer starts"),
            ([], _) => return Ok(links),
            _ => rest = after,
        }
    }
    malformed("it has too many links")
}
