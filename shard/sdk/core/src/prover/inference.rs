//! Defines the result of running a model, before it is proved.

use crate::{
    CompletionEnd, CompletionScore, GivenCompletion, Model, ModelId, Sequence, SequenceText,
};
use obelysk_model::infer::products::ProductCache;
use obelysk_runtime::inference::generate::Tokens;
use obelysk_runtime::inference::score::MeasuredBatch;
use obelysk_runtime::text::texts::split_sequences;
use std::sync::Arc;

/// One run of a model that can be proved: prompts with their completions, or an encoder's input.
/// Of several completions, the methods for a single one return the first.
///
/// Until it is proved or dropped, it may [retain memory](crate::Prover::retain_products).
///
/// ```no_run
/// use obelysk_sdk::{Home, Request};
///
/// let model = Home::find()?.open("smollm2")?;
/// let request = Request::batch([("Once upon".into(), 8), ("In the".into(), 16)]);
/// let answers = model.generate(&request)?;
/// for text in answers.texts() {
///     println!("{}{}", text.prompt, text.completion);
/// }
/// // One proof covers both answers.
/// let proof = model.prove(&answers)?;
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Inference {
    /// The id of the model that this inference belongs to.
    pub(super) model: ModelId,
    pub(super) measured: MeasuredBatch,
    /// The completions, while their token lists are still to be measured.
    pub(super) unmeasured: Vec<GivenCompletion>,
    pub(super) products: Option<Arc<ProductCache>>,
    pub(super) out_of_range: Vec<bool>,
    texts: Vec<SequenceText>,
    ends: Vec<Option<CompletionEnd>>,
}

impl Inference {
    pub(super) fn new(model: &Model, measured: MeasuredBatch) -> Self {
        let Tokens { ids, sequences } = &measured.tokens;
        let decoder = model.text_decoder();
        Self {
            texts: decoder.decode_sequences(ids, sequences),
            ends: decoder.completion_ends(ids, sequences),
            ..Self::without_texts(model, measured)
        }
    }

    pub(super) fn without_texts(model: &Model, measured: MeasuredBatch) -> Self {
        Self {
            model: model.id(),
            products: model.folder.products(),
            texts: Vec::new(),
            ends: Vec::new(),
            measured,
            unmeasured: Vec::new(),
            out_of_range: Vec::new(),
        }
    }

    /// Creates an inference whose proof states only its tokens.
    pub(super) fn exact(model: &Model, tokens: Tokens) -> Self {
        Self::new(
            model,
            MeasuredBatch {
                tokens,
                ..MeasuredBatch::default()
            },
        )
    }

    /// Returns the completion's text, with special tokens written out. It is empty for an encoder,
    /// and if the model has no usable tokenizer.
    #[must_use]
    pub fn completion(&self) -> &str {
        self.texts.first().map_or("", |text| &text.completion)
    }

    /// Returns the token ids of the prompt, or of an encoder's input.
    #[must_use]
    pub fn prompt_ids(&self) -> &[u32] {
        self.split().0
    }

    /// Returns the token ids of the completion.
    #[must_use]
    pub fn completion_ids(&self) -> &[u32] {
        self.split().1
    }

    /// Returns the gaps and log-probabilities of each completion, as a verifier will obtain them.
    /// The list is empty for a generated answer with at most a temperature and a seed, and after
    /// [`Prover::complete`](crate::Prover::complete).
    #[must_use]
    pub fn scores(&self) -> &[CompletionScore] {
        &self.measured.scores
    }

    /// Returns how the completion ends, if the model has end-of-sequence tokens.
    #[must_use]
    pub fn end(&self) -> Option<CompletionEnd> {
        self.ends.first().copied().flatten()
    }

    /// Returns the token ids of all prompts, each followed by its completion.
    #[must_use]
    pub fn ids(&self) -> &[u32] {
        &self.measured.tokens.ids
    }

    /// Returns the lengths and sampling parameters of the sequences in [`Self::ids`].
    #[must_use]
    pub fn sequences(&self) -> &[Sequence] {
        &self.measured.tokens.sequences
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

    /// Returns, for each generated completion, whether a value left the range that the model was
    /// calibrated for. Such an answer can be proved, but may differ from the float model's. The list
    /// is empty for given completions and for an encoder.
    #[must_use]
    pub fn out_of_range(&self) -> &[bool] {
        &self.out_of_range
    }

    /// Returns the token ids of the prompt and of the completion.
    fn split(&self) -> (&[u32], &[u32]) {
        let Tokens { ids, sequences } = &self.measured.tokens;
        split_sequences(ids, sequences).next().unwrap_or((ids, &[]))
    }
}
