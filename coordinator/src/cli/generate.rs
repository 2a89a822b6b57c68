//! Prompts in, completed sequences out: what `generate` prints and `prove` proves for decoders.

use super::args::GenerateArgs;
use super::batch::Ignored;
use super::endpoint::entries;
use super::exit::Failure;
use super::home::Home;
use super::listed::{ListedError, ListedFiles};
use super::output::{Out, hex};
use super::prompts::{Prompt, PromptSource, Prompts, Refused, prompts};
use super::remote::{self, GenerateOn, Remote};
use super::texts::{End, Texts, parts};
use super::token_ids;
use obelysk_endpoint::log::Answer;
use obelysk_endpoint::{Drawn, ProofId, random};
use obelysk_model::infer::draw_batch;
use obelysk_model::{StoredModel, WeightSource};
use obelysk_node::ModelFolder;
use obelysk_node::identity::FolderLock;
use obelysk_node::service::generate::{Prompt as RemotePrompt, Request};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{Sampling, Sequence};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;

/// Prompts with their completions.
#[derive(Debug, Default)]
pub struct Generated {
    /// All tokens: prompt and completion, sequence after sequence.
    pub ids: Vec<u32>,
    /// How they are cut.
    pub sequences: Vec<Sequence>,
    /// What was asked for each.
    pub asked: Vec<Value>,
    /// Where each stands in a batch.
    pub lines: Vec<usize>,
    /// Lines of a batch that were left out.
    pub refused: Vec<Refused>,
    /// Keys of a batch that were passed over.
    pub ignored: Vec<Ignored>,
}

impl Generated {
    /// Writes the ids of the completions, one list a line in the order of the batch, and an empty one for each that was left out.
    ///
    /// # Errors
    /// A file that cannot be written.
    pub fn write_ids(&self, path: &Path) -> Result<(), Failure> {
        let made = self.lines.iter().copied().zip(parts(&self.ids, &self.sequences).map(|(_, completion)| completion));
        let none: &[u32] = &[];
        let lists: BTreeMap<usize, &[u32]> = made.chain(self.refused.iter().map(|refused| (refused.line, none))).collect();
        token_ids::write(path, lists.into_values())
    }
}

/// Runs `generate`.
pub fn run(out: &Out, home: &Home, args: &GenerateArgs) -> Result<(), Failure> {
    // Before any work: a server may have the folder.
    let _alone = args.log.as_deref().map(FolderLock::take).transpose()?;
    let remote = Remote::new(home, args.coordinator.as_deref(), args.client.as_deref(), GenerateOn::Cluster)?;
    let model = remote::open_model(out, home, remote.as_ref(), &args.model)?;
    let made = generate(out, &model, &PromptSource::try_from(args)?, remote.as_ref())?;
    args.completions.ids_out.iter().try_for_each(|path| made.write_ids(path))?;
    let texts = Texts::of(&ListedFiles::of(&model));
    texts.remark().iter().for_each(|remark| out.note(remark));
    args.log.iter().try_for_each(|folder| log(folder, &model, &made, &texts))?;
    out.json(&serde_json::json!({
        "model_id": hex(&model.id), "ids": made.ids, "sequences": pairs(&made.sequences), "sampling": draws(&made.sequences),
        "texts": texts.of_sequences(&made.ids, &made.sequences), "ends": texts.ends(&made.ids, &made.sequences), "refused": made.refused,
        "ignored": made.ignored,
    }));
    texts.print(out, &made.ids, &made.sequences);
    args.log.iter().for_each(|folder| out.field("log", folder.join(entries::FOLDER).display()));
    Ok(())
}

/// Writes the answers behind those that a folder's log has.
fn log(folder: &Path, model: &ModelFolder, made: &Generated, texts: &Texts) -> Result<(), Failure> {
    let (spelled, ends) = (texts.of_sequences(&made.ids, &made.sequences), texts.ends(&made.ids, &made.sequences));
    let mut answers = Vec::new();
    for (i, ((prompt, completion), sequence)) in parts(&made.ids, &made.sequences).zip(&made.sequences).enumerate() {
        answers.push(Answer {
            id: ProofId(random().ok_or_else(|| Failure::input("the system has no randomness"))?),
            key: String::new(),
            user: String::new(),
            model: model.id,
            kind: entries::kind(&made.asked[i]),
            ids: [prompt, completion].concat(),
            prompt_tokens: prompt.len(),
            sums: Vec::new(),
            sampling: sequence.sampling,
            finish: entries::finish(ends[i] == Some(End::Ended)),
            // Nobody asked for one; an audit proves what it draws.
            prove: false,
            asked: made.asked[i].clone(),
            text: spelled.get(i).map(|text| text.completion.clone()).unwrap_or_default(),
        });
    }
    entries::append(&folder.join(entries::FOLDER), answers)
}

/// How each completion was drawn; none where it is greedy.
pub fn draws(sequences: &[Sequence]) -> Vec<Option<Drawn>> {
    sequences.iter().map(|s| s.sampling.map(Drawn)).collect()
}

/// Lengths of prompts and completions.
pub fn pairs(sequences: &[Sequence]) -> Vec<[u32; 2]> {
    sequences.iter().map(|s| [s.prompt, s.completion]).collect()
}

/// Completes the prompts with the integer model: here, or on the nodes of `remote` if it generates this model.
pub fn generate(out: &Out, model: &ModelFolder, asked: &PromptSource<'_>, remote: Option<&Remote>) -> Result<Generated, Failure> {
    let d = &model.registered.descriptor;
    if !d.generates() {
        return Err(Failure::input("this model is an encoder: give --text, it has no completions"));
    }
    let Prompts { prompts, refused, ignored } = prompts(out, model, d, asked)?;
    for Ignored { key, lines } in &ignored {
        out.note(&format!("no request has a key {key:?}: passed over in {lines} of the batch"));
    }
    for r in &refused {
        out.note(&format!("line {}: {}; left out", r.line, r.reason));
    }
    if prompts.is_empty() {
        return Err(Failure::input("no line of the batch can be used; correct the lines named above"));
    }
    let rows: usize = prompts.iter().map(|p| p.ids.len() + p.max_tokens - 1).sum();
    let most = d.max_tokens();
    if rows > most {
        let text = format!("prompts and completions need up to {rows} rows, one proof of this model holds {most}");
        return Err(Failure::input(format!("{text}: shorten them, lower --max-tokens, or split the batch")));
    }
    let eos = if asked.ignore_eos { Vec::new() } else { ends(out, model)? };
    let completions = if let Some(remote) = remote.filter(|remote| remote.generates(model)) {
        let prompts = prompts.iter().map(|prompt| RemotePrompt::new(prompt.ids.clone(), prompt.max_tokens, asked.sampling));
        remote.complete(out, model, Request::new(model.id, prompts.collect(), eos))
    } else {
        remote::require_weights(out, model, remote::generation_cache_bytes())?;
        let spinner = out.spinner("generating");
        let completions = complete(model, (d, asked.sampling), &prompts, &eos);
        spinner.finish_and_clear();
        completions
    };
    let mut made = Generated { refused, ignored, lines: prompts.iter().map(|p| p.line).collect(), ..Generated::default() };
    for (prompt, completion) in prompts.iter().zip(completions?) {
        let sequence = Sequence::greedy(prompt.ids.len() as u32, completion.len() as u32);
        made.sequences.push(Sequence { sampling: asked.sampling, ..sequence });
        made.asked.push(prompt.asked.clone());
        made.ids.extend(prompt.ids.iter().chain(&completion));
    }
    Ok(made)
}

/// Completions in order; prompts with one limit share the passes over the weights.
fn complete(
    model: &ModelFolder,
    (d, sampling): (&Descriptor, Option<Sampling>),
    prompts: &[Prompt],
    eos: &[u32],
) -> Result<Vec<Vec<u32>>, Failure> {
    let weights = StoredModel::open(&model.path, remote::generation_cache_bytes())?;
    weights.check_packing()?;
    let mut by_limit: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (i, prompt) in prompts.iter().enumerate() {
        by_limit.entry(prompt.max_tokens).or_default().push(i);
    }
    let mut out = vec![Vec::new(); prompts.len()];
    for (limit, members) in by_limit {
        let ids: Vec<&[u32]> = members.iter().map(|&i| prompts[i].ids.as_slice()).collect();
        for (i, completion) in
            members.into_iter().zip(draw_batch(d, &weights as &dyn WeightSource, (&ids, sampling), limit, eos)?)
        {
            out[i] = completion;
        }
    }
    Ok(out)
}

/// Tokens that end a text. Without one, or where a file of the model is gone, completions are as long as they may be.
fn ends(out: &Out, model: &ModelFolder) -> Result<Vec<u32>, Failure> {
    let (ends, why) = match ListedFiles::of(model).ends() {
        Ok(ends) => (ends.content, "no file of the model names a token that ends a text".to_owned()),
        Err(error @ ListedError::Missing { .. }) => (Vec::new(), error.to_string()),
        Err(error) => return Err(error.into()),
    };
    if ends.is_empty() {
        out.note(&format!("completions go on to --max-tokens: {why}"));
    }
    Ok(ends)
}
