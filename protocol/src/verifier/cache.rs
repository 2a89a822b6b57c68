//! Retains what the verifier derives from a registration and the shape of a text: the hashes of the
//! registration, and the circuits of an int16 decoder's layers. No value of a proof enters it.

#[cfg(test)]
mod tests;

use super::error::VerifyError;
use super::groups::SpanCircuit;
use super::registered::Registered;
use super::seed::RegistrationHashes;
use super::statement::{LazyStatement, StatementView};
use crate::circuit::LayerForm;
use crate::circuit::int16::{TextShape, TextValues};
use crate::circuit::short_block::ShortBlock;
use crate::transcript::{Digest, HashSuite};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The default limit, which holds the circuits of a model with 30 layers for a few short texts.
const DEFAULT_MAX_BYTES: usize = 128 << 20;

/// Speeds up the verification of further proofs. Pass it to
/// [`VerifyOptions::cache`](super::VerifyOptions::cache).
///
/// Circuits are reused if a text has the same token blocks as an earlier one, and its sequences start
/// in the same rows. Clones share their contents, and any number of threads and models may use them.
///
/// # Soundness
/// Circuits are found by model id. Verdicts are the same as without a cache if every registration
/// equals its own encoding, as those from [`Registered::read`](super::registered::Registered::read) do.
#[derive(Clone)]
pub struct VerifierCache {
    max_bytes: usize,
    contents: Arc<Mutex<Contents>>,
}

#[derive(Default)]
struct Contents {
    /// The most recent registration.
    registration: Option<HashedRegistration>,
    /// The least recently used span comes first.
    spans: Vec<CachedSpan>,
}

struct HashedRegistration {
    encoded: Vec<u8>,
    suite: u8,
    mode: u8,
    hashes: RegistrationHashes,
}

/// Statements with the same key share the circuits of their layers.
#[derive(PartialEq, Eq)]
struct StatementKey {
    model_id: Digest,
    mode: u8,
    shape: TextShape,
    form: LayerForm,
    short_block: Option<ShortBlock>,
}

struct CachedSpan {
    key: StatementKey,
    span: Range<usize>,
    circuit: Arc<SpanCircuit>,
    values: TextValues,
    bytes: usize,
}

impl Contents {
    fn bytes(&self) -> usize {
        let registration = self.registration.iter().map(|cached| cached.encoded.len());
        registration
            .chain(self.spans.iter().map(|span| span.bytes))
            .sum()
    }

    fn take(&mut self, key: &StatementKey, span: &Range<usize>) -> Option<CachedSpan> {
        let index = self
            .spans
            .iter()
            .position(|cached| cached.span == *span && cached.key == *key)?;
        Some(self.spans.remove(index))
    }

    fn insert(&mut self, new: CachedSpan, max_bytes: usize) {
        // Another thread may have built the same span meanwhile.
        self.take(&new.key, &new.span);
        while self.bytes().saturating_add(new.bytes) > max_bytes {
            // If the spans of one statement evicted each other, none would ever be found again.
            let Some(oldest) = self.spans.iter().position(|cached| cached.key != new.key) else {
                return;
            };
            self.spans.remove(oldest);
        }
        self.spans.push(new);
    }
}

impl VerifierCache {
    /// Creates a cache of about `max_bytes` at most. The default is 128 MiB.
    #[must_use]
    pub fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            contents: Arc::default(),
        }
    }

    /// Returns an estimate of the memory in use.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.lock().bytes()
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        // A poisoned lock is harmless, because only complete entries are stored.
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the same as [`RegisteredHashes::new`].
    pub(super) fn registration_hashes<S: HashSuite>(
        &self,
        mut encoded: Vec<u8>,
        mode: u8,
    ) -> RegistrationHashes {
        if let Some(cached) = &self.lock().registration
            && (cached.suite, cached.mode) == (S::ID, mode)
            && cached.encoded == encoded
        {
            return cached.hashes;
        }
        let hashes = RegistrationHashes::new::<S>(&encoded, mode);
        // The limit counts only the length.
        encoded.shrink_to_fit();
        let mut contents = self.lock();
        contents.registration = (encoded.len() <= self.max_bytes).then_some(HashedRegistration {
            encoded,
            suite: S::ID,
            mode,
            hashes,
        });
        while contents.bytes() > self.max_bytes {
            contents.spans.remove(0);
        }
        hashes
    }

    /// Returns the same as [`SpanCircuit::build`].
    pub(super) fn span_circuit(
        &self,
        model: &Registered,
        statement: &LazyStatement,
        span: &Range<usize>,
    ) -> Result<Arc<SpanCircuit>, VerifyError> {
        let build = || SpanCircuit::build(model, statement, span).map(Arc::new);
        // A circuit for contracts would keep the function tables of all layers alive. That of a
        // link depends on its inherited rows, whose number rarely repeats.
        if model.tables.is_some() || statement.link().is_some() {
            return build();
        }
        let input = &statement.input;
        // The embedding and the head read the tokens, and have no pass.
        let Some((decoder, pass)) = model
            .descriptor
            .int16()
            .zip(model.segments(input).pass(span.start))
        else {
            return build();
        };
        let layers = pass.layer..pass.layer + span.len();
        let short_block = model.short_block(input.tokens());
        let short = short_block.zip(Some(&statement.short_tables));
        let values = || {
            TextValues::new(
                decoder,
                statement.exp_tables(),
                short,
                input,
                layers.clone(),
            )
        };
        let key = StatementKey {
            model_id: statement.model_id,
            mode: statement.mode as u8,
            shape: TextShape::of(input),
            form: model.layer_form(input.tokens()),
            short_block,
        };
        let adapt = |mut cached: CachedSpan| {
            let values = values();
            // The circuit is copied only if another thread is reading it.
            values.replace(
                &cached.values,
                &mut Arc::make_mut(&mut cached.circuit).circuit,
            )?;
            Some(CachedSpan { values, ..cached })
        };
        let cached = self.lock().take(&key, span);
        let entry = match cached.and_then(adapt) {
            Some(entry) => entry,
            None => {
                let circuit = build()?;
                let values = values();
                CachedSpan {
                    key,
                    span: span.clone(),
                    bytes: circuit
                        .circuit
                        .estimated_bytes()
                        .saturating_add(values.bytes()),
                    circuit,
                    values,
                }
            }
        };
        let circuit = entry.circuit.clone();
        if entry.bytes <= self.max_bytes {
            self.lock().insert(entry, self.max_bytes);
        }
        Ok(circuit)
    }
}

impl Default for VerifierCache {
    fn default() -> Self {
        Self::new(DEFAULT_MAX_BYTES)
    }
}

impl fmt::Debug for VerifierCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VerifierCache")
            .field("max_bytes", &self.max_bytes)
            .finish_non_exhaustive()
    }
}
