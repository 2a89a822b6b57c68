//! Chooses the layers with indexed scores (`docs/specification/indexed-scores.md`) to export. Each
//! comes with its *original*, the plain layer of the same link.

use crate::Result;
use crate::features::with_features;
use crate::links::build;
use crate::models::{GATED, LAYER, SCORE_SHIFTS, Shifts, tiny_model};
use crate::variants::describe;
use obelysk_protocol::circuit::descriptor::{Int16Model, Slice, SoftCap};
use obelysk_protocol::circuit::int16::IndexedScores;
use obelysk_protocol::circuit::{Circuit, LayerForm};
use std::ops::Range;

/// With [`HEADS`] heads, these own rows have just over 2^21 scores in 33 blocks.
const ROWS: Range<usize> = 16_380..16_384;
const HEADS: u32 = 32;
/// Only the first two own rows see the first key, so the first rows of its block have both masks.
const WINDOW: u32 = ROWS.start as u32 + 2;

/// Neither circuit has its relations, because a row's sums have too many keys to write out.
pub struct IndexedCase {
    pub model: String,
    pub original: Circuit,
    pub changed: Circuit,
    pub scores: IndexedScores,
}

/// Builds a layer for every score shift at which scores are indexed, with standard and with fine
/// attention, and one with a soft cap. Passes each to `export`.
pub fn for_each_layer(export: &mut dyn FnMut(IndexedCase) -> Result<()>) -> Result<()> {
    let capped = with_features(attention_slice(GATED.score_shift, false), |features| {
        features.score_cap = Some(SoftCap::new(SoftCap::MAX_CAP, u64::MAX << 53));
    });
    let models =
        SCORE_SHIFTS.flat_map(|shift| [false, true].map(|fine| attention_slice(shift, fine)));
    for model in models.chain([capped]) {
        let changed = build(&model, ROWS, LayerForm::Indexed, true)?;
        let Some(scores) = IndexedScores::of_span(&model, &(LAYER..LAYER + 1), &changed)? else {
            continue;
        };
        export(IndexedCase {
            model: describe(&model),
            original: without_relations(build(&model, ROWS, LayerForm::Plain, true)?),
            changed: without_relations(changed),
            scores,
        })?;
    }
    Ok(())
}

fn attention_slice(score_shift: u8, is_fine: bool) -> Int16Model {
    let shifts = Shifts {
        score_shift,
        ..GATED
    };
    let mut model = Int16Model {
        heads: HEADS,
        kv_heads: HEADS,
        ..tiny_model(shifts, 1)
    };
    model.layers[0].window = WINDOW;
    with_features(model, |features| {
        features.slice = Some(Slice::Attention);
        features.fine_attention = is_fine;
    })
}

fn without_relations(mut circuit: Circuit) -> Circuit {
    circuit.relations.clear();
    circuit
}
