//! Derives from a model's shape and a text's length everything that does not depend on the fleet.

use super::JobArgs;
use super::workload::Workload;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::model::register::LayoutRequest;
use crate::cli::model::validate::layout::whole_outline;
use crate::cli::tools::bench::layout::{self, LayoutArgs};
use obelysk_cuda::budget::ModelMemory;
use obelysk_model::import::ModelConfig;
use obelysk_model::preset::{self, Preset};
use obelysk_model::random_model::RandomModel;
use obelysk_model::validate::internal::{ProofSize, Run};
use obelysk_model::validate::preset_config;
use obelysk_node::resources::node_memory_for_size;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::passes::MAX_LONG_TOKENS;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::register::needs::{self, RegistrationNeeds};
use std::fmt;

/// The preset whose architecture a list of dimensions has.
const LLAMA: &str = "llama3-8b";

/// One answer of one model.
pub struct Job<'a> {
    pub args: &'a JobArgs,
    /// The registration that the model would get, with roots that commit to nothing.
    pub model: Registered,
    pub workload: Workload,
    pub gpu_memory: ModelMemory,
    /// The host memory that one node needs.
    pub node_memory_bytes: u64,
    pub registration: RegistrationNeeds,
    /// The model's context length, if it is known.
    pub context_tokens: Option<u64>,
    /// The run whose first step this answer is, if one was asked for.
    pub run: Option<Run>,
}

impl<'a> Job<'a> {
    pub fn new(home: &Home, args: &'a JobArgs, layout: LayoutArgs) -> Result<Self, Failure> {
        let rows = (args.prompt_tokens + args.max_tokens - 1) as usize;
        if rows > MAX_LONG_TOKENS {
            return Err(Failure::input(format!(
                "estimates cover texts of up to {MAX_LONG_TOKENS} tokens: lower --prompt-tokens or \
                 --max-tokens"
            )));
        }
        let sequence = Sequence::greedy(args.prompt_tokens, args.max_tokens);
        let run = args.steps.run(sequence)?;
        let tokens = run.as_ref().map_or(rows, |run| run.last().tokens()) + 1;
        let shape = layout::parse_shape(&args.shape, args.layers)?;
        let named = preset::named(&args.shape).ok();
        let preset = Preset {
            layers: shape.layers.into(),
            width: shape.width.into(),
            heads: shape.heads.into(),
            kv_heads: shape.kv_heads.into(),
            head_dim: shape.head_dim.into(),
            ffn: shape.ffn.into(),
            vocab: shape.vocab.into(),
            ..named.clone().map_or_else(|| preset::named(LLAMA), Ok)?
        };
        let mut config = preset_config(&preset);
        config.positions = config.positions.max(tokens);
        let model = if named.is_some() {
            let recipe = home.defaults().recipe;
            let outline = whole_outline(&ModelConfig::Decoder(config.clone()), recipe)?;
            LayoutRequest::new(&layout.options(), recipe)?
                .resolve(outline, config.layers)?
                .blank_registration()?
        } else {
            // This is the model of `bench scale`. No weight is generated, so any seed will do.
            let source = RandomModel::int16(&shape, 0).with_context(tokens as u32);
            layout.blank_registration(home, &source)?
        };
        let workload = Workload::new(&model, sequence, 1)?;
        let units = Groups::from_sizes(workload.units.iter().map(|unit| unit.segments.len()))
            .ok_or_else(|| Failure::input("the model has no segments"))?;
        Ok(Self {
            args,
            gpu_memory: ModelMemory::for_input(&model.descriptor, &units, &workload.input)
                .code(Code::Input)?,
            node_memory_bytes: node_memory_for_size(&model, ProofSize::of(&workload.input))
                .code(Code::Input)?,
            registration: needs::estimate(&config, &model)?,
            context_tokens: preset.positions,
            run,
            model,
            workload,
        })
    }

    /// Returns the number of tokens that pass through the model, which the last one does not.
    pub fn rows(&self) -> usize {
        self.workload.input.tokens()
    }

    /// Like [`Self::rows`], for the last step of the run.
    pub fn longest_rows(&self) -> usize {
        (self.run.as_ref()).map_or(self.rows(), |run| run.last().tokens())
    }
}

impl fmt::Display for Job<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let args = self.args;
        write!(
            f,
            "{}, {} + {} tokens",
            args.shape, args.prompt_tokens, args.max_tokens
        )
    }
}
