//! Derives the programs (the segments' circuits as the verifier contract reads them) of a
//! registered model for one input shape.
//!
//! A program must not depend on the token ids, but circuits do. This module builds the circuits for
//! several probe inputs of the shape and compares them. Each difference must match one of the few
//! dependencies that a program can express; any other difference is an error.

use super::lists::{self, CallBudget};
use super::lower::AnnotatedCircuit;
use super::program::{Entries, Program, RowBlock, TableClaim};
use crate::error::ProgramError;
use obelysk_protocol::circuit::descriptor::{Descriptor, MAX_INT8_TOKENS};
use obelysk_protocol::circuit::functions::{Function, FunctionLayout, for_opening};
use obelysk_protocol::circuit::int16::padding_token;
use obelysk_protocol::circuit::segment::{Circuit, PublicColumn};
use obelysk_protocol::circuit::{self, PublicInput, Sequence, exp_tables, segment_count};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::statement::check_input;

/// The shape of an input: the number of token ids, and their division into prompts and completions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    /// An encoder's text with this number of token ids.
    Text(usize),
    /// The lengths of a decoder's prompts and completions.
    Sequences(Vec<Sequence>),
}

impl Shape {
    /// Returns the shape of an input.
    #[must_use]
    pub fn of(input: &PublicInput) -> Self {
        if input.sequences.is_empty() {
            Self::Text(input.ids.len())
        } else {
            Self::Sequences(input.sequences.clone())
        }
    }

    /// Returns the number of token ids.
    #[must_use]
    pub fn ids(&self) -> u64 {
        match self {
            Self::Text(n) => *n as u64,
            Self::Sequences(sequences) => sequences
                .iter()
                .map(|sequence| u64::from(sequence.prompt) + u64::from(sequence.completion))
                .sum(),
        }
    }

    /// Builds an input of this shape with the token `id(i)` at index `i`. The caller must have
    /// bounded the number of ids.
    fn probe_input(&self, id: impl Fn(u64) -> u32) -> PublicInput {
        let sequences = if let Self::Sequences(lengths) = self {
            lengths.clone()
        } else {
            Vec::new()
        };
        PublicInput {
            ids: (0..self.ids()).map(id).collect(),
            sequences,
            output: Vec::new(),
        }
    }
}

/// Maximum number of token ids in a shape, and so in a proof for the contract.
const MAX_IDS: u64 = 2 * MAX_INT8_TOKENS as u64;

/// Returns the program of every segment of a model, in order.
///
/// # Errors
/// [`ProgramError`] if the model does not accept the shape, its weights are hidden, a completion is
/// sampled, a circuit exceeds the program format, or public data depend on the token ids in a way
/// that programs cannot express.
pub fn programs(model: &Registered, shape: &Shape) -> Result<Vec<Program>, ProgramError> {
    let out = derive_programs(model, shape, &|_| None)?;
    // The contract sees only the registered felts, so reject any program that does not decode from
    // them unchanged.
    for (segment, program) in out.iter().enumerate() {
        match program.round_trips() {
            Ok(true) => {}
            Ok(false) => return Err(ProgramError::Unreadable { segment }),
            // Only the parts of such a program are encoded, and they have smaller indices.
            Err(ProgramError::Limit { .. }) if CallBudget::of(model).has_parts => {}
            Err(error) => return Err(error),
        }
    }
    Ok(out)
}

/// Like [`programs`], but faster and only fit for estimates: layers of an int16 decoder with the same
/// window and features all get the program of the first one.
///
/// # Errors
/// As [`programs`].
pub fn approximate_programs(
    model: &Registered,
    shape: &Shape,
) -> Result<Vec<Program>, ProgramError> {
    let layers = model
        .descriptor
        .int16()
        .into_iter()
        .flat_map(|model| &model.layers);
    let kinds: Vec<_> = layers
        .map(|layer| (layer.window, layer.features.clone()))
        .collect();
    // Layer 0 is segment 1.
    derive_programs(model, shape, &|segment| {
        let (kind, earlier) = kinds.get(..segment)?.split_last()?;
        Some(earlier.iter().position(|other| other == kind)? + 1)
    })
}

/// Derives the programs. `substitute` may name an earlier segment whose program a segment copies.
fn derive_programs(
    model: &Registered,
    shape: &Shape,
    substitute: &dyn Fn(usize) -> Option<usize>,
) -> Result<Vec<Program>, ProgramError> {
    let descriptor = &model.descriptor;
    let vocab = model.descriptor.vocab();
    if shape.ids() > MAX_IDS || vocab < 2 {
        let found = shape.ids();
        return Err(ProgramError::Shape(format!(
            "the input has {found} token ids and the vocabulary {vocab} tokens; at most {MAX_IDS} \
             ids and a vocabulary of at least 2 are supported"
        )));
    }
    let ids_with_offset = |offset: u64| move |i: u64| ((i + offset) % u64::from(vocab)) as u32;
    // Two inputs that differ in every token.
    let inputs = [1, 2].map(|offset| shape.probe_input(ids_with_offset(offset)));
    // A third input, with the prompts of the first and the completions of the second.
    let mut mixed_input = inputs[0].clone();
    completion_indices(&mixed_input)
        .into_iter()
        .for_each(|index| mixed_input.ids[index] = inputs[1].ids[index]);
    check_input(descriptor, &inputs[0]).map_err(|e| ProgramError::Shape(e.to_string()))?;
    check_expressible(model, &inputs[0])?;
    let tables = exp_tables();
    let padding_id = descriptor.int16().map_or(0, padding_token);
    let build = |input: &PublicInput, index| {
        circuit::build(descriptor, &tables, input, index).map(for_opening)
    };
    let layout = FunctionLayout::of_model(descriptor, &tables)?;
    let mut out = Vec::new();
    for segment in 0..segment_count(descriptor) {
        if let Some(earlier) = substitute(segment) {
            out.extend_from_within(earlier..=earlier);
            continue;
        }
        let mut probes = Vec::new();
        for input in inputs
            .iter()
            .chain((segment + 1 == segment_count(descriptor)).then_some(&mixed_input))
        {
            probes.push((input.clone(), build(input, segment)?));
        }
        for input in threshold_probes(&probes[0].0, &probes[0].1, descriptor)
            .into_iter()
            .chain(row_block_probes(&probes[0].1, shape, vocab))
        {
            let circuit = build(&input, segment)?;
            probes.push((input, circuit));
        }
        out.push(common_program(
            segment, &probes, &layout, vocab, padding_id,
        )?);
    }
    lists::detach_lists(model, shape, &mut out)?;
    Ok(out)
}

/// Rejects models and inputs whose circuits use features that programs cannot express.
fn check_expressible(model: &Registered, input: &PublicInput) -> Result<(), ProgramError> {
    let refuse = |reason: &str| Err(ProgramError::Contract(reason.to_owned()));
    if model.has_hidden_weights()
        || model
            .descriptor
            .int16()
            .is_some_and(|descriptor| descriptor.hidden_weights)
    {
        return refuse(
            "its weights are hidden, and the contract cannot verify zero-knowledge proofs: \
             register it without --hidden",
        );
    }
    if input
        .sequences
        .iter()
        .any(|sequence| sequence.sampling.is_some())
    {
        return refuse(
            "a completion is sampled, and evaluating the noise on every logit exceeds the gas \
             limit of a transaction: prove without --temperature",
        );
    }
    if input.tokens() > MAX_INT8_TOKENS {
        return refuse(&format!(
            "{} tokens in one proof; the limit is {MAX_INT8_TOKENS}",
            input.tokens()
        ));
    }
    Ok(())
}

/// Returns whether a circuit's token rows span more than one block.
fn has_blocks(circuit: &Circuit) -> bool {
    circuit.tokens > 1 << circuit.token_log
}

/// Returns probe inputs that distinguish any two blocks of rows. Probe `b` encodes bit `b` of each
/// token's index, as the first or the last token of the vocabulary.
fn row_block_probes(circuit: &Circuit, shape: &Shape, vocab: u32) -> Vec<PublicInput> {
    let bits = if has_blocks(circuit) && !circuit.selections.is_empty() {
        shape.ids().ilog2() + 1
    } else {
        0
    };
    (0..bits)
        .map(|bit| shape.probe_input(|index| (index >> bit & 1) as u32 * (vocab - 1)))
        .collect()
}

/// Returns probe inputs that distinguish any two blocks of threshold channels. A threshold column
/// marks, within one block of the vocabulary, the logits that precede each row's target (its
/// claimed next token). The probes' targets are the first token ids of every block but the first.
fn threshold_probes(
    input: &PublicInput,
    circuit: &Circuit,
    descriptor: &Descriptor,
) -> Vec<PublicInput> {
    let log = circuit.public.iter().filter_map(|p| match p {
        PublicColumn::Below { log_channels, .. } => Some(*log_channels),
        PublicColumn::Table { .. } | PublicColumn::Keys { .. } | PublicColumn::Noise(_) => None,
    });
    let Some(log) = log.min() else {
        return Vec::new();
    };
    let starts: Vec<u32> = (1u32..)
        .map_while(|b| {
            b.checked_shl(log as u32)
                .filter(|&t| t < descriptor.vocab())
        })
        .collect();
    // Every block of rows must see each of these targets, and the last block may have only one row.
    let rows = if has_blocks(circuit) {
        1
    } else {
        input.checked().len().max(1)
    };
    let probe = |targets: &[u32]| {
        let mut input = input.clone();
        let mut next = targets.iter().cycle();
        for index in completion_indices(&input) {
            if let Some(&target) = next.next() {
                input.ids[index] = target;
            }
        }
        input
    };
    starts.chunks(rows).map(probe).collect()
}

/// Returns the indices of the completion tokens within `input.ids`.
fn completion_indices(input: &PublicInput) -> Vec<usize> {
    let mut offset = 0;
    let completion_range = |sequence: &Sequence| {
        let first = offset + sequence.prompt as usize;
        offset = first + sequence.completion as usize;
        first..offset
    };
    input
        .sequences
        .iter()
        .flat_map(completion_range)
        .filter(|&i| i < input.ids.len())
        .collect()
}

/// Returns the single program that describes the circuits of all probes.
fn common_program(
    segment: usize,
    probes: &[(PublicInput, Circuit)],
    layout: &FunctionLayout,
    vocab: u32,
    padding_id: u32,
) -> Result<Program, ProgramError> {
    let dependency_error = |what| ProgramError::Dependent { segment, what };
    let mut common: Option<Program> = None;
    let selections =
        classify_selections(probes, padding_id).ok_or_else(|| dependency_error("selections"))?;
    let blocks = classify_thresholds(probes, vocab, padding_id)
        .ok_or_else(|| dependency_error("thresholds"))?;
    for (_, circuit) in probes {
        let functions = layout
            .functions_of(circuit)
            .ok_or_else(|| dependency_error("registered functions"))?;
        let tables = functions
            .into_iter()
            .map(|f| table_claim(f, layout))
            .collect();
        let selections = selections.clone();
        let blocks = blocks.clone();
        let program = AnnotatedCircuit {
            selections,
            blocks,
            tables,
            layout,
            circuit,
        }
        .lower()?;
        match &common {
            None => common = Some(program),
            Some(first) => first_difference(first, &program)
                .map_or(Ok(()), |what| Err(dependency_error(what)))?,
        }
    }
    common.ok_or_else(|| dependency_error("all parts"))
}

fn table_claim(function: &Function, layout: &FunctionLayout) -> TableClaim {
    TableClaim {
        first: function.first,
        limbs: function.limbs,
        tiles_log: function.tiles_log(layout.tile_log),
        vars: function.vars,
    }
}

/// Returns the name of the first part in which two programs differ.
fn first_difference(a: &Program, b: &Program) -> Option<&'static str> {
    let comparisons = [
        ("sizes", a.sizes == b.sizes),
        ("columns", a.stack == b.stack),
        ("visible keys", a.mask == b.mask),
        ("parameters", a.params == b.params),
        ("public columns", a.publics == b.publics),
        ("selections", a.selections == b.selections),
        ("matrices", a.matrices == b.matrices),
        ("registered functions", a.tables == b.tables),
        ("products", a.products == b.products),
        ("lookups", a.leaves == b.leaves),
        ("constraints", a.constraints == b.constraints),
        ("relations", a.relations == b.relations),
    ];
    comparisons
        .into_iter()
        .find(|(_, same)| !same)
        .map(|(what, _)| what)
}

/// The entries `(t, k)` of a selection, a sparse 0/1 matrix in which token row `t` selects index
/// `k`.
type SelectionEntries = Vec<(u32, u32)>;

/// Determines how each selection depends on the token ids. Returns `None` if programs cannot
/// express one of them.
fn classify_selections(
    probes: &[(PublicInput, Circuit)],
    padding_id: u32,
) -> Option<Vec<(Entries, RowBlock)>> {
    (0..probes.first()?.1.selections.len())
        .map(|i| classify_selection(probes, i, padding_id))
        .collect()
}

/// Returns the blocks of a circuit's token rows.
fn row_blocks(circuit: &Circuit, padding_id: u32) -> impl Iterator<Item = RowBlock> + use<> {
    (0..circuit.tokens)
        .step_by(1 << circuit.token_log)
        .map(move |first| RowBlock {
            first,
            filling: padding_id,
        })
}

fn classify_selection(
    probes: &[(PublicInput, Circuit)],
    i: usize,
    padding_id: u32,
) -> Option<(Entries, RowBlock)> {
    let entries_of = |(_, circuit): &(PublicInput, Circuit)| {
        circuit
            .selections
            .get(i)
            .map(|selection| selection.entries.clone())
    };
    let entries: Vec<SelectionEntries> = probes.iter().map(entries_of).collect::<Option<_>>()?;
    let first = entries.first()?;
    let circuit = &probes.first()?.1;
    let first_block = RowBlock::default();
    let expected = |entries_for: fn(&PublicInput, usize, RowBlock) -> SelectionEntries,
                    rows|
     -> Vec<SelectionEntries> {
        probes
            .iter()
            .map(|(input, _)| entries_for(input, circuit.token_log, rows))
            .collect()
    };
    if entries.iter().all(|e| e == first) {
        return Some((Entries::Fixed(first.clone()), first_block));
    }
    if let Some(rows) = row_blocks(circuit, 0).find(|&rows| entries == expected(id_entries, rows)) {
        return Some((Entries::Ids, rows));
    }
    if let Some(rows) =
        row_blocks(circuit, padding_id).find(|&rows| entries == expected(target_entries, rows))
    {
        return Some((Entries::Targets, rows));
    }
    // Remaining case: entries that are the same for every input, interleaved with those of the ids.
    let is_fixed = |k: &usize| entries.iter().all(|e| e.get(*k) == first.get(*k));
    let filter_entries = |e: &SelectionEntries, keep_fixed: bool| {
        (0..e.len())
            .filter(|k| is_fixed(k) == keep_fixed)
            .map(|k| e[k])
            .collect::<SelectionEntries>()
    };
    let varying: Vec<SelectionEntries> = entries.iter().map(|e| filter_entries(e, false)).collect();
    (varying == expected(id_entries, first_block))
        .then(|| (Entries::IdsAnd(filter_entries(first, true)), first_block))
}

/// Returns `(t, id)` for every real row `t` of a block.
fn id_entries(input: &PublicInput, token_log: usize, rows: RowBlock) -> SelectionEntries {
    input
        .rows()
        .iter()
        .skip(rows.first)
        .take(1 << token_log)
        .zip(0..)
        .map(|(row, t)| (t, row.id))
        .collect()
}

/// Returns `(s, s + target_s 2^token_log)` for every row `s` of a block.
fn target_entries(input: &PublicInput, token_log: usize, rows: RowBlock) -> SelectionEntries {
    targets(input, token_log, rows)
        .zip(0..)
        .map(|(t, s)| (s, s | t << token_log))
        .collect()
}

/// Returns the claimed next token of every row in a block of checked rows, padded with the block's
/// padding token.
fn targets(input: &PublicInput, token_log: usize, rows: RowBlock) -> impl Iterator<Item = u32> {
    let checked = input
        .checked()
        .into_iter()
        .skip(rows.first)
        .map(|row| row.target);
    checked
        .chain(std::iter::repeat(rows.filling))
        .take(1 << token_log)
}

/// Determines the block of channels and the block of rows of every threshold column. Blocks that no
/// token id distinguishes give the same column, so the first is chosen.
fn classify_thresholds(
    probes: &[(PublicInput, Circuit)],
    vocab: u32,
    padding_id: u32,
) -> Option<Vec<Option<(usize, RowBlock)>>> {
    let first = &probes.first()?.1;
    let classify = |i: usize| -> Option<Option<(usize, RowBlock)>> {
        let PublicColumn::Below { log_channels, .. } = first.public.get(i)? else {
            return Some(None);
        };
        let expected = |input: &PublicInput, (block, rows): (usize, RowBlock)| -> Vec<u32> {
            let start = (block << log_channels) as u32;
            let size = 1 << log_channels;
            targets(input, first.token_log, rows)
                .map(|t| t.saturating_sub(start).min(size))
                .collect()
        };
        let matches_all_probes = |blocks: &(usize, RowBlock)| {
            probes
                .iter()
                .all(|(input, circuit)| match circuit.public.get(i) {
                    Some(PublicColumn::Below {
                        thresholds,
                        log_channels: log,
                    }) => log == log_channels && **thresholds == expected(input, *blocks),
                    _ => false,
                })
        };
        let channel_blocks =
            |rows| (0..=vocab as usize >> log_channels).map(move |block| (block, rows));
        row_blocks(first, padding_id)
            .flat_map(channel_blocks)
            .find(matches_all_probes)
            .map(Some)
    };
    (0..first.public.len()).map(classify).collect()
}
