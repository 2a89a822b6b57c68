//! Ties a span's columns of keys and values to the committed states of its link and of the parent.
//!
//! The final sumcheck has proved every column's value at a random point r. A random combination of
//! the state's blocks, at the same point, must equal that of the columns which stand for them.

use crate::circuit::continued::{
    INHERITED_SUFFIX, PAGE_LOG, PAGE_TOKENS, STATE_SUFFIX, StateLayout, layers_with_state,
};
use crate::circuit::segment::{Circuit, log2_ceil};
use crate::field::mle::eq_vector;
use crate::field::{Element, QM31};
use crate::transcript::{Digest, Machine, Transcript};
use crate::verifier::error::VerifyError;
use crate::verifier::opening::{Claim, Form, MAX_ROWS, OracleClaim, OracleClaimOn, OracleShape};
use crate::verifier::points::coordinates;
use crate::verifier::registration::Registration;
use crate::verifier::statement::StatementView;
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
    pub layer_rows: usize,
}

impl StateOracle {
    /// Returns the oracles that a span opens after its weights and values. There are none unless the
    /// statement is a link's and the span has attention. The span's circuit must exist.
    #[must_use]
    pub fn of_span(
        model: &Registration<'_>,
        statement: &impl StatementView,
        span: Range<usize>,
    ) -> Vec<Self> {
        let mut groups = model.groups.iter();
        let group = groups.position(|group| group.segments.contains(&span.start));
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
        let oracle = |tree, roots: &[Digest], tokens| Self {
            tree,
            root: roots[group],
            layers: layers.clone(),
            layer_rows: StateLayout::new(decoder).rows(tokens),
        };
        let own = oracle(StateTree::Own, link.state_roots(), statement.text().end());
        let parent = (link.parent())
            .map(|parent| oracle(StateTree::Parent, parent.state_roots(), parent.ids().len()));
        std::iter::once(own).chain(parent).collect()
    }

    /// Returns the number of rows and the kind of claim.
    #[must_use]
    pub const fn shape(&self) -> OracleShape {
        OracleShape {
            rows: self.layers.len().saturating_mul(self.layer_rows),
            form: Form::Tiles,
        }
    }
}

/// Returns the claim on each of a span's [`StateOracle`]s. `r` and `columns` are the end point and
/// the column values of its final sumcheck. Shared with the prover.
///
/// # Errors
/// [`VerifyError::Count`] if the circuit does not have the statement's pages.
///
/// # Soundness
/// The transcript must have absorbed `columns`, and the value oracle must be opened at `r`. The
/// machine must not record gates, because this makes second hints of the columns.
pub fn state_claims<M: Machine>(
    transcript: &mut Transcript<M>,
    model: &Registration<'_>,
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
    let layout = StateLayout::new(decoder);
    let text = statement.text();
    let blocks = layout.block_logs().count();
    let values_of = |suffix: &str, pages: usize| {
        let all = circuit.columns.iter().zip(columns);
        let named = all.filter(|(column, _)| column.name.ends_with(suffix));
        let values: Vec<QM31> = named.map(|(_, &value)| value).collect();
        let expected = first.layers.len() * pages * blocks;
        if values.len() == expected {
            return Ok(values);
        }
        Err(VerifyError::Count {
            step: "columns of the state",
            found: values.len(),
            expected,
        })
    };
    let whole_pages = text.inherited() / PAGE_TOKENS;
    let inherited_pages = text.inherited().div_ceil(PAGE_TOKENS);
    let new_pages = text.end().div_ceil(PAGE_TOKENS) - whole_pages;
    let inherited = values_of(INHERITED_SUFFIX, inherited_pages)?;
    let new = values_of(STATE_SUFFIX, new_pages)?;

    let mut claims = Vec::new();
    for oracle in &oracles {
        let of_layer = |layer: usize| {
            let inherited =
                &inherited[layer * inherited_pages * blocks..][..inherited_pages * blocks];
            match oracle.tree {
                // The parent's later pages get the weight 0.
                StateTree::Parent => inherited.to_vec(),
                // One column stands for a whole inherited page in both states, so they are equal.
                StateTree::Own => {
                    let new = &new[layer * new_pages * blocks..][..new_pages * blocks];
                    [&inherited[..whole_pages * blocks], new].concat()
                }
            }
        };
        let values: Vec<Vec<QM31>> = (0..oracle.layers.len()).map(of_layer).collect();
        let row_log = usize::from(decoder.row_log);
        claims.push(batch(transcript, layout, row_log, oracle, r, &values)?);
    }
    Ok(claims)
}

/// Batches the claims that each layer's leading blocks have these values at `r`.
fn batch<M: Machine>(
    transcript: &mut Transcript<M>,
    layout: StateLayout,
    row_log: usize,
    oracle: &StateOracle,
    r: &[M::Element],
    layers: &[Vec<QM31>],
) -> Result<OracleClaimOn<M>, VerifyError> {
    let rows = oracle.shape().rows;
    if rows > MAX_ROWS {
        let reason = "the model's rows are too short for a state of this length";
        return Err(VerifyError::Input(reason.to_owned()));
    }
    let machine = transcript.machine();
    let count = layers.iter().map(Vec::len).sum();
    let gamma = eq_vector(&transcript.draw_many("state.gamma", log2_ceil(count)));
    let tile_log = layout.tile_log();
    // A block of n variables is several tiles, which r[tile_log..n) selects.
    let tile_weights =
        |log| coordinates("r", r, tile_log, PAGE_LOG + log - tile_log).map(eq_vector);
    let blocks: Vec<Vec<M::Element>> =
        (layout.block_logs().map(tile_weights)).collect::<Result<_, _>>()?;
    let layer_tiles = oracle.layer_rows << (row_log - tile_log);

    let mut gamma = gamma.into_iter();
    let mut weights = Vec::new();
    let mut value = M::Element::ZERO;
    for (layer, values) in layers.iter().enumerate() {
        for ((&claimed, tiles), weight) in values.iter().zip(blocks.iter().cycle()).zip(&mut gamma)
        {
            value += weight * machine.hint(claimed);
            weights.extend(tiles.iter().map(|&tile| weight * tile));
        }
        weights.resize((layer + 1) * layer_tiles, M::Element::ZERO);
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
