//! Reads the prompts of a command: text, a conversation, token ids, or a batch file of these
//! ([`super::batch`]).
//!
//! All limits are checked before generation starts. Every invalid line of a batch is reported with its
//! number.

use super::batch::{
    self, Batch, Continuation, IgnoredKey, InvalidLine, InvalidLineArgs, Numbering, RequestInput,
};
use super::texts::split_sequences;
use super::token_ids;
use crate::cli::args::{ChatArgs, CompletionArgs, GenerateArgs, ProveArgs, SamplingArgs};
use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use obelysk_endpoint::random;
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::descriptor::{Descriptor, MAX_SEQUENCES};
use obelysk_protocol::circuit::sampling::SEED_LIMIT;
use obelysk_runtime::inference::generate;
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::models::model_folder::ModelFolder;
pub(crate) use obelysk_runtime::text::prompts::{Chat, PromptEncoder};
use obelysk_runtime::text::prompts::{Prompt, validate_prompt};
use obelysk_sdk::{Constraint, Decoding, GivenCompletion, Inference, Request};
use serde_json::{Value, json};
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::path::Path;

impl ChatArgs {
    /// Returns the chat options, or `None` without `--chat`.
    pub(crate) fn to_chat(&self) -> Option<Chat<'_>> {
        self.chat.then_some(Chat {
            system: self.system.as_deref(),
        })
    }
}

/// A valid prompt, with the request that it came from.
pub(crate) struct PromptLine {
    /// The token ids and the token limit.
    pub prompt: Prompt,
    /// The completion, if it is given instead of generated. The token limit is then its length.
    pub completion: Option<Vec<u32>>,
    /// The original request: text, chat messages or token ids.
    pub request: Value,
    /// The line number in the batch file, or 1 for a single prompt.
    pub line: usize,
}

/// The result of reading all prompts of a command.
#[derive(Default)]
pub(crate) struct Prompts {
    /// The valid prompts.
    pub prompts: Vec<PromptLine>,
    /// Lines of the batch file that cannot be used.
    pub skipped: Vec<InvalidLine>,
    /// What the numbers of the lines count.
    numbering: Numbering,
    /// Unknown keys of the batch file that were ignored.
    pub ignored: Vec<IgnoredKey>,
}

impl Prompts {
    /// Returns the request that completes these prompts with the options of `source`.
    pub(crate) fn request(&self, source: &PromptSource<'_>) -> Request {
        let prompts = self.prompts.iter().map(|PromptLine { prompt, .. }| {
            (
                obelysk_sdk::Prompt::Ids(prompt.ids.clone()),
                prompt.max_tokens,
            )
        });
        let request = Request::batch(prompts)
            .ignore_eos(source.ignore_eos)
            .allow_wraparound(source.allows_wraparound)
            .decoding(source.decoding.clone());
        let constraint = source.constraint.iter().cloned();
        constraint.fold(request, Request::constraint)
    }

    /// Returns the line number of each prompt.
    pub(crate) fn line_numbers(&self) -> Vec<usize> {
        self.prompts.iter().map(|prompt| prompt.line).collect()
    }

    /// Writes the token ids of the completions, one list per line in batch order. A skipped request
    /// gets an empty list.
    pub(crate) fn write_ids(&self, inference: &Inference, path: &Path) -> Result<(), Failure> {
        let completions =
            split_sequences(inference.ids(), inference.sequences()).map(|(_, ids)| ids);
        let skipped = self.skipped.iter().map(|skipped| (skipped.line, &[][..]));
        let lists: BTreeMap<usize, &[u32]> = self
            .line_numbers()
            .into_iter()
            .zip(completions)
            .chain(skipped)
            .collect();
        token_ids::write(path, lists.into_values())
    }
}

/// The prompt input and generation options given on the command line.
pub(crate) struct PromptSource<'a> {
    /// A text prompt.
    pub prompt: Option<&'a str>,
    /// A prompt given as token ids.
    pub ids: Option<&'a [u32]>,
    /// A file of requests.
    pub batch: Option<BatchFile<'a>>,
    /// If set, each text prompt is treated as the user message of a conversation.
    pub chat: Option<Chat<'a>>,
    /// Maximum number of tokens to generate per prompt.
    pub max_tokens: usize,
    /// Whether generation continues after an end-of-sequence token.
    pub ignore_eos: bool,
    /// Whether an answer is kept although a value wrapped around.
    pub allows_wraparound: bool,
    /// How tokens are chosen.
    pub decoding: Decoding,
    /// The constraint on each completion.
    pub constraint: Option<Constraint>,
    /// The given completions of a single prompt, or `None` for a command that always generates.
    pub continuations: Option<Vec<Continuation>>,
}

impl PromptSource<'_> {
    /// Refuses a batch with a key that an option overrides. Such a key, like `"temperature": 0`, is
    /// ignored only because it asks for the default.
    fn check_not_overridden(&self, ignored: &[IgnoredKey]) -> Result<(), Failure> {
        let decoding = &self.decoding;
        let others = [
            ("temperature", decoding.sampling().is_some()),
            ("logit_bias", decoding.logit_bias().len() > 0),
            ("response_format", self.constraint.is_some()),
            ("ignore_eos", self.ignore_eos),
        ];
        let others = others
            .into_iter()
            .filter_map(|(key, is_set)| is_set.then_some(key));
        let mut keys = decoding
            .options()
            .map(|(option, _)| option.name())
            .chain(others);
        match keys.find(|key| ignored.iter().any(|it| it.key.eq_ignore_ascii_case(key))) {
            Some(key) => Err(Failure::input(format!(
                "the batch has \"{key}\", which an option of this command would override: remove one of them"
            ))),
            None => Ok(()),
        }
    }
}

/// A batch file of requests and the options for reading it.
#[derive(Clone, Copy)]
pub(crate) struct BatchFile<'a> {
    /// The file's path.
    pub path: &'a Path,
    /// What happens to an unusable line.
    pub invalid_lines: InvalidLineArgs,
    /// Maximum number of requests in the file.
    pub max_requests: usize,
}

/// Returns the sampling parameters from the arguments, or `None` for greedy decoding. Picks a
/// random seed if none is given.
///
/// # Errors
/// Fails if a seed is needed and the system's random number generator is unavailable.
fn sampling_from_args(args: &SamplingArgs) -> Result<Option<Sampling>, Failure> {
    let Some(temperature) = args.temperature.filter(|&temperature| temperature > 0) else {
        return Ok(None);
    };
    let random = || random().map(|bytes| u64::from_le_bytes(bytes) % SEED_LIMIT);
    let seed = args.seed.or_else(random).ok_or_else(|| {
        Failure::input("the system's random number generator is unavailable: pass --seed")
    })?;
    Ok(Some(Sampling { temperature, seed }))
}

impl CompletionArgs {
    /// Returns whether an option, a bias or a constraint decides the tokens.
    pub(crate) fn has_options(&self) -> Result<bool, Failure> {
        Ok(!self.decoding.parse()?.is_plain() || self.constraint.is_given())
    }

    /// Returns the whole decoding, with a random seed if a sampled one has none.
    fn decoding(&self) -> Result<Decoding, Failure> {
        let sampling = sampling_from_args(&self.sampling)?;
        Ok(self.decoding.parse()?.with_sampling(sampling))
    }
}

impl<'a> TryFrom<&'a ProveArgs> for PromptSource<'a> {
    type Error = Failure;

    fn try_from(args: &'a ProveArgs) -> Result<Self, Failure> {
        let prompt = args.prompt.as_deref();
        let ids = args.ids.as_deref();
        let chat = args.chat.to_chat();
        let max_tokens = args.completions.max_tokens;
        let ignore_eos = args.completions.ignore_eos;
        let decoding = (args.completions.decoding()?).with_top_logprobs(args.served.logprobs);
        let constraint = args.completions.constraint.parse()?;
        let batch = args.batch.as_deref().map(|path| BatchFile {
            path,
            invalid_lines: args.invalid_lines,
            max_requests: MAX_SEQUENCES,
        });
        Ok(Self {
            prompt,
            ids,
            batch,
            chat,
            max_tokens,
            ignore_eos,
            allows_wraparound: args.completions.allow_wraparound,
            decoding,
            constraint,
            continuations: Some(args.served.continuations()?),
        })
    }
}

impl<'a> TryFrom<&'a GenerateArgs> for PromptSource<'a> {
    type Error = Failure;

    fn try_from(args: &'a GenerateArgs) -> Result<Self, Failure> {
        let prompt = args.prompt.as_deref();
        let ids = args.ids.as_deref();
        let chat = args.chat.to_chat();
        let max_tokens = args.completions.max_tokens;
        let ignore_eos = args.completions.ignore_eos;
        let decoding = args.completions.decoding()?;
        let constraint = args.completions.constraint.parse()?;
        let batch = args.batch.as_deref().map(|path| BatchFile {
            path,
            invalid_lines: args.invalid_lines,
            max_requests: batch::MAX_REQUESTS,
        });
        Ok(Self {
            prompt,
            ids,
            batch,
            chat,
            max_tokens,
            ignore_eos,
            allows_wraparound: args.completions.allow_wraparound,
            decoding,
            constraint,
            continuations: None,
        })
    }
}

/// Selects whether the row limit of one proof (a row is one token) applies to the whole batch or to
/// each prompt.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProofScope {
    /// All sequences must fit into one proof together.
    OneProof,
    /// Each sequence must fit into a proof of its own, so that an audit can prove any of them.
    ProofPerPrompt,
    /// The only sequence must fit into a continued proof.
    Chain,
}

/// Reads the prompts, and reports the lines of a batch that are skipped.
pub(crate) fn usable_prompts(
    out: &Out,
    model: &ModelFolder,
    source: &PromptSource<'_>,
    scope: ProofScope,
) -> Result<Prompts, Failure> {
    let descriptor = &model.registered.descriptor;
    generate::require_decoder(model)?;
    let mut parsed = read_prompts(out, model, descriptor, source)?;
    let has_proof_per_prompt = scope == ProofScope::ProofPerPrompt && source.batch.is_some();
    if has_proof_per_prompt {
        parsed.prompts.retain(|line| {
            let Err(error) = generate::require_one_proof(model, [&line.prompt]) else {
                return true;
            };
            // The error's own advice is for a whole batch.
            let error = error.to_string();
            let cause = error.split(':').next().unwrap_or_default();
            let reason = format!("{cause}: shorten the prompt or lower its max_tokens");
            parsed
                .skipped
                .push(parsed.numbering.invalid(line.line, reason));
            false
        });
        parsed.skipped.sort_by_key(|skipped| skipped.line);
    }
    note_ignored(out, &parsed.ignored);
    if let Some(file) = source.batch {
        file.invalid_lines
            .report(out, &parsed.skipped, parsed.prompts.len())?;
    }
    if scope == ProofScope::Chain {
        generate::require_one_chain(&model.registered.descriptor, &parsed.prompts[0].prompt)?;
    } else if !has_proof_per_prompt {
        generate::require_one_proof(model, parsed.prompts.iter().map(|line| &line.prompt))?;
    }
    Ok(parsed)
}

/// Reads and validates all prompts, and collects the unusable lines of a batch. The tokenizer is
/// loaded only when a text prompt needs it.
fn read_prompts(
    out: &Out,
    model: &ModelFolder,
    descriptor: &Descriptor,
    source: &PromptSource<'_>,
) -> Result<Prompts, Failure> {
    let files = ModelFiles::of(model);
    let encoder_cell = OnceCell::new();
    let encoder = || {
        encoder_cell
            .get_or_init(|| {
                PromptEncoder::open(&files).map(|encoder| encoder.for_model(descriptor))
            })
            .as_ref()
            .map_err(|error| Failure::input(format!("{error}; or give token ids with --ids")))
    };
    let single_prompt = |request, ids| {
        let encoded = EncodedRequest {
            request,
            ids,
            max_tokens: source.max_tokens,
            continuations: source.continuations.clone().unwrap_or_default(),
        };
        Ok(Prompts {
            prompts: encoded.into_lines(descriptor, &encoder, 1)?,
            ..Prompts::default()
        })
    };
    let result = match (source.batch, source.prompt, source.ids) {
        (Some(file), ..) => encode_batch(
            out,
            descriptor,
            &encoder,
            batch::read(out, file.path, file.max_requests)?,
            source,
        ),
        (None, Some(prompt), _) => single_prompt(
            request_json(prompt, source.chat),
            encoder()?.encode_prompt(prompt, source.chat)?,
        ),
        (None, None, Some(_)) if source.chat.is_some() => Err(ids_with_chat_error()),
        (None, None, Some(ids)) => single_prompt(json!(ids), ids.to_vec()),
        (None, None, None) => Err(Failure::input("give --prompt, --ids or --batch")),
    };
    let warning = encoder_cell
        .get()
        .and_then(|encoder| encoder.as_ref().ok()?.template_warning());
    warning.into_iter().for_each(|warning| out.note(warning));
    result
}

/// A request whose prompt is tokenised.
struct EncodedRequest {
    request: Value,
    ids: Vec<u32>,
    max_tokens: usize,
    continuations: Vec<Continuation>,
}

impl EncodedRequest {
    /// Validates the request. Returns its prompt once for each given completion, or once if it has
    /// none.
    fn into_lines<'r>(
        self,
        descriptor: &Descriptor,
        encoder: &dyn Fn() -> Result<&'r PromptEncoder<'r>, Failure>,
        line: usize,
    ) -> Result<Vec<PromptLine>, Failure> {
        let prompt_line = |completion: Option<Vec<u32>>| {
            let max_tokens = completion.as_ref().map_or(self.max_tokens, Vec::len);
            let prompt = validate_prompt(descriptor, self.ids.clone(), max_tokens)?;
            Ok(PromptLine {
                prompt,
                completion,
                request: self.request.clone(),
                line,
            })
        };
        if self.continuations.is_empty() {
            return Ok(vec![prompt_line(None)?]);
        }
        let given_line = |continuation: &Continuation| {
            let completion = match continuation {
                Continuation::Ids(ids) => ids.clone(),
                Continuation::Text(text) => encoder()?.encode_continuation(&self.ids, text)?,
            };
            GivenCompletion::new(self.ids.clone(), completion.clone()).check(descriptor)?;
            prompt_line(Some(completion))
        };
        self.continuations.iter().map(given_line).collect()
    }
}

fn ids_with_chat_error() -> Failure {
    Failure::input(
        "token ids cannot be used with a chat template: give the text with --prompt, or remove \
         --chat",
    )
}

fn encode_batch<'r>(
    out: &Out,
    descriptor: &Descriptor,
    encoder: &dyn Fn() -> Result<&'r PromptEncoder<'r>, Failure>,
    batch: Batch,
    source: &PromptSource<'_>,
) -> Result<Prompts, Failure> {
    if source.chat.is_some() {
        // A missing template affects every line, so fail once up front.
        encoder()?.template()?;
    }
    source.check_not_overridden(&batch.ignored)?;
    let mut parsed = Prompts {
        ignored: batch.ignored,
        numbering: batch.numbering,
        ..Prompts::default()
    };
    let has_continuations = batch.requests.iter().any(|(_, request)| {
        request
            .as_ref()
            .is_ok_and(|request| !request.continuations.is_empty())
    });
    if has_continuations && source.continuations.is_none() {
        out.note("this command generates its own completions, and ignores those in the batch");
    }
    for (line, request) in batch.requests {
        let prompt = request.map_err(Failure::input).and_then(|mut request| {
            if source.continuations.is_none() {
                request.continuations.clear();
            }
            encode_request(
                descriptor,
                encoder,
                request,
                line,
                source.chat,
                source.max_tokens,
            )
        });
        match prompt {
            Ok(lines) => parsed.prompts.extend(lines),
            Err(failure) => parsed
                .skipped
                .push(batch.numbering.invalid(line, failure.error)),
        }
    }
    Ok(parsed)
}

/// Tokenises and validates one request of a batch. Returns its prompt once for each given
/// completion, or once if it has none.
pub(crate) fn encode_request<'r>(
    descriptor: &Descriptor,
    encoder: &dyn Fn() -> Result<&'r PromptEncoder<'r>, Failure>,
    request: batch::Request,
    line: usize,
    chat: Option<Chat<'_>>,
    default_max_tokens: usize,
) -> Result<Vec<PromptLine>, Failure> {
    let (original, ids) = match request.input {
        RequestInput::Ids(_) if chat.is_some() => return Err(ids_with_chat_error()),
        RequestInput::Ids(ids) => (json!(ids), ids),
        RequestInput::Text(text) => (
            request_json(&text, chat),
            encoder()?.encode_prompt(&text, chat)?,
        ),
        RequestInput::Messages(messages) => {
            (json!(messages), encoder()?.encode_conversation(&messages)?)
        }
    };
    let encoded = EncodedRequest {
        request: original,
        ids,
        max_tokens: request.max_tokens.unwrap_or(default_max_tokens),
        continuations: request.continuations,
    };
    encoded.into_lines(descriptor, encoder, line)
}

/// Prints a note for each unknown key of a batch.
pub(crate) fn note_ignored(out: &Out, ignored: &[IgnoredKey]) {
    for IgnoredKey { key, lines } in ignored {
        out.note(&format!(
            "unknown key or column {key:?}: ignored in {lines} of the batch's requests"
        ));
    }
}

/// Returns a text prompt as the inference log stores it: as messages in chat mode, and as a string
/// otherwise.
fn request_json(text: &str, chat: Option<Chat<'_>>) -> Value {
    chat.map_or_else(|| json!(text), |chat| json!(chat.messages(text)))
}
