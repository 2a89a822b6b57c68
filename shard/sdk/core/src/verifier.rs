//! Defines the verifier and its result.

use crate::verification::{Expectations, Verification};
use crate::{
    Checkpoint, Classification, CompletionScore, Constraint, Decoding, Error, KeyList, Model,
    ModelId, Prompt, Rejection, Sampling, SamplingPolicy, TextOpening, Tolerance, Truncation,
    Verdict, VerificationKey, Warning,
};
use obelysk_protocol::verifier::VerifierCache;
use obelysk_response::warnings::{RefusedWarnings, WarningCode, WarningPolicy, Warnings};
use obelysk_runtime::text::encoder_output::embedding;
use obelysk_runtime::text::hidden_text::is_hidden;
use obelysk_runtime::text::texts::{CompletionEnd, SequenceText};

/// Verifies proofs of one model, with the same verdicts and warnings as `obelysk verify`.
///
/// A valid proof shows that the model gives some output for some input. State the input and output
/// that you expect, or read them from the result. No option accepts a proof with less than 96 bits
/// of security. Verifying needs no weights.
///
/// ```no_run
/// use obelysk_sdk::{Error, Model, Verifier};
///
/// # fn main() -> Result<(), Error> {
/// // The folder has `registered.obr`, `manifest.json` and the tokenizer files.
/// let model = Model::open("smollm2-registration")?;
/// let proof = std::fs::read("proof.obk")?;
/// match Verifier::new(&model).prompt("Two and two make").completion(" four").verify(&proof) {
///     Ok(_) => println!("accepted"),
///     Err(Error::Rejected(reason)) => println!("rejected: {reason}"),
///     Err(error) => return Err(error),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Verifier<'a> {
    model: &'a Model,
    expected: Expectations,
}

impl<'a> Verifier<'a> {
    /// Creates a verifier that accepts any valid proof of this model whose answers are exact and
    /// greedy.
    #[must_use]
    pub fn new(model: &'a Model) -> Self {
        Self {
            model,
            expected: Expectations::default(),
        }
    }

    /// Accepts a proof with these warnings. Any other rejects it, because another answer could have
    /// passed too.
    #[must_use]
    pub fn allow(mut self, codes: &[WarningCode]) -> Self {
        self.expected.policy = WarningPolicy::strict(codes);
        self
    }

    /// Starts a new cache of about `max_bytes` at most, instead of 128 MiB. The cache speeds up
    /// further proofs; a single proof is fastest with 0.
    #[must_use]
    pub fn cache_limit(mut self, max_bytes: usize) -> Self {
        self.expected.cache = VerifierCache::new(max_bytes);
        self
    }

    /// Requires this model id. Use it when the model's folder comes from the prover.
    #[must_use]
    pub fn model_id(mut self, id: ModelId) -> Self {
        self.expected.model_id = Some(id);
        self
    }

    /// Requires a compressed proof under this key, instead of deriving one from the registration. Never take
    /// it from the prover: anyone can prove anything under a key of their own. It may also be the model key of a known
    /// model, or of the [list](Self::key_list).
    #[must_use]
    pub fn key(mut self, key: VerificationKey) -> Self {
        self.expected.key = Some(key);
        self
    }

    /// Requires a compressed proof of a padded answer, under this list. Never take it from the prover, unless
    /// [`Self::key`] has its model key.
    #[must_use]
    pub fn key_list(mut self, list: KeyList) -> Self {
        self.expected.key_list = Some(list);
        self
    }

    /// Requires this input of an encoder.
    #[must_use]
    pub fn text(mut self, text: impl Into<String>) -> Self {
        self.expected.texts.text = Some(text.into());
        self
    }

    /// Requires this input of a classifier of two texts, such as a reranker's query and document.
    #[must_use]
    pub fn text_pair(mut self, text: impl Into<String>, text_pair: impl Into<String>) -> Self {
        self.expected.text_pair = Some(text_pair.into());
        self.text(text)
    }

    /// Requires this prompt. It is tokenised and compared token by token.
    #[must_use]
    pub fn prompt(mut self, prompt: impl Into<Prompt>) -> Self {
        self.expected.texts.prompt = Some(prompt.into());
        self
    }

    /// Requires this completion, with or without its final end-of-sequence token. Require the
    /// prompt too, because a prover that chooses the prompt can obtain any completion.
    #[must_use]
    pub fn completion(mut self, text: impl Into<String>) -> Self {
        self.expected.texts.completion = Some(text.into());
        self
    }

    /// States the request's limit on the completion's tokens. Without it, [`Self::completion`] must
    /// be a whole answer.
    #[must_use]
    pub fn max_tokens(mut self, tokens: usize) -> Self {
        self.expected.texts.max_tokens = Some(tokens);
        self
    }

    /// Adds a stop sequence of the request. [`Self::completion`] must then be the proved text up to
    /// the first stop sequence in it.
    #[must_use]
    pub fn stop(mut self, text: impl Into<String>) -> Self {
        self.expected.texts.stops.push(text.into());
        self
    }

    /// Accepts answers that are within this tolerance of the model's own choices, with a warning.
    /// Choose it yourself, and never take it from the prover.
    #[must_use]
    pub fn tolerance(mut self, tolerance: Tolerance) -> Self {
        self.expected.tolerance = tolerance;
        self
    }

    /// Accepts any text whose log-probabilities are proved, with a warning that it is not the
    /// model's answer.
    #[must_use]
    pub fn scored(mut self, scored: bool) -> Self {
        self.expected.scored = scored;
        self
    }

    /// Requires an answer that was sampled with this top-k and top-p. Without them it must have
    /// neither, whatever the sampling policy.
    #[must_use]
    pub fn truncated(mut self, truncation: Option<Truncation>) -> Self {
        self.expected.decoding = self.expected.decoding.with_truncation(truncation);
        self
    }

    /// Requires an answer with this decoding's options and bias, which replace an earlier
    /// [`Self::truncated`]. Without it an answer must have none, because a bias can dictate it.
    ///
    /// A temperature and a seed in it are required as by [`Self::sampled`]. Otherwise the sampling
    /// policy stays. Log-probabilities change no token, and are not compared.
    #[must_use]
    pub fn decoding(mut self, decoding: Decoding) -> Self {
        let sampling = decoding.sampling().map(SamplingPolicy::Exact);
        self.expected.sampling = sampling.or(self.expected.sampling);
        self.expected.decoding = decoding.rules();
        self
    }

    /// Requires an answer that was generated under this constraint. The verifier computes the masks
    /// itself, and they must equal the proof's. Without it, a proof with masks is rejected.
    #[must_use]
    pub fn constraint(mut self, constraint: Constraint) -> Self {
        self.expected.constraint = Some(constraint);
        self
    }

    /// Selects the sequence of a batch that [`Self::prompt`] and [`Self::completion`] refer to. The
    /// default is the first, 0.
    #[must_use]
    pub fn sequence(mut self, index: usize) -> Self {
        self.expected.texts.sequence = index;
        self
    }

    /// Requires these prompt token ids, one list for every sequence of the proof.
    #[must_use]
    pub fn prompt_ids(mut self, ids: Vec<Vec<u32>>) -> Self {
        self.expected.texts.prompt_ids = Some(ids);
        self
    }

    /// Requires these completion token ids, one list for every sequence of the proof.
    #[must_use]
    pub fn completion_ids(mut self, ids: Vec<Vec<u32>>) -> Self {
        self.expected.texts.completion_ids = Some(ids);
        self
    }

    /// Requires every completion to stop at its end-of-sequence token, neither cut off before it
    /// nor continued after it.
    #[must_use]
    pub fn ended(mut self, ended: bool) -> Self {
        self.expected.texts.ended = ended;
        self
    }

    /// Requires an answer that was sampled with these parameters. Choose the seed yourself: a
    /// prover that chooses it can try many and pick the answer.
    #[must_use]
    pub fn sampled(self, sampling: Sampling) -> Self {
        self.sampling_policy(SamplingPolicy::Exact(sampling))
    }

    /// Sets which sampled answers are accepted. A seed that is not compared causes a warning, which only
    /// [`SamplingPolicy::Any`] allows.
    #[must_use]
    pub fn sampling_policy(mut self, policy: SamplingPolicy) -> Self {
        self.expected.sampling = Some(policy);
        self
    }

    /// Applies [`Self::ended`], the sampling policy, the decoding and the constraint only to the
    /// sequence that [`Self::sequence`] selects.
    #[must_use]
    pub fn only_selected_sequence(mut self, only: bool) -> Self {
        self.expected.texts.only_selected_sequence = only;
        self
    }

    /// Reveals the text that the proof hides, and checks it against the proof.
    #[must_use]
    pub fn opening(mut self, opening: TextOpening) -> Self {
        self.expected.opening = Some(opening);
        self
    }

    /// Lets a continued proof start from this checkpoint. Call it again to offer several.
    ///
    /// Take it only from your own [`Verified`] or [`Self::verify_parent`], or from a file that you stored.
    /// Anyone can write a checkpoint from which any answer follows.
    ///
    /// ```no_run
    /// use obelysk_sdk::{Model, Verifier};
    ///
    /// let model = Model::open("smollm2-registration")?;
    /// let first = Verifier::new(&model).verify_parent(std::fs::read("step-1.obk")?)?;
    /// let verifier = Verifier::new(&model).checkpoint(&first).prompt("One, two, three. Four, five,");
    /// if let Some(second) = verifier.verify(std::fs::read("step-2.obk")?)?.checkpoint() {
    ///     std::fs::write("step-2.obc", second.write())?;
    /// }
    /// # Ok::<(), obelysk_sdk::Error>(())
    /// ```
    #[must_use]
    pub fn checkpoint(mut self, checkpoint: &Checkpoint) -> Self {
        self.expected.checkpoints.push(checkpoint.clone());
        self
    }

    /// Verifies a continued proof only as the parent of later ones, and returns its checkpoint. This uses
    /// the expected model id and the checkpoints, and says nothing about the proof's answer.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the proof is invalid, is not a continued one, or needs another checkpoint.
    pub fn verify_parent(&self, proof: impl AsRef<[u8]>) -> Result<Checkpoint, Error> {
        Ok(self.expected.verify_parent(self.model, proof.as_ref())?)
    }

    /// Verifies a proof on the calling thread. For a compressed proof without [`Self::key`], it first derives
    /// the key on all cores, unless the model's home folder has cached it.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the proof is invalid, does not meet an expectation, or has a warning
    /// that is not [allowed](Self::allow). Any other error means that an expectation cannot be checked, for example without a tokenizer.
    pub fn verify(&self, proof: impl AsRef<[u8]>) -> Result<Verified, Error> {
        let verification = self.prepare(proof.as_ref())?;
        let verdict = verification.run()?;
        let accepted = verdict.accepted();
        let texts = verification.model().text_decoder();
        let mut warnings = Warnings::default();
        warnings.add_all(WarningCode::EARLIER_REGISTRATION, self.model.warning());
        warnings.append(verification.coded_notes());
        warn_of_hidden_text(&verdict, &mut warnings);
        warnings.append(&verification.warnings(&verdict));
        (verification.policy().check(&warnings)).map_err(Rejection::Warnings)?;
        Ok(Verified {
            texts: texts.decode_sequences(&accepted.ids, &accepted.sequences),
            ends: texts.completion_ends(&accepted.ids, &accepted.sequences),
            embedding: embedding(&verification.model().folder, texts, accepted),
            classification: texts.classify(&accepted.output),
            warnings,
            verdict,
        })
    }

    /// Runs the first half of [`Self::verify`]: reads the model's files and tokenises the expected
    /// texts. Use it to time verification alone, or to report on a rejected proof.
    ///
    /// # Errors
    /// An expectation cannot be checked.
    pub fn prepare<'b>(&'b self, proof: &'b [u8]) -> Result<Verification<'b>, Error> {
        Verification::new(self.model, &self.expected, proof)
    }
}

/// Adds a warning if tokens stay hidden. The command line says the same in place of the text.
fn warn_of_hidden_text(verdict: &Verdict, warnings: &mut Warnings) {
    let ids = verdict.accepted().ids.iter();
    let hidden = ids.filter(|id| is_hidden(&[**id])).count();
    let is_about_prompts = |warning: &Warning| matches!(warning, Warning::HiddenPrompts(_));
    let code = if verdict.warnings().iter().any(is_about_prompts) {
        WarningCode::HIDDEN_PROMPT
    } else {
        WarningCode::HIDDEN_COMPLETION
    };
    if hidden > 0 {
        let text = format!(
            "{hidden} tokens are hidden, and a hidden prompt can be any text that the prover \
             chose: give the proof's opening to check them"
        );
        warnings.add(code, text);
    }
}

/// An accepted proof. Show its warnings wherever you show its texts.
///
/// ```no_run
/// use obelysk_sdk::{Model, Verifier, WarningCode};
///
/// let model = Model::open("their-model")?;
/// // Accept that nobody has checked the registration, but fail on any other warning.
/// let verifier = Verifier::new(&model).allow(&[WarningCode::UNCHECKED_WEIGHTS]);
/// for text in verifier.verify(std::fs::read("proof.obk")?)?.texts() {
///     println!("{:?} gives {:?}", text.prompt, text.completion);
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Verified {
    verdict: Verdict,
    texts: Vec<SequenceText>,
    ends: Vec<Option<CompletionEnd>>,
    embedding: Option<Vec<f32>>,
    classification: Option<Classification>,
    warnings: Warnings,
}

impl Verified {
    /// Keeps the result only if each of its warnings has one of these
    /// codes.
    ///
    /// # Errors
    /// The other warnings. Treat this as a rejection.
    pub fn strict(self, allow: &[WarningCode]) -> Result<Self, RefusedWarnings> {
        WarningPolicy::strict(allow).check(&self.warnings)?;
        Ok(self)
    }

    /// Returns the proof's security in bits, which is at least 96.
    #[must_use]
    pub fn security_bits(&self) -> f64 {
        self.verdict.accepted().security_bits
    }

    /// Returns everything that was left unchecked, and every way in which the prover could have
    /// chosen the answer.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the code of each warning.
    #[must_use]
    pub fn warning_codes(&self) -> &[WarningCode] {
        self.warnings.codes()
    }

    /// Returns the prompt and completion of each sequence. The list is empty for an encoder, and if
    /// the model has no usable tokenizer.
    #[must_use]
    pub fn texts(&self) -> &[SequenceText] {
        &self.texts
    }

    /// Returns how each completion ends, if that is known.
    #[must_use]
    pub fn ends(&self) -> &[Option<CompletionEnd>] {
        &self.ends
    }

    /// Returns the proved gaps, choices and log-probabilities of each completion.
    #[must_use]
    pub fn scores(&self) -> &[CompletionScore] {
        self.verdict.scores()
    }

    /// Returns the checkpoint from which a later proof can start, if this is a continued proof.
    #[must_use]
    pub fn checkpoint(&self) -> Option<&Checkpoint> {
        self.verdict.checkpoint()
    }

    /// Returns the number of the prompt's tokens whose keys and values came from a
    /// [checkpoint](Verifier::checkpoint).
    #[must_use]
    pub fn inherited_tokens(&self) -> usize {
        self.verdict.inherited_tokens()
    }

    /// Returns an encoder's sentence embedding.
    #[must_use]
    pub fn embedding(&self) -> Option<&[f32]> {
        self.embedding.as_deref()
    }

    /// Returns the label and scores of a classifier or a reranker.
    #[must_use]
    pub fn classification(&self) -> Option<&Classification> {
        self.classification.as_ref()
    }

    /// Returns the verdict on the level of token ids, with the model id and typed warnings. Those
    /// have [`Warning::Masked`] even if [`Verifier::constraint`] has compared the masks.
    #[must_use]
    pub fn verdict(&self) -> &Verdict {
        &self.verdict
    }
}
