//! Chooses the seeds of sampled requests.
//!
//! A server could withhold the proof of an answer that it dislikes, and hope that the client's retry
//! has another seed. So a prompt keeps its seed until an answer to it has been verified. After a
//! restart its seeds begin again with the first, which gives the server no new sample.

use crate::error::StartError;
use obelysk_files::{Access, FileLock};
use obelysk_protocol::transcript::Digest;
use ring::rand::{SecureRandom as _, SystemRandom};
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The number of prompts whose answers are counted. A forgotten prompt gets its earlier seeds again.
const MAX_COUNTED_PROMPTS: usize = 1024;

pub fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| io::Error::other("the system has no randomness"))?;
    Ok(bytes)
}

/// The source of seeds, which the server cannot predict.
pub struct Seeds {
    secret: [u8; 32],
    /// The digests of recent prompts, each with the number of its verified answers, the oldest first.
    counts: Mutex<VecDeque<(Digest, u64)>>,
}

fn read_or_create_secret(path: &Path) -> io::Result<[u8; 32]> {
    // Proxies that start together must agree on it.
    let _lock = FileLock::acquire(&path.with_extension("lock"), Access::Private)?;
    if !path.exists() {
        obelysk_files::replace(path, &random::<32>()?, Access::Private)?;
    }
    let secret = std::fs::read(path)?.try_into();
    secret.map_err(|_| io::Error::other("the file is damaged: remove it"))
}

impl Seeds {
    pub fn open(state: &Path) -> Result<Self, StartError> {
        let path = state.join("seed.key");
        Ok(Self {
            secret: read_or_create_secret(&path).map_err(StartError::file(&path))?,
            counts: Mutex::default(),
        })
    }

    fn counts(&self) -> MutexGuard<'_, VecDeque<(Digest, u64)>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the random bytes for the next answer to the prompt with this digest.
    pub fn next(&self, prompt: &Digest) -> [u8; 32] {
        let found = self.counts().iter().find(|it| it.0 == *prompt).copied();
        self.derive(prompt, found.map_or(0, |(_, count)| count))
    }

    /// Returns random bytes that are always the same for a prompt and a number.
    pub fn derive(&self, prompt: &Digest, number: u64) -> [u8; 32] {
        let input = [&prompt[..], &number.to_le_bytes()].concat();
        blake3::keyed_hash(&self.secret, &input).into()
    }

    /// Returns the `cache_salt` of this state folder, which keeps its proofs apart from other people's.
    pub fn salt(&self) -> String {
        hex::encode(&blake3::derive_key("obelysk proxy salt", &self.secret)[..16])
    }

    /// Records a verified answer, after which the prompt gets a new seed.
    pub fn advance(&self, prompt: &Digest) {
        let mut counts = self.counts();
        let position = counts.iter().position(|it| it.0 == *prompt);
        let earlier = position.and_then(|position| counts.remove(position));
        counts.push_back((*prompt, earlier.map_or(0, |(_, count)| count) + 1));
        if counts.len() > MAX_COUNTED_PROMPTS {
            counts.pop_front();
        }
    }
}
