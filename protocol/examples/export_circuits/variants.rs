//! Chooses the lean layers and the circuits with a short block to export. Each comes with the
//! *original* circuit, whose values it must admit.

use crate::Result;
use crate::features::{
    attention_models, dense_block_models, fine_models, latent_models, router_models, slice_models,
    with_features,
};
use crate::models::{
    CircuitVariant, EMBEDDING, GATED, HEAD, LAYER, UNGATED, build_with_form, tiny_model,
};
use crate::unroll::TokenRows;
use obelysk_protocol::circuit::descriptor::{Int16Model, SoftCap};
use obelysk_protocol::circuit::short_block::{DroppedVariables, ShortBlock};
use obelysk_protocol::circuit::{Circuit, LayerForm, PublicInput, Sequence, TokenBlocks};

/// The rows of the shortest block. All of them are real in the exported statement.
const SHORT_ROWS: usize = 4;
/// The rows of a whole block and a short one.
const ROWS: usize = 64 + SHORT_ROWS;
/// More rows than any statement has.
const TOO_MANY_ROWS: usize = 1 << 15;

/// How a circuit differs from its original.
#[derive(Clone, Copy)]
pub enum Change {
    /// The layer is lean. A row of its softmax has at most this many keys, in any statement.
    Lean { max_keys: usize },
    /// The last block is short.
    Short,
    /// A negative control: one more row is compared than the short block has.
    TooShort,
}

pub struct Variant {
    pub change: Change,
    pub model: String,
    pub original: Circuit,
    pub changed: Circuit,
    /// The variables that each column of the changed circuit has lost.
    pub dropped: Vec<DroppedVariables>,
    pub rows: TokenRows,
}

/// Builds every variant, and passes each to `export`.
pub fn for_each_variant(export: &mut dyn FnMut(Variant) -> Result<()>) -> Result<()> {
    let [ungated, gated] = [UNGATED, GATED].map(|shifts| tiny_model(shifts, 1000));
    // The other models have the remaining features.
    let gated = with_features(gated, |features| {
        features.stream_shift = 2;
        features.mix_fraction = 2;
        features.logit_cap = Some(SoftCap::new(SoftCap::MAX_CAP, u64::MAX << 53));
    });
    let narrow = |model: &Int16Model| model.head_dim <= 8;
    let mut models = vec![ungated.clone(), gated.clone()];
    models.extend(attention_models().into_iter().filter(narrow));
    models.extend(router_models().into_iter().chain(latent_models()));
    models.extend(slice_models().into_iter().chain(fine_models()));
    models.extend(dense_block_models().take(1));
    for model in &models {
        export(lean(model)?)?;
    }

    for (model, segment) in [(&ungated, EMBEDDING), (&gated, HEAD)] {
        export(short(model, segment, LayerForm::Plain)?)?;
    }
    // Score shifts change no variables, so one is enough.
    models.retain(|model| model.layers[0].score_shift == GATED.score_shift);
    let forms = [LayerForm::Lean, LayerForm::Plain].into_iter().cycle();
    for (model, form) in models.iter().zip(forms) {
        export(short(model, LAYER, form)?)?;
    }
    let mut control = short(&ungated, EMBEDDING, LayerForm::Plain)?;
    control.change = Change::TooShort;
    control.rows.count += 1;
    export(control)
}

/// Builds a segment for one sequence whose last two rows are checked.
fn build(model: &Int16Model, rows: usize, segment: usize, form: LayerForm) -> Result<Circuit> {
    let model = Int16Model {
        positions: rows as u32 + 1,
        ..model.clone()
    };
    let input = PublicInput {
        ids: (0..=rows as u32).map(|row| row % model.vocab).collect(),
        sequences: vec![Sequence::greedy(rows as u32 - 1, 2)],
        output: Vec::new(),
    };
    let variant = CircuitVariant::OneWitness;
    Ok(build_with_form(
        variant,
        &model,
        (&input).into(),
        segment,
        form,
    )?)
}

pub fn describe(model: &Int16Model) -> String {
    let layer = &model.layers[0];
    let shifts = (layer.score_shift, layer.gated);
    format!("shifts {shifts:?}, {:?}", layer.features)
}

fn lean(model: &Int16Model) -> Result<Variant> {
    let is_lean = |&rows: &usize| LayerForm::for_tokens(model, rows) == LayerForm::Lean;
    let longest = (1..TOO_MANY_ROWS).rfind(is_lean).ok_or("no text is lean")?;
    let changed = build(model, 2, LAYER, LayerForm::Lean)?;
    Ok(Variant {
        // A sink is one more key.
        change: Change::Lean {
            max_keys: TokenBlocks::blocks(longest).rows() + 1,
        },
        model: describe(model),
        original: build(model, 2, LAYER, LayerForm::Plain)?,
        dropped: vec![DroppedVariables::default(); changed.columns.len()],
        rows: TokenRows {
            block_log: changed.token_log,
            count: 2,
        },
        changed,
    })
}

fn short(model: &Int16Model, segment: usize, form: LayerForm) -> Result<Variant> {
    let original = build(model, ROWS, segment, form)?;
    let block = ShortBlock::for_tokens(ROWS).ok_or("the last block is not short")?;
    let short = block.shorten(original.clone())?;
    let origins = &short.origins[..short.circuit.columns.len()];
    Ok(Variant {
        change: Change::Short,
        model: format!("{form:?}, {}", describe(model)),
        original,
        dropped: origins.iter().map(|origin| origin.dropped).collect(),
        changed: short.circuit,
        rows: TokenRows {
            block_log: TokenBlocks::blocks(ROWS).log,
            count: SHORT_ROWS,
        },
    })
}
