//! Derives from a model's shape and a text's length everything that does not depend on the fleet.

use super::JobArgs;
use super::model::JobModel;
use super::workload::Workload;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::tools::bench::layout::LayoutArgs;
use obelysk_cuda::budget::ModelMemory;
use obelysk_model::validate::internal::{ProofSize, Run, Step};
use obelysk_node::resources::node_memory_for_size;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::continued::MAX_CONTINUED_TOKENS;
use obelysk_protocol::circuit::descriptor::MAX_TOKENS;
use obelysk_protocol::verifier::continued::check_model;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::register::needs::RegistrationNeeds;
use std::fmt;

/// The rows by which the memory of a link is planned. A prover cuts links to fit its memory, so it
/// needs no more than a short one does.
const PLANNED_LINK_ROWS: u32 = 1024;

/// One answer of one model.
pub(crate) struct Job<'a> {
    pub args: &'a JobArgs,
    /// The registration that the model has, or would get.
    pub model: Registered,
    /// The answer's proof or, if that has links, a proof that is about as large as one of them.
    pub workload: Workload,
    /// The answer, if it is too long for one proof, and so has a continued proof of several links.
    pub links: Option<Step>,
    pub gpu_memory: ModelMemory,
    /// The host memory that one node needs.
    pub node_memory_bytes: u64,
    /// `None` if the model is registered.
    pub registration: Option<RegistrationNeeds>,
    /// The model's context length, if it is known.
    pub context_tokens: Option<u64>,
    /// The run whose first step this answer is, if one was asked for.
    pub run: Option<Run>,
}

impl<'a> Job<'a> {
    pub(crate) fn new(home: &Home, args: &'a JobArgs, layout: LayoutArgs) -> Result<Self, Failure> {
        let rows = (args.prompt_tokens + args.max_tokens - 1) as usize;
        if rows > MAX_CONTINUED_TOKENS {
            return Err(Failure::input(format!(
                "proofs cover texts of up to {MAX_CONTINUED_TOKENS} tokens: lower --prompt-tokens \
                 or --max-tokens"
            )));
        }
        let sequence = Sequence::greedy(args.prompt_tokens, args.max_tokens);
        let run = args.steps.run(sequence)?;
        let longest_rows = run.as_ref().map_or(rows, |run| run.last().tokens());
        let JobModel {
            registered: model,
            registration,
            context_tokens,
        } = JobModel::new(home, args, layout, longest_rows.max(args.other_rows))?;
        if !model.is_grouped() {
            return Err(Failure::input(
                "only a model with two or more layer groups is spread over a fleet: name its \
                 checkpoint or its shape, without --groups 1",
            ));
        }
        let is_too_long = rows > model.max_tokens() || args.max_tokens as usize > MAX_TOKENS;
        // The proof of a model without continued proofs fails, and says why.
        let links = (is_too_long && check_model(&model).is_ok()).then_some(Step {
            sequence,
            inherited_tokens: 0,
        });
        let planned = links.map_or(sequence, |_| Sequence::greedy(1, PLANNED_LINK_ROWS));
        let workload = Workload::new(&model, planned)?;
        let units = Groups::from_sizes(workload.units.iter().map(|unit| unit.segments.len()))
            .ok_or_else(|| Failure::input("the model has no segments"))?;
        Ok(Self {
            args,
            gpu_memory: ModelMemory::for_input(&model.descriptor, &units, &workload.input)
                .code(Code::Input)?,
            node_memory_bytes: node_memory_for_size(&model, ProofSize::of(&workload.input))
                .code(Code::Input)?,
            registration,
            context_tokens,
            run,
            model,
            workload,
            links,
        })
    }

    /// Returns the number of tokens that pass through the model, which the last one does not.
    pub(crate) const fn rows(&self) -> usize {
        (self.args.prompt_tokens + self.args.max_tokens - 1) as usize
    }

    /// Like [`Self::rows`], for the last step of the run.
    pub(crate) fn longest_rows(&self) -> usize {
        (self.run.as_ref()).map_or(self.rows(), |run| run.last().tokens())
    }
}

impl fmt::Display for Job<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let args = self.args;
        write!(
            f,
            "{}, {} + {} tokens",
            args.model.as_ref().unwrap_or(&args.shape),
            args.prompt_tokens,
            args.max_tokens
        )
    }
}
