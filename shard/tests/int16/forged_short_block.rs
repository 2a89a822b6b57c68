//! Provers that are honest in the whole token block, and cheat in the short one.

use super::feature_layer::{FeatureLayer, LayerRun, rejected_equations};
use super::forged_features::matrix;
use crate::common::assert_segment_verifies;
use crate::equations::{Columns, column_index, eval_column, recount};
use obelysk_model::toy::{Int16Toy, all_features};
use obelysk_protocol::circuit::segment::{Circuit, Value};
use obelysk_protocol::circuit::short_block::{ShortBlock, ShortCircuit};
use obelysk_protocol::field::{ZERO, signed};
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::segment::SegmentInput;
use obelysk_shard::witness::shorten_columns;
use std::sync::LazyLock;

/// The short block has four rows, none of which is padding.
const TOKENS: usize = 68;

struct ShortLayer {
    layer: FeatureLayer,
    short: ShortCircuit,
    honest: LayerRun,
}

static LAYER: LazyLock<ShortLayer> = LazyLock::new(|| {
    let toy = Int16Toy::default();
    let layer = FeatureLayer::new(&toy, all_features(&toy), TOKENS as u32);
    let block = ShortBlock::for_tokens(TOKENS).unwrap();
    ShortLayer {
        short: block.shorten(layer.circuit.clone()).unwrap(),
        honest: layer.run(|_| ()),
        layer,
    }
});

impl ShortLayer {
    /// Returns honest columns for the whole block, and those of `run` for the short one.
    fn columns(&self, run: &LayerRun) -> Columns {
        let [honest, other] =
            [&self.honest, run].map(|run| shorten_columns(&self.short, self.layer.columns(run)));
        let pairs = honest.into_iter().zip(other).zip(&self.short.origins);
        pairs
            .map(|((honest, other), origin)| {
                if origin.dropped.is_empty() {
                    honest
                } else {
                    other
                }
            })
            .collect()
    }

    /// Returns an input whose boundary values are those of `columns`.
    fn input(&self, columns: &Columns) -> SegmentInput<'_> {
        let mut input = self.layer.segment_input(&self.honest);
        input.circuit = &self.short.circuit;
        let points = Points {
            boundary_in: input.boundary_in.point.clone(),
            boundary_out: input.boundary_out.point.clone(),
            ..Points::default()
        };
        for relation in &self.short.circuit.relations {
            let value = match relation.values[..] {
                [(_, Value::BoundaryIn(i))] => &mut input.boundary_in.values[i],
                [(_, Value::BoundaryOut(i))] => &mut input.boundary_out.values[i],
                _ => continue,
            };
            *value = relation.terms.iter().fold(ZERO, |sum, (k, eval)| {
                sum + eval_column(eval, &points, columns) * signed(*k)
            });
        }
        input
    }
}

#[test]
fn the_honest_short_block_verifies() {
    let mut columns = LAYER.columns(&LAYER.honest);
    recount(&LAYER.short.circuit, &mut columns);
    assert_segment_verifies(
        &LAYER.layer.model,
        &LAYER.input(&columns),
        &columns,
        1,
        "short",
    );
}

#[test]
fn other_weights_or_gains_fail_only_the_added_relations() {
    let added = &LAYER.short.circuit.relations[LAYER.layer.circuit.relations.len()..];
    for name in ["q", "router", "down", "q.gain", "down.gain"] {
        let run = LAYER.layer.run(|model| {
            matrix(model, name)
                .data
                .iter_mut()
                .for_each(|digit| *digit &= !1)
        });
        let columns = LAYER.columns(&run);
        let violated = rejected_equations(&LAYER.layer.model, &LAYER.input(&columns), columns, 1);
        let is_added = |name: &String| added.iter().any(|relation| relation.name == *name);
        assert!(
            !violated.is_empty() && violated.iter().all(is_added),
            "{name}: {violated:?}"
        );
    }
}

#[test]
fn a_false_last_cell_or_a_weight_on_a_later_key_is_rejected() {
    let honest = LAYER.columns(&LAYER.honest);
    // Queries are the lowest variables of a score, and keys the highest.
    for (column, from_end, equation) in [
        ("input.u.1", 1, "boundary_in.3"),
        ("score.1.1.0.sum", 1, "score.1.1.0.sum"),
        ("score.1.1.0.p", 2, "score.1.1.0.masked"),
    ] {
        let mut columns = honest.clone();
        let cells = &mut columns[column_index(&LAYER.short.circuit, column)];
        *cells.iter_mut().nth_back(from_end - 1).unwrap() += signed(1);
        let violated = rejected_equations(&LAYER.layer.model, &LAYER.input(&honest), columns, 1);
        assert!(
            violated.iter().any(|name| name == equation),
            "{column}: {violated:?}"
        );
    }
}

#[test]
fn a_circuit_whose_blocks_share_rows_is_not_shortened() {
    let mut circuit: Circuit = LAYER.layer.circuit.clone();
    let other_block = circuit.relations[2].terms[0].1.blocks[0];
    circuit.relations[0].terms[0].1.blocks.push(other_block);
    let error = ShortBlock::for_tokens(TOKENS)
        .unwrap()
        .shorten(circuit)
        .unwrap_err();
    assert!(error.to_string().contains("not separate"), "{error}");
}
