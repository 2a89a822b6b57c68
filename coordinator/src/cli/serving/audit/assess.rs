//! Collects the local inputs for assessing an audit report: the auditor's options, and the models'
//! names, tokenizers and chat templates.

use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, name_of, read_bounded};
use crate::cli::common::output::hex;
use crate::cli::proving::texts::{CompletionEnd, TextDecoder, format_scores};
use crate::cli::proving::verify::{model_warnings, unchecked_scale};
use crate::cli::serving::args::{HistoryArgs, SeedPolicyArgs};
use crate::cli::serving::receipts;
use obelysk_endpoint::audit::{
    Assessment, AuditedModel, CheckedReport, Criteria, DecodedText, KnownHistory, Report, Scope,
    max_pair_tokens,
};
use obelysk_endpoint::checkpoint::LogKey;
use obelysk_endpoint::log::{Body, Kind, Line};
use obelysk_endpoint::receipt::ClientReceipts;
use obelysk_model::embedding::embedding;
use obelysk_protocol::circuit::Sequence;
use obelysk_response::reply::EndTokens;
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_sdk::WarningCode;
use std::collections::BTreeMap;

/// Maximum size of a requests file: a few hundred thousand requests, all of which are held in
/// memory.
const MAX_REQUESTS_BYTES: u64 = 256 << 20;
/// Number of embedding components shown on the HTML page.
const SHOWN_COMPONENTS: usize = 8;

/// Assesses audit reports for a set of models.
pub(crate) struct Assessor<'a> {
    criteria: Criteria,
    /// Each model with its text decoder, keyed by the model id in hexadecimal.
    decoders: BTreeMap<String, (&'a ModelFolder, TextDecoder)>,
    /// The warning of each model whose logit scale was not checked, by the same key.
    scale_warnings: BTreeMap<String, String>,
    /// Digest of the seed options. It changes whenever they do.
    pub seed_policy_digest: String,
}

impl<'a> Assessor<'a> {
    /// Reads the request files and the models' files.
    ///
    /// # Errors
    /// Fails if a requests file cannot be read.
    pub(crate) fn new(
        home: &Home,
        models: &'a [ModelFolder],
        seeds: &SeedPolicyArgs,
        scope: Scope,
    ) -> Result<Self, Failure> {
        let mut criteria = Criteria::default();
        criteria.scope = scope;
        criteria.allow_seeds = seeds.allow_seeds.map(Into::into).unwrap_or_default();
        let mut digest = blake3::Hasher::new();
        digest.update(&[criteria.allow_seeds as u8]);
        criteria.allow_schemas = seeds.allow_schemas;
        if seeds.allow_schemas {
            digest.update(b"schemas");
        }
        for path in &seeds.requests {
            let bytes = read_bounded(path, MAX_REQUESTS_BYTES)?;
            digest.update(blake3::hash(&bytes).as_bytes());
            if criteria
                .requests
                .add(&bytes)
                .map_err(|reason| Failure::input(format!("{}: {reason}", path.display())))?
                == 0
            {
                criteria.warnings.add(
                    WarningCode::UNMATCHED_REQUEST,
                    format!(
                        "{} has no sampled request with `seed` or `seed_nonce`",
                        path.display()
                    ),
                );
            }
        }
        let mut decoders = BTreeMap::new();
        let mut scale_warnings = BTreeMap::new();
        for model in models {
            let files = ModelFiles::of(model);
            let decoder = TextDecoder::load(&files);
            let mut audited = AuditedModel::default();
            audited.name = name_of(model);
            audited.is_decoder = model.registered.descriptor.generates();
            audited.has_hidden_weights = model.registered.has_hidden_weights();
            audited.vocab = model.registered.descriptor.vocab();
            audited.max_pair_tokens = max_pair_tokens(&model.registered.descriptor);
            let end_tokens = files
                .eos_tokens()
                .ok()
                .filter(|tokens| tokens.covered_by_id);
            audited.end_tokens = end_tokens.map(|tokens| tokens.content).unwrap_or_default();
            audited.tokenizer = decoder.tokenizer().ok().cloned();
            // A template that the model id does not cover could make any messages appear to be the
            // prompt.
            audited.template = files
                .template()
                .ok()
                .flatten()
                .filter(|template| template.covered_by_id)
                .map(|template| template.content);
            if audited.tokenizer.is_none() {
                criteria.warnings.add(
                    WarningCode::UNCHECKED_FILES,
                    format!(
                        "only token ids of {} were checked, and no texts: put the model's own \
                     manifest.json and tokenizer.json beside its registration",
                        audited.name
                    ),
                );
            }
            criteria.warnings.add_all(
                WarningCode::UNCHECKED_WEIGHTS,
                model_warnings(home, model)
                    .iter()
                    .map(|warning| format!("{}: {warning}", audited.name)),
            );
            if let Some(warning) = unchecked_scale(home, model) {
                scale_warnings.insert(hex(&model.id), format!("{}: {warning}", audited.name));
            }
            criteria.models.insert(hex(&model.id), audited);
            decoders.insert(hex(&model.id), (model, decoder));
        }
        Ok(Self {
            criteria,
            decoders,
            scale_warnings,
            seed_policy_digest: digest.finalize().to_string(),
        })
    }

    /// Reads the clients' receipts, which then decide the sample. Returns the states that the log
    /// must extend. `reject` reports an invalid receipt.
    ///
    /// # Errors
    /// Fails if a file cannot be read, a receipt is invalid, or there are receipts but no key.
    pub(crate) fn read_history(
        &mut self,
        args: &HistoryArgs,
        key: Option<&LogKey>,
        reject: &dyn Fn(String) -> Failure,
    ) -> Result<KnownHistory, Failure> {
        let mut history = KnownHistory::default();
        for (size, text) in &args.since {
            let mut root = [0; 32];
            hex::decode_to_slice(text, &mut root).map_err(Failure::input)?;
            history.add_root(*size, root);
        }
        if !args.receipts.is_empty() {
            let key = key.ok_or_else(|| {
                Failure::input(
                    "--receipts needs the log's key: --log-key, or the operator's key.pub",
                )
            })?;
            let receipts = receipts::read(&args.receipts, key, reject)?;
            history.add_receipts(&receipts);
            self.criteria.set_receipts(receipts);
        }
        Ok(history)
    }

    /// Returns the auditor's options and the models' files.
    pub(crate) const fn criteria(&self) -> &Criteria {
        &self.criteria
    }

    /// Returns the clients' receipts, if there are any.
    pub(crate) const fn receipts(&self) -> Option<&ClientReceipts> {
        self.criteria.receipts()
    }

    /// Assesses a report that is not encrypted, given the findings on its proofs.
    pub(crate) fn assess(&self, report: &Report, checked: &CheckedReport) -> Assessment {
        let mut assessment = Assessment::new(
            report,
            &checked.findings,
            &self.criteria,
            &|line, body, ends| self.decode(line, body, ends),
        )
        .with_gaps(checked);
        // Only a tolerance depends on the scale of their model's logits.
        let mut scale_warnings = self.scale_warnings.clone();
        for (answer, entry) in assessment.answers.iter().zip(&report.entries) {
            if let Some((line, _)) = entry.read()
                && answer.gaps.is_some_and(|gaps| !gaps.is_exact())
            {
                assessment.warnings.add_all(
                    WarningCode::UNCHECKED_SCALE,
                    scale_warnings.remove(&line.model_id),
                );
            }
        }
        assessment
    }

    /// Decodes a logged answer into its prompt and completion texts, with any end-of-sequence token
    /// split off. `line` is the entry's metadata, and `body` holds its token ids. Returns `None` if
    /// the model is unknown or the entry cannot be decoded.
    fn decode(&self, line: &Line, body: &Body, ends: &EndTokens) -> Option<DecodedText> {
        let (model, decoder) = self.decoders.get(&line.model_id)?;
        if line.kind == Kind::Embedding && model.registered.descriptor.is_classifier() {
            let result = decoder.classify(&body.sums)?;
            let text = DecodedText::new(decoder.text(&body.ids)?.text, format_scores(&result));
            return Some(text.with_classification(result));
        }
        if line.kind == Kind::Embedding {
            let vector = logged_embedding(model, body)?;
            let text = DecodedText::new(decoder.text(&body.ids)?.text, format_embedding(&vector));
            return Some(text.with_embedding(&vector));
        }
        let sequence = line.sequence();
        // An entry without a proof may state any lengths.
        if sequence.prompt.checked_add(sequence.completion)? as usize != body.ids.len() {
            return None;
        }
        let full_text = decoder.decode_sequences(&body.ids, &[sequence]).pop()?;
        // `Ended` stops at the end-of-sequence token, `CutOff` stops before one, and `GoesOn`
        // continues after one.
        let completion = &body.ids[sequence.prompt as usize..];
        let classify = |eos_ids| CompletionEnd::classify(completion, &ends.ids(eos_ids));
        match Some(decoder.eos_ids())
            .filter(|ids| !ids.is_empty())
            .map(classify)
        {
            Some(CompletionEnd::Ended) => {}
            Some(CompletionEnd::CutOff) => {
                return Some(DecodedText::new(full_text.prompt, full_text.completion).cut_off());
            }
            Some(CompletionEnd::GoesOn) => {
                return Some(DecodedText::new(full_text.prompt, full_text.completion).goes_on());
            }
            None => return Some(DecodedText::new(full_text.prompt, full_text.completion)),
        }
        let before_end = Sequence {
            completion: sequence.completion - 1,
            ..sequence
        };
        let answer = decoder
            .decode_sequences(&body.ids, &[before_end])
            .pop()?
            .completion;
        Some(
            match full_text
                .completion
                .strip_prefix(&answer)
                .map(str::to_owned)
            {
                Some(end_token) => {
                    DecodedText::new(full_text.prompt, answer).with_end_token(end_token)
                }
                None => DecodedText::new(full_text.prompt, full_text.completion)
                    .with_end_token(String::new()),
            },
        )
    }
}

/// Computes an embedding, with the values that the client received.
fn logged_embedding(model: &ModelFolder, body: &Body) -> Option<Vec<f32>> {
    let encoder = model
        .registered
        .descriptor
        .encoder()
        .filter(|_| !body.sums.is_empty())?;
    let settings = ModelFiles::of(model).sentence_settings().ok()?.content;
    // `sums` are the integer outputs that the proof states, from which the vector is computed.
    Some(embedding(
        settings,
        &encoder.output,
        &body.sums,
        body.ids.len(),
    ))
}

/// Formats the first components of an embedding.
fn format_embedding(vector: &[f32]) -> String {
    let shown_components: Vec<String> = vector
        .iter()
        .take(SHOWN_COMPONENTS)
        .map(|value| format!("{value:+.5}"))
        .collect();
    let ellipsis = if vector.len() > SHOWN_COMPONENTS {
        ", …"
    } else {
        ""
    };
    format!(
        "a vector of {} numbers: {}{ellipsis}",
        vector.len(),
        shown_components.join(", ")
    )
}
