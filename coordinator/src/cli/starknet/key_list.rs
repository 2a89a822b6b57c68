//! Finds the key list that a command needs, and implements `chain register-list`.

use super::chain::{TERMINAL, chain_failure};
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, read_bounded};
use crate::cli::common::output::{Out, hex};
use crate::cli::model::register;
use crate::cli::proving::compress::report_rejection;
use clap::{Args, value_parser};
use obelysk_gates::compressed::{DEFAULT_LIST_TOKENS, KeyList};
use obelysk_sdk::Model;
use obelysk_starknet::Felt;
use obelysk_starknet::command::{PayArgs, Report, answers, felt};
use obelysk_starknet::release::ANSWERS_ADDRESS;
use std::path::PathBuf;

/// A list of every class has under 2 KB.
const MAX_LIST_BYTES: u64 = 1 << 16;

/// Options that select one of a model's key lists.
#[derive(Args, Debug)]
pub(crate) struct KeyListArgs {
    /// Use the key list that covers prompts and answers of up to this many tokens together. It is derived,
    /// which takes minutes, unless it is cached or the model is known.
    #[arg(long, value_name = "N", default_value_t = DEFAULT_LIST_TOKENS, value_parser = value_parser!(u32).range(1..=4096))]
    max_tokens: u32,
    /// Use this file from `chain key --out` instead. Its author could forge answers.
    #[arg(long, value_name = "FILE", conflicts_with = "max_tokens")]
    key_list: Option<PathBuf>,
}

/// Arguments of `chain register-list`.
#[derive(Args, Debug)]
pub(crate) struct RegisterListArgs {
    /// A registered model's name or folder, or a preset or hf:OWNER/NAME.
    #[arg(long)]
    model: String,
    #[command(flatten)]
    list: KeyListArgs,
    /// Address of the Answers contract.
    #[arg(long, value_name = "HEX", value_parser = felt, default_value = ANSWERS_ADDRESS)]
    answers: Felt,
    #[command(flatten)]
    pub pay: PayArgs,
}

impl KeyListArgs {
    pub(crate) fn find(&self, out: &Out, model: &Model) -> Result<KeyList, Failure> {
        let Some(path) = &self.key_list else {
            return (model.key_list(self.max_tokens)).map_err(|error| report_rejection(out, error));
        };
        let list = KeyList::read(&read_bounded(path, MAX_LIST_BYTES)?)?;
        require_model(list, model)
    }
}

/// Opens a model for its key list. Only a preset or `hf:` name without a known id is downloaded and
/// registered.
pub(super) fn open_model(out: &Out, home: &Home, model: &str) -> Result<Model, Failure> {
    register::with_advice(home, model, || home.sdk(out).open_for_verifying(model))
}

/// Returns the list if it is this model's.
pub(crate) fn require_model(list: KeyList, model: &Model) -> Result<KeyList, Failure> {
    if list.model_id() == model.id() {
        return Ok(list);
    }
    Err(Failure::input(format!(
        "the key list is for model {}, not {}: give that one as --model",
        hex(&list.model_id()),
        hex(&model.id())
    )))
}

/// Runs `chain register-list`.
pub(crate) fn register(out: &Out, home: &Home, args: &RegisterListArgs) -> Result<Report, Failure> {
    let runtime = runtime()?;
    let failed = |error| chain_failure(out, error);
    // Deriving takes minutes, so the account and the contract are checked first.
    let sender =
        (runtime.block_on(TERMINAL.scope(args.pay.sender(home.root())))).map_err(failed)?;
    (runtime.block_on(answers::verifier(&sender.chain, args.answers))).map_err(failed)?;
    let list = (args.list).find(out, &open_model(out, home, &args.model)?)?;
    let sending = answers::register_list(&sender, args.pay.fee, args.answers, &list);
    runtime.block_on(TERMINAL.attach(sending)).map_err(failed)
}
