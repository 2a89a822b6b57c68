//! The results of the toy's jobs, and their checks.
//!
//! A commit is the group's root and the digest of the state after it. The root fixes the state that
//! the group was computed from, but nothing checks the digest against it. A piece is the digests of
//! the states before and after the group, and a hash that stands for their proof. So, as with real
//! proofs, a piece can be valid alone and still not continue from its neighbour.

use std::sync::{Arc, LazyLock};

use crate::toy::{Toy, forward, hash};
use obelysk_model::toy::{SMALL, Shape, model_with_shape};
use obelysk_net::engine::{CheckError, EngineError, GroupChecker, GroupWork, Verdict, WorkKind};
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_wire::BlobRef;

const DIGEST_BYTES: usize = size_of::<Digest>();

/// A coordinator learns from a registration that a model has layer groups. This one has more of
/// them than any toy job on a real coordinator.
pub static REGISTRATION: LazyLock<Arc<Registered>> = LazyLock::new(|| {
    let shape = Shape {
        layers: 14,
        ..SMALL
    };
    let descriptor = model_with_shape(5, shape).descriptor;
    let roots = (0..segment_count(&descriptor)).map(|segment| Some([segment as u8; 32]));
    let registered = Registered {
        roots: roots.collect(),
        segment_digests: Vec::new(),
        descriptor,
        tables: None,
        security: SecurityParams::standard(2).joint(),
        manifest: [7; 32],
        epoch: None,
    };
    assert!(registered.is_grouped());
    Arc::new(registered)
});

fn digest(state: &[u8]) -> Digest {
    BlobRef::of(state).digest
}

/// Returns the digest of a boundary that is given either as its state or as that digest.
fn boundary_digest(boundary: &[u8]) -> Digest {
    boundary.try_into().unwrap_or_else(|_| digest(boundary))
}

fn root_in(challenge: &[u8], group: u32) -> Option<&[u8]> {
    challenge.chunks(DIGEST_BYTES).nth(1 + group as usize)
}

/// A lie that its node keeps up in all items of a group, so that each of them is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cheat {
    /// The node hands on another state than it proves.
    FalseState,
    /// The node hands on the right state, but proves the group for another input.
    OtherInput,
    /// The node hands on a false state and then proves nothing, so that an honest node's piece
    /// contradicts that state.
    Framing,
}

/// One toy job with layer groups.
pub struct GroupJob {
    pub toy: Toy,
    pub spec: Vec<u8>,
}

impl GroupJob {
    fn state_after(&self, group: u32, before: &Digest) -> Vec<u8> {
        forward(&self.spec, group, before, self.toy.size)
    }

    fn root(&self, group: u32, before: &Digest) -> Digest {
        hash(&[b"commit", &self.spec, &group.to_le_bytes(), before])
    }

    /// Returns the only piece that verifies for this input, if the challenge has its root.
    fn piece(&self, group: u32, before: &Digest, challenge: &[u8]) -> Option<Vec<u8>> {
        let root = self.root(group, before);
        let after = digest(&self.state_after(group, before));
        (root_in(challenge, group)? == root)
            .then(|| [*before, after, hash(&[b"prove", &root, challenge])].concat())
    }

    /// Verifies a piece alone. The first group's input is public, so its piece cannot have another.
    fn verifies(&self, group: u32, challenge: &[u8], piece: &[u8]) -> bool {
        piece
            .first_chunk()
            .filter(|before| group > 0 || **before == digest(&[]))
            .and_then(|before| self.piece(group, before, challenge))
            .is_some_and(|valid| valid == piece)
    }

    /// Computes an item, honestly or with a cheat.
    pub fn compute(
        &self,
        kind: WorkKind,
        group: u32,
        inputs: &[&[u8]],
        challenge: &[u8],
        cheat: Option<Cheat>,
    ) -> Result<Vec<u8>, EngineError> {
        let before = match inputs.first() {
            _ if group == 0 => digest(&[]),
            Some(state) => digest(state),
            None => return Err(EngineError::Malformed("too few inputs".to_owned())),
        };
        let proved_input = match cheat {
            Some(Cheat::OtherInput) => hash(&[&before]),
            _ => before,
        };
        let handed_on = || {
            let mut state = self.state_after(group, &before);
            state[0] ^= u8::from(matches!(cheat, Some(Cheat::FalseState | Cheat::Framing)));
            state
        };
        match kind {
            WorkKind::Forward => Ok(handed_on()),
            WorkKind::Commit => {
                Ok([self.root(group, &proved_input), digest(&handed_on())].concat())
            }
            WorkKind::Prove if cheat == Some(Cheat::Framing) => {
                Err(EngineError::Internal("it cannot be proved".to_owned()))
            }
            WorkKind::Prove => self
                .piece(group, &proved_input, challenge)
                .ok_or_else(|| EngineError::Disagrees("the committed root is another".to_owned())),
            _ => Err(EngineError::Malformed("no item of a group".to_owned())),
        }
    }

    /// Returns the proof that a fault-free run produces: the challenge, and then the pieces.
    pub fn expected_proof(&self) -> Vec<u8> {
        let groups = self.plan().expect("a toy spec");
        let mut inputs = vec![digest(&[])];
        for group in 0..groups - 1 {
            inputs.push(digest(&self.state_after(group, &inputs[group as usize])));
        }
        let roots: Vec<Digest> = (0..)
            .zip(&inputs)
            .map(|(group, before)| self.root(group, before))
            .collect();
        let challenge = challenge_from_roots(&roots.concat());
        let pieces = (0..)
            .zip(&inputs)
            .flat_map(|(group, before)| self.piece(group, before, &challenge).expect("its root"));
        challenge.iter().copied().chain(pieces).collect()
    }
}

fn challenge_from_roots(roots: &[u8]) -> Vec<u8> {
    [&hash(&[b"challenge", roots]), roots].concat()
}

impl GroupChecker for GroupJob {
    fn plan(&self) -> Result<u32, CheckError> {
        crate::toy::item_count(&self.spec)
    }

    fn peak_bytes(&self) -> Vec<u64> {
        Vec::new()
    }

    fn share(&self, _: u32) -> Option<Vec<u8>> {
        None
    }

    fn is_oversized(&self, _: GroupWork, _: u32, bytes: u64) -> bool {
        bytes > self.toy.size.max(3 * DIGEST_BYTES) as u64
    }

    fn check(
        &self,
        work: GroupWork,
        group: u32,
        boundaries: &[&[u8]],
        challenge: &[u8],
        output: &[u8],
    ) -> Verdict {
        let reject = |reason: &str| Verdict::Reject(reason.to_owned());
        let after = boundaries.last().copied().unwrap_or_default();
        match work {
            GroupWork::Forward if output.len() != self.toy.size => {
                reject("boundary of wrong shape")
            }
            GroupWork::Commit if output.len() != 2 * DIGEST_BYTES => {
                reject("commit of wrong shape")
            }
            GroupWork::Commit if output[DIGEST_BYTES..] != boundary_digest(after) => {
                Verdict::Dispute("boundary digest differs".to_owned())
            }
            GroupWork::Prove if !self.verifies(group, challenge, output) => {
                reject("piece does not verify")
            }
            GroupWork::Prove => {
                // A real piece has values of the states at a random point, which a digest cannot
                // confirm.
                let ends = output[..2 * DIGEST_BYTES].chunks(DIGEST_BYTES);
                let mut pairs = boundaries.iter().rev().zip(ends.rev());
                if pairs.all(|(state, end)| state.len() == DIGEST_BYTES || digest(state) == end) {
                    Verdict::Accept
                } else {
                    Verdict::Dispute("the piece does not match the hidden states".to_owned())
                }
            }
            GroupWork::Forward | GroupWork::Commit => Verdict::Accept,
        }
    }

    fn challenge(&self, commits: &[&[u8]]) -> Result<Vec<u8>, CheckError> {
        let roots: Vec<&[u8]> = commits
            .iter()
            .map(|commit| &commit[..DIGEST_BYTES])
            .collect();
        Ok(challenge_from_roots(&roots.concat()))
    }

    fn assemble(&self, challenge: &[u8], pieces: &[&[u8]]) -> Result<Vec<u8>, CheckError> {
        let mut numbered = (0..).zip(pieces);
        if numbered.all(|(group, piece)| self.verifies(group, challenge, piece))
            && self.contested_boundary(challenge, pieces).is_none()
        {
            Ok([challenge, &pieces.concat()].concat())
        } else {
            Err(CheckError::Pieces("the whole does not verify".to_owned()))
        }
    }

    fn contested_boundary(&self, _: &[u8], pieces: &[&[u8]]) -> Option<u32> {
        let differ = |pair: &[&[u8]]| {
            pair[0].chunks(DIGEST_BYTES).nth(1) != pair[1].chunks(DIGEST_BYTES).next()
        };
        Some(pieces.windows(2).position(differ)? as u32 + 1)
    }
}
