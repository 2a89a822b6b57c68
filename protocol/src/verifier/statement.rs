//! Defines the statement of a proof (public input, weight-binding mode and model id) and builds its
//! circuits.
//!
//! Inputs that the model does not support are rejected. Circuits depend only on the model and the
//! input, so each party builds the circuits that it needs.

use super::cache::VerifierCache;
use super::continued::{Link, check_prefix};
use super::error::VerifyError;
use super::groups::SpanCircuit;
use super::mode::Mode;
use super::registered::Registered;
use super::{hiding, stretching, ungrouped};
use crate::circuit::attention::ExpTables;
use crate::circuit::continued::Text;
use crate::circuit::descriptor::{DeltaRule, Descriptor, MAX_SEQUENCES};
use crate::circuit::functions::{FunctionLayout, for_opening};
use crate::circuit::input::HIDDEN_ID;
use crate::circuit::lists::{self, ListsError, MaskStorage};
use crate::circuit::padded::PADDED_FORMAT;
use crate::circuit::segment::Circuit;
use crate::circuit::short_block::ShortTables;
use crate::circuit::{self, PublicInput, exp_tables};
use crate::transcript::{Digest, HashSuite};
use std::borrow::Cow;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// The only mode of a continued proof.
const LINK_MODE: u8 = Mode::Aggregated as u8;

/// Read access to a statement, whether its circuits are stored or built on demand.
pub trait StatementView {
    /// Public input and claimed output.
    fn input(&self) -> &PublicInput;
    /// Weight-binding mode.
    fn mode(&self) -> u8;
    /// Model id.
    fn model_id(&self) -> &Digest;
    /// Returns the circuit of segment `index`. `model` must be the statement's model.
    ///
    /// # Errors
    /// [`VerifyError::Input`] for a segment that the model does not have, [`VerifyError::Circuit`].
    fn circuit(&self, model: &Registered, index: usize) -> Result<Cow<'_, Circuit>, VerifyError>;

    /// Returns the number of variables in a boundary point. The circuits fix it, so the verifier
    /// takes it from the descriptor.
    fn boundary_vars(&self, model: &Registered) -> usize {
        model.descriptor.boundary_vars(self.input().tokens())
    }

    /// Returns the rest of the statement, if it is that of a link of a continued proof.
    fn link(&self) -> Option<&Link> {
        None
    }

    /// Returns the input, with what precedes it.
    fn text(&self) -> Text<'_> {
        Text {
            input: self.input(),
            prefix: self.link().map(Link::prefix),
        }
    }
}

/// A statement whose circuits are built one at a time, so that memory does not grow with the number
/// of layers.
#[derive(Clone, Debug)]
pub struct LazyStatement {
    /// Public input and claimed output.
    pub input: PublicInput,
    /// Weight-binding mode.
    pub mode: Mode,
    /// Model id.
    pub model_id: Digest,
    link: Option<Link>,
    /// The exponential lookup tables of the softmax, shared by all circuits.
    exp_tables: ExpTables,
    pub(super) short_tables: ShortTables,
    /// Layout of the committed function tables (lookup tables of functions such as activations), if
    /// the model has them. Computed when the first circuit is built.
    function_layout: OnceLock<Arc<FunctionLayout>>,
    cache: Option<VerifierCache>,
}

impl LazyStatement {
    /// Checks the public input against the model; builds no circuit.
    ///
    /// # Errors
    /// [`VerifyError::Input`], [`VerifyError::Statement`] for another suite or an unknown mode.
    pub fn new<S: HashSuite>(
        model: &Registered,
        input: PublicInput,
        mode: u8,
    ) -> Result<Self, VerifyError> {
        model.check_suite::<S>()?;
        Self::with_model_id(model, input, mode, model.model_id::<S>())
    }

    /// Like [`Self::new`], under the suite that the model is registered for.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn for_registered_suite(
        model: &Registered,
        input: PublicInput,
        mode: u8,
    ) -> Result<Self, VerifyError> {
        Self::with_model_id(model, input, mode, model.id())
    }

    /// Like [`Self::new`], with a precomputed model id.
    pub(super) fn with_model_id(
        model: &Registered,
        input: PublicInput,
        mode: u8,
        model_id: Digest,
    ) -> Result<Self, VerifyError> {
        Self::with_link(model, input, None, mode, model_id)
    }

    /// Like [`Self::new`], for a link of a continued proof.
    ///
    /// # Errors
    /// [`VerifyError::Input`], also if the link does not continue its parent.
    pub fn for_link(
        model: &Registered,
        input: PublicInput,
        link: Link,
    ) -> Result<Self, VerifyError> {
        Self::with_link(model, input, Some(link), LINK_MODE, model.id())
    }

    pub(super) fn with_link(
        model: &Registered,
        input: PublicInput,
        link: Option<Link>,
        mode: u8,
        model_id: Digest,
    ) -> Result<Self, VerifyError> {
        if let Some(link) = &link {
            link.check(model, &model_id)?;
            if mode != LINK_MODE {
                let reason = format!("a continued proof has mode {LINK_MODE}, not {mode}");
                return Err(VerifyError::Input(reason));
            }
        }
        let text = Text {
            input: &input,
            prefix: link.as_ref().map(Link::prefix),
        };
        let mode = Mode::of_statement(mode)?;
        if model.descriptor.generates() && !input.output.is_empty() {
            let needs_format_4 = matches!(
                lists::format(&input),
                Some(lists::DECODING_FORMAT | lists::GROWING_FORMAT | PADDED_FORMAT)
            );
            lists::check_registration(model, needs_format_4)?;
        }
        stretching::check_supported(model)?;
        ungrouped::check_stretched(model, mode)?;
        check_text(&model.descriptor, text)?;
        check_token_count(&input, model.max_tokens())?;
        check_output(&model.descriptor, text)?;
        if input.hidden_tokens() > 0 && !model.has_hidden_weights() {
            return Err(VerifyError::Input(
                "the statement hides tokens, but this model's proofs send values in cleartext: \
                 hidden text needs a model registered with --hidden"
                    .to_owned(),
            ));
        }
        Ok(Self {
            input,
            mode,
            model_id,
            link,
            exp_tables: exp_tables(),
            short_tables: ShortTables::default(),
            function_layout: OnceLock::new(),
            cache: None,
        })
    }

    /// Makes the verifier look for this statement's circuits in a cache.
    ///
    /// # Soundness
    /// The statement must be used only with its own model, or later proofs get that other
    /// model's circuits.
    #[must_use]
    pub fn with_cache(self, cache: Option<&VerifierCache>) -> Self {
        Self {
            cache: cache.cloned(),
            ..self
        }
    }

    pub(super) const fn exp_tables(&self) -> &ExpTables {
        &self.exp_tables
    }

    /// Builds the circuit of segment `index`. `model` must be the statement's model.
    ///
    /// # Errors
    /// [`VerifyError::Input`] for a segment that the model does not have, [`VerifyError::Circuit`].
    pub fn segment_circuit(
        &self,
        model: &Registered,
        index: usize,
    ) -> Result<Circuit, VerifyError> {
        self.build_segment(model, index, MaskStorage::Circuit)
    }

    pub(super) fn build_segment(
        &self,
        model: &Registered,
        index: usize,
        masks: MaskStorage,
    ) -> Result<Circuit, VerifyError> {
        let segments = model.segments(&self.input).count();
        if index >= segments {
            return Err(missing_segment_error(index, segments));
        }
        let form = model.layer_form_of(self.text());
        let circuit = circuit::build_with_storage(
            &model.descriptor,
            &self.exp_tables,
            self.text(),
            index,
            form,
            masks,
        )?;
        let circuit = if model.tables.is_some() {
            for_opening(circuit)
        } else if let Some(block) = model.short_block_of(self.text()) {
            block.shorten_sharing(circuit, &self.short_tables)?.circuit
        } else {
            circuit
        };
        ungrouped::check_sequential(model, self.mode, &circuit)?;
        let functions = self.function_layout(model)?;
        Ok(hiding::add_mask_column(
            model,
            Circuit {
                functions,
                ..circuit
            },
        ))
    }

    /// Builds the circuit of a span.
    ///
    /// # Errors
    /// As [`Self::segment_circuit`].
    pub fn span_circuit(
        &self,
        model: &Registered,
        span: Range<usize>,
    ) -> Result<Circuit, VerifyError> {
        SpanCircuit::merged(model, self, span, MaskStorage::Circuit).map(|span| span.circuit)
    }

    /// Like [`Self::span_circuit`], as the verifier has it: masks and bounds stay in the statement.
    ///
    /// # Errors
    /// As [`Self::segment_circuit`].
    pub fn verified_circuit(
        &self,
        model: &Registered,
        span: &Range<usize>,
    ) -> Result<Circuit, VerifyError> {
        SpanCircuit::build(model, self, span).map(|span| span.circuit)
    }

    /// Returns the circuit of a span for the verifier, from the cache if there is one.
    pub(super) fn cached_span(
        &self,
        model: &Registered,
        span: &Range<usize>,
    ) -> Result<Arc<SpanCircuit>, VerifyError> {
        match &self.cache {
            Some(cache) => cache.span_circuit(model, self, span),
            None => SpanCircuit::build(model, self, span).map(Arc::new),
        }
    }

    /// Returns the layout of the function tables if they are committed. The first call builds a
    /// small instance of every circuit of the model.
    fn function_layout(
        &self,
        model: &Registered,
    ) -> Result<Option<Arc<FunctionLayout>>, VerifyError> {
        let cached = self.function_layout.get().cloned();
        if model.tables.is_none() || cached.is_some() {
            return Ok(cached);
        }
        let layout = Arc::new(FunctionLayout::of_model(
            &model.descriptor,
            &self.exp_tables,
        )?);
        Ok(Some(self.function_layout.get_or_init(|| layout).clone()))
    }
}

impl StatementView for LazyStatement {
    fn input(&self) -> &PublicInput {
        &self.input
    }

    fn mode(&self) -> u8 {
        self.mode as u8
    }

    fn model_id(&self) -> &Digest {
        &self.model_id
    }

    fn circuit(&self, model: &Registered, index: usize) -> Result<Cow<'_, Circuit>, VerifyError> {
        self.segment_circuit(model, index).map(Cow::Owned)
    }

    fn link(&self) -> Option<&Link> {
        self.link.as_ref()
    }
}

/// The statement of one proof with all its circuits.
#[derive(Debug)]
pub struct Statement {
    /// Public input and claimed output.
    pub input: PublicInput,
    /// One circuit per segment.
    pub circuits: Vec<Circuit>,
    /// Weight-binding mode.
    pub mode: u8,
    /// Model id.
    pub model_id: Digest,
}

impl Statement {
    /// Checks the public input against the model and builds the circuits.
    ///
    /// # Errors
    /// [`VerifyError::Input`], [`VerifyError::Statement`] for an unknown mode,
    /// [`VerifyError::Circuit`].
    pub fn new<S: HashSuite>(
        model: &Registered,
        input: PublicInput,
        mode: u8,
    ) -> Result<Self, VerifyError> {
        Self::build_all(model, LazyStatement::new::<S>(model, input, mode)?)
    }

    /// Like [`Self::new`], under the suite that the model is registered for.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn for_registered_suite(
        model: &Registered,
        input: PublicInput,
        mode: u8,
    ) -> Result<Self, VerifyError> {
        Self::build_all(
            model,
            LazyStatement::for_registered_suite(model, input, mode)?,
        )
    }

    fn build_all(model: &Registered, lazy: LazyStatement) -> Result<Self, VerifyError> {
        let mode = lazy.mode as u8;
        let build = |index| lazy.circuit(model, index).map(Cow::into_owned);
        let circuits = (0..model.segments(&lazy.input).count())
            .map(build)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            input: lazy.input,
            circuits,
            mode,
            model_id: lazy.model_id,
        })
    }
}

impl StatementView for Statement {
    fn input(&self) -> &PublicInput {
        &self.input
    }

    fn mode(&self) -> u8 {
        self.mode
    }

    fn model_id(&self) -> &Digest {
        &self.model_id
    }

    fn circuit(&self, _: &Registered, index: usize) -> Result<Cow<'_, Circuit>, VerifyError> {
        self.circuits
            .get(index)
            .map(Cow::Borrowed)
            .ok_or_else(|| missing_segment_error(index, self.circuits.len()))
    }
}

fn missing_segment_error(index: usize, segments: usize) -> VerifyError {
    VerifyError::Input(format!(
        "no segment {index} in a model of {segments} segments"
    ))
}

/// Checks that the model supports the ids, sequences and token lists of a public input. If so, its
/// circuits can be built, whatever sums an encoder claims.
///
/// # Errors
/// [`VerifyError::Input`] for an id outside the vocabulary, invalid or overlong sequences,
/// unsupported sampling, a partly hidden text or invalid token lists.
pub fn check_input(decoder: &Descriptor, input: &PublicInput) -> Result<(), VerifyError> {
    check_text(decoder, input.into())
}

/// Like [`check_input`], also for a link of a continued proof.
///
/// # Errors
/// As [`check_input`].
pub fn check_text(decoder: &Descriptor, text: Text<'_>) -> Result<(), VerifyError> {
    let input = text.input;
    let reject = |reason: String| Err(VerifyError::Input(reason));
    // A hidden token has the id `HIDDEN_ID`, which lies outside the vocabulary. Only a model with
    // hidden weights can hide text.
    let has_hidden_weights = decoder
        .int16()
        .is_some_and(|decoder| decoder.hidden_weights);
    if let Some(id) = input
        .ids
        .iter()
        .find(|&&id| !(decoder.accepts_id(id) || (has_hidden_weights && id == HIDDEN_ID)))
    {
        return reject(format!(
            "token id {id} is outside the vocabulary of {}",
            decoder.vocab()
        ));
    }
    // Positions start again in each sequence, so the context length bounds the longest one, and not
    // their sum.
    let longest = match decoder {
        Descriptor::Encoder(_) if !input.sequences.is_empty() => {
            return reject("an encoder takes one text, not sequences".to_owned());
        }
        Descriptor::Encoder(_) => input.ids.len(),
        Descriptor::Int8(_) | Descriptor::Int16(_) => check_sequences(input)?,
    };
    if input.sequences.len() > DeltaRule::MAX_SEQUENCES
        && decoder.int16().is_some_and(|model| model.is_hybrid())
    {
        return reject(format!(
            "{} sequences in one proof; a model with a recurrent state takes up to {}",
            input.sequences.len(),
            DeltaRule::MAX_SEQUENCES
        ));
    }
    check_prefix(decoder, text)?;
    check_sampling(decoder, input)?;
    check_hidden_parts(input)?;
    if longest > decoder.positions() as usize {
        return reject(format!(
            "a sequence of {longest} tokens; this model takes up to {}",
            decoder.positions()
        ));
    }
    check_token_count(input, decoder.max_long_tokens())?;
    let generated: u64 = input
        .sequences
        .iter()
        .map(|s| u64::from(s.completion))
        .sum();
    if generated > decoder.max_tokens() as u64 {
        return reject(format!(
            "{generated} generated tokens in one proof; the limit is {}",
            decoder.max_tokens()
        ));
    }
    Ok(decoder
        .int16()
        .map_or(Ok(()), |model| lists::check_text(model, text))?)
}

fn check_token_count(input: &PublicInput, limit: usize) -> Result<(), VerifyError> {
    if (1..=limit).contains(&input.tokens()) {
        return Ok(());
    }
    Err(VerifyError::Input(format!(
        "{} tokens in one proof; the allowed range is 1 to {limit}",
        input.tokens()
    )))
}

impl From<ListsError> for VerifyError {
    fn from(error: ListsError) -> Self {
        Self::Input(error.to_string())
    }
}

/// Checks that each prompt and completion is either fully hidden or fully public. The prompt of a
/// sampled answer must be public, because the sampling noise is derived from it.
fn check_hidden_parts(input: &PublicInput) -> Result<(), VerifyError> {
    let reject = |reason: &str| Err(VerifyError::Input(reason.to_owned()));
    let mut ids = input.ids.iter();
    for sequence in &input.sequences {
        let count_hidden = |tokens: u32| {
            ids.by_ref()
                .take(tokens as usize)
                .filter(|&&id| id == HIDDEN_ID)
                .count() as u32
        };
        let [hidden_prompt, hidden_completion] =
            [sequence.prompt, sequence.completion].map(count_hidden);
        if ![0, sequence.prompt].contains(&hidden_prompt)
            || ![0, sequence.completion].contains(&hidden_completion)
        {
            return reject("a prompt or a completion is hidden in part");
        }
        if hidden_prompt > 0 && sequence.sampling.is_some() {
            return reject(
                "an answer is sampled, but its prompt is hidden: the random draws follow from the \
                 prompt, which must be public",
            );
        }
    }
    Ok(())
}

/// Checks that sampling is used only with a model whose logit scale is registered, and only with
/// parameters that its head can represent.
fn check_sampling(descriptor: &Descriptor, input: &PublicInput) -> Result<(), VerifyError> {
    let fraction = descriptor.logit_fraction();
    for sampling in input
        .sequences
        .iter()
        .filter_map(|sequence| sequence.sampling)
    {
        let Some(fraction) = fraction else {
            return Err(VerifyError::Input(
                "an answer is sampled, but this model was registered for greedy answers only"
                    .to_owned(),
            ));
        };
        if !sampling.fits(fraction) {
            return Err(VerifyError::Input(format!(
                "an answer is sampled with parameters that this model does not support \
                 ({sampling})"
            )));
        }
    }
    Ok(())
}

/// Checks that an encoder claims one bounded sum per channel, and that the token lists of an int16
/// decoder agree with its truncated answers.
fn check_output(descriptor: &Descriptor, text: Text<'_>) -> Result<(), VerifyError> {
    let input = text.input;
    let width = match descriptor {
        Descriptor::Encoder(_) => descriptor.width() as usize,
        Descriptor::Int8(_) => 0,
        Descriptor::Int16(model) => return Ok(lists::check_text_choices(model, text)?),
    };
    if input.output.len() != width {
        return Err(VerifyError::Input(format!(
            "{} output channels; the model has {width}",
            input.output.len()
        )));
    }
    // An output sums one signed 16-bit value per token. Its magnitude is at most `tokens·2^15`,
    // below half of the modulus `p = 2^31 - 1`, so equality mod p is equality.
    let bound = (input.ids.len() as u64).saturating_mul(1 << 15);
    // unsigned_abs: |i64::MIN| does not fit i64, and 2^63 = 2 mod p would pass for a small value.
    if input.output.iter().any(|v| v.unsigned_abs() > bound) {
        return Err(VerifyError::Input(format!(
            "an output value exceeds {bound}"
        )));
    }
    Ok(())
}

/// Checks that a decoder's prompts and completions are non-empty and cover the ids exactly. Returns
/// the length of the longest sequence.
fn check_sequences(input: &PublicInput) -> Result<usize, VerifyError> {
    if input.sequences.is_empty()
        || input
            .sequences
            .iter()
            .any(|sequence| sequence.prompt == 0 || sequence.completion == 0)
    {
        return Err(VerifyError::Input(
            "every sequence needs a prompt and a completion".to_owned(),
        ));
    }
    if input.sequences.len() > MAX_SEQUENCES {
        return Err(VerifyError::Input(format!(
            "{} sequences in one proof; the allowed range is 1 to {MAX_SEQUENCES}",
            input.sequences.len()
        )));
    }
    let lengths = input
        .sequences
        .iter()
        .map(|sequence| u64::from(sequence.prompt).saturating_add(sequence.completion.into()));
    let (total, longest) = lengths.fold((0u64, 0u64), |(sum, max), n| {
        (sum.saturating_add(n), max.max(n))
    });
    if total != input.ids.len() as u64 {
        return Err(VerifyError::Input(format!(
            "the sequences have {total} tokens in all, but {} ids are given",
            input.ids.len()
        )));
    }
    Ok(usize::try_from(longest).unwrap_or(usize::MAX))
}
