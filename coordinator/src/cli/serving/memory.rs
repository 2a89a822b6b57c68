//! Divides the memory of `serve`: sizes its prefix cache, and finds the longest text that it has the
//! memory to generate and prove.

use obelysk_endpoint::{EARLIER_DEFAULT_TOKENS, ServedModel};
use obelysk_model::cuts::{LinkModel, LinkSize};
use obelysk_model::infer::kv_bytes_per_token;
use obelysk_model::validate::segment_memory_bytes;
use obelysk_node::group_memory::largest_item_bytes;
use obelysk_node::prover_engine::largest_item_of;
use obelysk_protocol::circuit::continued::state_cells;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::machine::MemoryBudget;
use obelysk_runtime::proving::chain::node_limits;

/// By default, the prefix caches take the memory divided by this number.
const PREFIX_CACHE_DIVISOR: usize = 8;
/// The rows of the shortest link of a continued proof.
const MIN_LINK_ROWS: usize = 64;

/// The most tokens for which a model has memory.
pub(super) struct MemoryTokens {
    /// If one proof covers the whole text.
    pub whole: usize,
    /// If the text is proved in links.
    pub continued: usize,
}

/// The work that `serve` runs locally, and so needs memory for.
pub(super) struct Workload<'a> {
    /// The decoders that generate in this process.
    pub generating: Vec<&'a ServedModel>,
    pub max_running: usize,
    /// Number of local prover processes, which is 0 if GPUs or a cluster prove, or if nothing is proved.
    pub provers: u32,
}

impl Workload<'_> {
    /// Returns the size of each model's prefix cache, given `--prefix-cache-mb`.
    pub(crate) fn prefix_cache_bytes(&self, megabytes: Option<usize>) -> usize {
        let default = || MemoryBudget::of_node(1).total_bytes() / PREFIX_CACHE_DIVISOR;
        let bytes = megabytes.map_or_else(default, |megabytes| megabytes.saturating_mul(1 << 20));
        bytes / self.generating.len().max(1)
    }

    /// Returns the most tokens for which a model has memory.
    pub(crate) fn max_tokens(&self, model: &ServedModel) -> MemoryTokens {
        let generates_here = self.generating.iter().any(|other| other.name == model.name);
        let kv_bytes = MemoryBudget::of_node(1).reserve_bytes();
        let memory = Memory {
            kv_bytes: generates_here.then(|| kv_bytes / self.max_running.max(1)),
            prover_bytes: (self.provers > 0).then(|| {
                let budget = MemoryBudget::of_node(self.provers);
                budget.total_bytes() - budget.reserve_bytes()
            }),
        };
        let model = &model.registered;
        let node_bytes = MemoryBudget::of_node(self.provers.max(1)).total_bytes();
        MemoryTokens {
            whole: memory.max_tokens(model, model.max_tokens(), proving_bytes),
            continued: memory.max_tokens(model, model.max_text_tokens(), |model, tokens| {
                link_bytes(model, tokens, node_bytes)
            }),
        }
    }
}

/// The memory for one text. A step that another machine runs has none.
struct Memory {
    kv_bytes: Option<usize>,
    prover_bytes: Option<usize>,
}

impl Memory {
    /// Doubles the earlier default for as long as the text fits, up to `limit`.
    fn max_tokens(
        &self,
        model: &Registered,
        limit: usize,
        needed_bytes: impl Fn(&Registered, usize) -> Option<usize>,
    ) -> usize {
        let descriptor = &model.descriptor;
        let longest = limit.min(descriptor.positions() as usize);
        let fits = |tokens: usize| {
            let kv_bytes = tokens * kv_bytes_per_token(descriptor);
            self.kv_bytes.is_none_or(|bytes| kv_bytes <= bytes)
                && self.prover_bytes.is_none_or(|bytes| {
                    needed_bytes(model, tokens).is_some_and(|needed| needed <= bytes)
                })
        };
        let mut tokens = EARLIER_DEFAULT_TOKENS;
        while tokens < longest && fits(longest.min(2 * tokens)) {
            tokens = longest.min(2 * tokens);
        }
        tokens
    }
}

/// Estimates the memory with which a local process proves any text of this length in links: that of the
/// last link, and the states of the text and of its parent. Returns `None` if even the
/// shortest link exceeds what a link may use.
fn link_bytes(model: &Registered, tokens: usize, node_bytes: usize) -> Option<usize> {
    let rows = tokens.saturating_sub(MIN_LINK_ROWS)..tokens;
    let shortest = LinkSize::new(LinkModel::new(model).ok()?, &rows, MIN_LINK_ROWS);
    let limit = node_limits(node_bytes as u64).memory_bytes;
    let decoder = model.descriptor.int16()?;
    let cells = (0..decoder.layers.len()).map(|layer| state_cells(decoder, layer, tokens));
    let states = usize::try_from(2 * size_of::<i16>() as u64 * cells.sum::<u64>()).ok()?;
    let limit = usize::try_from(limit)
        .ok()
        .filter(|_| shortest.memory_bytes <= limit)?;
    Some(limit.saturating_add(states))
}

/// Estimates the memory with which a local process proves any text of this length. Returns `None` if
/// it cannot.
fn proving_bytes(model: &Registered, tokens: usize) -> Option<usize> {
    let generated = model.descriptor.max_tokens();
    if tokens <= generated {
        return Some(largest_item_of(model, tokens));
    }
    // Without layer groups, a long text's hidden states need the store of a real coordinator.
    if !model.is_grouped() {
        return None;
    }
    let input = PublicInput {
        ids: vec![0; tokens],
        sequences: vec![Sequence::greedy(
            (tokens - generated) as u32,
            generated as u32,
        )],
        output: Vec::new(),
    };
    let segments = segment_memory_bytes(&model.descriptor, &input).ok()?;
    usize::try_from(largest_item_bytes(
        model,
        tokens,
        segments.into_iter().max()?,
    ))
    .ok()
}
