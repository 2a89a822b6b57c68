//! Chooses the layers of links (`docs/specification/continued.md`) to export. That of a short text
//! comes with its *original*, the layer of one proof of the whole text.

use crate::Result;
use crate::features::{attention_models, fine_models, latent_models, slice_models};
use crate::models::{CircuitVariant, GATED, LAYER, build_with_form, tiny_model};
use crate::variants::describe;
use obelysk_protocol::circuit::continued::{PAGE_TOKENS, StateLayout, Text, prompt_link};
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::{Circuit, LayerForm};
use std::ops::Range;

/// The own rows of a link whose original has one token block. They leave one row of padding.
const SHORT: Range<usize> = 3..6;

pub struct LinkCase {
    pub model: String,
    pub own: Circuit,
    pub original: Option<Circuit>,
    /// The own rows, which lie in one token block.
    pub rows: Range<usize>,
    pub window: u32,
    pub heads_log: usize,
    /// log2 of the channels of each block of a page.
    pub block_logs: Vec<usize>,
    /// Whether this is a negative control, which must fail the check.
    pub is_control: bool,
}

/// Builds every link, and passes each to `export`.
pub fn for_each_link(export: &mut dyn FnMut(LinkCase) -> Result<()>) -> Result<()> {
    let plain = tiny_model(GATED, 1000);
    let with_window = |window: usize| {
        let mut model = plain.clone();
        model.layers[0].window = window as u32;
        model
    };
    let mut models = vec![plain.clone(), with_window(2)];
    models.extend(attention_models().into_iter().filter(|it| it.head_dim <= 8));
    // The first of these have latents with a value norm, and sinks.
    models.extend(latent_models().into_iter().take(1));
    models.extend(slice_models().into_iter().take(1));
    let [fine, fine_with_others] = fine_models();
    models.extend([fine.clone(), fine_with_others]);
    let forms = [LayerForm::Lean, LayerForm::Plain].into_iter().cycle();
    for (model, form) in models.iter().zip(forms) {
        export(LinkCase {
            original: Some(build(model, 0..SHORT.end, form, false)?),
            ..link(model, SHORT, form)?
        })?;
    }
    // No parent; own rows in two pages; no shared page; a window that hides a page and a half;
    // the coarse values of two pages.
    for (model, first) in [
        (&plain, 0),
        (&plain, PAGE_TOKENS - 1),
        (&plain, PAGE_TOKENS),
        (&with_window(PAGE_TOKENS / 2), 2 * PAGE_TOKENS + 1),
        (&fine, PAGE_TOKENS + 1),
    ] {
        export(link(model, first..first + 3, LayerForm::Plain)?)?;
    }
    // One control claims another number of inherited rows, and the other has another original.
    export(LinkCase {
        rows: SHORT.start + 1..SHORT.end + 1,
        is_control: true,
        ..link(&plain, SHORT, LayerForm::Plain)?
    })?;
    export(LinkCase {
        original: Some(build(
            &with_window(5),
            0..SHORT.end,
            LayerForm::Plain,
            false,
        )?),
        is_control: true,
        ..link(&plain, SHORT, LayerForm::Plain)?
    })
}

fn link(model: &Int16Model, rows: Range<usize>, form: LayerForm) -> Result<LinkCase> {
    Ok(LinkCase {
        model: format!("rows {rows:?}, {form:?}, {}", describe(model)),
        own: build(model, rows.clone(), form, true)?,
        original: None,
        rows,
        window: model.layers[0].window,
        heads_log: model.order().low_log(),
        block_logs: StateLayout::new(model).block_logs().collect(),
        is_control: false,
    })
}

/// Builds the layer for these rows of a text.
pub fn build(
    model: &Int16Model,
    rows: Range<usize>,
    form: LayerForm,
    is_link: bool,
) -> Result<Circuit> {
    let model = Int16Model {
        positions: rows.end as u32 + 1,
        ..model.clone()
    };
    let (input, prefix) = prompt_link(&vec![0; rows.end], rows);
    let text = Text {
        input: &input,
        prefix: is_link.then_some(&prefix),
    };
    let variant = CircuitVariant::OneWitness;
    Ok(build_with_form(variant, &model, text, LAYER, form)?)
}
