//! Ties a span's columns of keys, values and slots to the committed states of its link and of the parent.
//!
//! The final sumcheck has proved every column's value at a random point r. A random combination of
//! the state's blocks, at the same point, must equal that of the columns which stand for them.

use crate::circuit::continued::{
    INHERITED_SUFFIX, PAGE_TOKENS, STATE_SUFFIX, StateLayout, Text, layers_with_state, state_cells,
    state_tile_log,
};
use crate::circuit::descriptor::{DeltaRule, Int16Model};
use crate::circuit::int16::delta::{SLOT_SUFFIX, SlotPlan, SlotSource, end_slot, slot_block_logs};
use crate::circuit::segment::{Circuit, log2_ceil};
use crate::field::mle::eq_vector;
use crate::field::{Element, QM31};
use crate::transcript::{Digest, Machine, Transcript};
use crate::verifier::error::VerifyError;
use crate::verifier::opening::{Claim, Form, MAX_ROWS, OracleClaim, OracleClaimOn, OracleShape};
use crate::verifier::points::coordinates;
use crate::verifier::registered::Registered;
use crate::verifier::statement::StatementView;
use std::collections::BTreeMap;
use std::ops::Range;

/// One of the two trees of states that a group opens. Their roots are equal if a request is
/// repeated, so a root does not tell them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateTree {
    /// The state of all rows of the link.
    Own,
    /// The state of all rows of the parent, inherited or not.
    Parent,
}

/// The states of a span's layers in one tree. Each layer starts a new row.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StateOracle {
    /// The tree.
    pub tree: StateTree,
    /// Its root.
    pub root: Digest,
    /// The span's layers that have a state.
    pub layers: Vec<usize>,
    /// The committed rows of each of them.
    pub layer_rows: Vec<usize>,
}

impl StateOracle {
    /// Returns the oracles that a span opens after its weights and values. There are none unless the
    /// statement is a link's and the span has a state. The span's circuit must exist.
    #[must_use]
    pub fn of_span(
        model: &Registered,
        statement: &impl StatementView,
        span: Range<usize>,
    ) -> Vec<Self> {
        let group = model.groups().group_of(span.start);
        let (Some(link), Some(decoder), Some(group)) =
            (statement.link(), model.descriptor.int16(), group)
        else {
            return Vec::new();
        };
        let layers = layers_with_state(decoder, span);
        if layers.is_empty() {
            return Vec::new();
        }
        // The row counts come from the statement and the checkpoint, never from the proof.
        let rows = |layer: usize, tokens: usize| {
            let rows = state_cells(decoder, layer, tokens).div_ceil(1 << decoder.row_log);
            usize::try_from(rows).unwrap_or(usize::MAX)
        };
        let oracle = |tree, roots: &[Digest], tokens| Self {
            tree,
            root: roots[group],
            layers: layers.clone(),
            layer_rows: layers.iter().map(|&layer| rows(layer, tokens)).collect(),
        };
        let own = oracle(StateTree::Own, link.state_roots(), statement.text().end());
        let parent = (link.parent())
            .map(|parent| oracle(StateTree::Parent, parent.state_roots(), parent.ids().len()));
        std::iter::once(own).chain(parent).collect()
    }

    /// Returns the number of rows and the kind of claim.
    #[must_use]
    pub fn shape(&self) -> OracleShape {
        OracleShape {
            rows: self
                .layer_rows
                .iter()
                .copied()
                .fold(0, usize::saturating_add),
            form: Form::Tiles,
        }
    }
}

/// Returns the claim on each of a span's [`StateOracle`]s. `r` and `columns` are the end point and
/// the column values of its final sumcheck. Shared with the prover.
///
/// # Errors
/// [`VerifyError::Count`] if the circuit does not have the statement's pages and slots.
///
/// # Soundness
/// The transcript must have absorbed `columns`, and the value oracle must be opened at `r`. The
/// machine must not record gates, because this makes second hints of the columns.
pub fn state_claims<M: Machine>(
    transcript: &mut Transcript<M>,
    model: &Registered,
    statement: &impl StatementView,
    span: Range<usize>,
    circuit: &Circuit,
    r: &[M::Element],
    columns: &[QM31],
) -> Result<Vec<OracleClaimOn<M>>, VerifyError> {
    let oracles = StateOracle::of_span(model, statement, span);
    let (Some(first), Some(decoder)) = (oracles.first(), model.descriptor.int16()) else {
        return Ok(Vec::new());
    };
    let text = statement.text();
    let parent = statement.link().and_then(|link| link.parent());
    let parent_end = parent.map(|parent| end_slot(parent.ids().len()));
    let mut columns = StateColumns::new(circuit, columns);
    let of_layer = |&layer: &usize| match &decoder.layers[layer].features.delta_rule {
        Some(rule) => columns.take_slots(rule, text, parent_end),
        None => columns.take_pages(StateLayout::new(decoder), text),
    };
    let layers: Vec<LayerBlocks> = first
        .layers
        .iter()
        .map(of_layer)
        .collect::<Result<_, _>>()?;
    columns.finish()?;
    let claim = |oracle: &StateOracle| batch(transcript, decoder, oracle, r, &layers);
    oracles.iter().map(claim).collect()
}

/// One block of a state.
#[derive(Clone, Copy)]
struct Block {
    /// log2 of its cells.
    log: usize,
    /// The value of the column that stands for it. A block without a column gets the weight 0.
    value: Option<QM31>,
}

/// The leading blocks of one layer in both states.
struct LayerBlocks {
    own: Vec<Block>,
    parent: Vec<Block>,
}

/// The columns of one kind that no layer has taken yet. A span has them layer by layer.
type Columns = std::vec::IntoIter<Block>;

/// The columns of a span that stand for blocks of states.
struct StateColumns {
    inherited_pages: Columns,
    new_pages: Columns,
    slots: Columns,
}

impl StateColumns {
    fn new(circuit: &Circuit, values: &[QM31]) -> Self {
        let with_suffix = |suffix: &str| {
            let all = circuit.columns.iter().zip(values);
            let named = all.filter(|(column, _)| column.name.ends_with(suffix));
            let blocks = named.map(|(column, &value)| Block {
                log: column.log_size,
                value: Some(value),
            });
            Vec::from_iter(blocks).into_iter()
        };
        Self {
            inherited_pages: with_suffix(INHERITED_SUFFIX),
            new_pages: with_suffix(STATE_SUFFIX),
            slots: with_suffix(SLOT_SUFFIX),
        }
    }

    /// Takes the columns of a layer with attention.
    fn take_pages(
        &mut self,
        layout: StateLayout,
        text: Text<'_>,
    ) -> Result<LayerBlocks, VerifyError> {
        let blocks = layout.block_logs().count();
        let whole_pages = text.inherited() / PAGE_TOKENS;
        let inherited_pages = text.inherited().div_ceil(PAGE_TOKENS);
        let new_pages = text.end().div_ceil(PAGE_TOKENS) - whole_pages;
        let inherited = take(&mut self.inherited_pages, inherited_pages * blocks)?;
        let new = take(&mut self.new_pages, new_pages * blocks)?;
        Ok(LayerBlocks {
            // One column stands for a whole inherited page in both states, so they are equal.
            own: [&inherited[..whole_pages * blocks], &new].concat(),
            // The parent's later pages get the weight 0.
            parent: inherited,
        })
    }

    /// Takes the columns of a delta slice. `parent_end` is the position of the parent's second slot.
    fn take_slots(
        &mut self,
        rule: &DeltaRule,
        text: Text<'_>,
        parent_end: Option<usize>,
    ) -> Result<LayerBlocks, VerifyError> {
        let unread: Vec<Block> =
            (slot_block_logs(rule).map(|log| Block { log, value: None })).collect();
        let plan = SlotPlan::of(text).ok_or_else(|| count_error(0, unread.len()))?;
        let mut slots = BTreeMap::new();
        for source in plan.sources() {
            slots.insert(source, take(&mut self.slots, unread.len())?);
        }
        let blocks = |source: SlotSource| slots.get(&source).unwrap_or(&unread).as_slice();
        // The statement's check has found the link's start at one of the parent's slots. A link that keeps
        // the first slot starts after it, so no column is left untied.
        let parent = if parent_end == Some(text.inherited()) {
            [blocks(SlotSource::Kept), blocks(SlotSource::In)].concat()
        } else {
            blocks(SlotSource::In).to_vec()
        };
        Ok(LayerBlocks {
            own: plan.own().map(blocks).concat(),
            parent,
        })
    }

    /// Requires that every column stands for a block.
    fn finish(self) -> Result<(), VerifyError> {
        match self.inherited_pages.len() + self.new_pages.len() + self.slots.len() {
            0 => Ok(()),
            left => Err(count_error(left, 0)),
        }
    }
}

fn take(columns: &mut Columns, count: usize) -> Result<Vec<Block>, VerifyError> {
    if columns.len() < count {
        return Err(count_error(columns.len(), count));
    }
    Ok(columns.take(count).collect())
}

const fn count_error(found: usize, expected: usize) -> VerifyError {
    VerifyError::Count {
        step: "columns of the state",
        found,
        expected,
    }
}

/// Refuses a state whose claim would be too large, before anything is allocated for it.
fn check_size(model: &Int16Model, rows: usize) -> Result<(), VerifyError> {
    // The claim has a coefficient for each tile. A hybrid's smallest tail sets the tile of all its
    // layers, so a registration could otherwise make a few rows cost gigabytes.
    let row_tiles_log = usize::from(model.row_log) - state_tile_log(model);
    let reason = if rows > MAX_ROWS {
        "the model's rows are too short for a state of this length"
    } else if model.is_hybrid() && rows > MAX_ROWS >> row_tiles_log {
        "the model's delta rule is too narrow for a state of this length"
    } else {
        return Ok(());
    };
    Err(VerifyError::Input(reason.to_owned()))
}

/// Batches the claims that the layers' blocks in one state have their columns' values at `r`.
fn batch<M: Machine>(
    transcript: &mut Transcript<M>,
    model: &Int16Model,
    oracle: &StateOracle,
    r: &[M::Element],
    layers: &[LayerBlocks],
) -> Result<OracleClaimOn<M>, VerifyError> {
    let rows = oracle.shape().rows;
    check_size(model, rows)?;
    let layers = layers.iter().map(|layer| match oracle.tree {
        StateTree::Own => &layer.own,
        StateTree::Parent => &layer.parent,
    });
    let machine = transcript.machine();
    let count = layers.clone().flatten().filter_map(|it| it.value).count();
    let gamma = eq_vector(&transcript.draw_many("state.gamma", log2_ceil(count)));
    let tile_log = state_tile_log(model);
    let row_tiles = 1 << (usize::from(model.row_log) - tile_log);

    let mut gamma = gamma.into_iter();
    let mut weights = Vec::new();
    let mut value = M::Element::ZERO;
    for (blocks, layer_rows) in layers.zip(&oracle.layer_rows) {
        let end = weights.len() + layer_rows * row_tiles;
        for block in blocks {
            // A block of n variables is several tiles, which r[tile_log..n) selects.
            let tile_vars = block.log - tile_log;
            let Some((claimed, weight)) = block.value.and_then(|it| Some((it, gamma.next()?)))
            else {
                weights.resize(weights.len() + (1 << tile_vars), M::Element::ZERO);
                continue;
            };
            value += weight * machine.hint(claimed);
            let tiles = eq_vector(coordinates("r", r, tile_log, tile_vars)?);
            weights.extend(tiles.into_iter().map(|tile| weight * tile));
        }
        weights.resize(end, M::Element::ZERO);
    }
    Ok(OracleClaim {
        root: machine.constant_digest(&oracle.root),
        rows,
        claim: Claim::Tiles {
            weights,
            point: coordinates("r", r, 0, tile_log)?.to_vec(),
            value,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verifier::registered::Registered;

    #[test]
    fn a_hybrids_state_has_a_bounded_number_of_tiles() {
        let bytes = include_bytes!("../../../../tests/golden/hybrid-links-1/registered.obr");
        let registered = Registered::read(bytes).unwrap();
        let mut model = registered.descriptor.int16().unwrap().clone();
        model.row_log = 20;
        let most_rows = MAX_ROWS >> (20 - state_tile_log(&model));
        assert!(most_rows < MAX_ROWS);
        assert!(check_size(&model, most_rows).is_ok());
        assert!(check_size(&model, most_rows + 1).is_err());
    }
}
