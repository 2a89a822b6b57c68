//! Computes whole rows of the head's logits, on the CPU or on an accelerator, and hands them to the
//! [`Chooser`] of each sequence that needs more than the largest one.

use super::super::InferError;
use super::super::source::Source;
use super::accelerator::{Accelerator, GenerationError, Pass, PassOutput, TokenRequest};
use super::decode::{self, head_products, normalise_rows};
use super::shape;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::decoding::{Chooser, Chosen};
use obelysk_protocol::circuit::descriptor::{Bias, Int16Model};
use obelysk_protocol::circuit::lists::{TokenList, TokenMask};
use obelysk_protocol::circuit::sampling::Noise;

/// Number of rows whose logits are in memory at once.
pub(super) const ROWS_PER_HEAD_PASS: usize = 64;

/// The way in which the token after one row is chosen.
#[derive(Clone, Copy, Debug)]
pub(in crate::infer) enum Choice<'a> {
    /// The token with the largest logit after this noise, which needs no whole row of logits.
    Largest(Option<Noise>),
    /// Token `index` of a completion.
    Decoded {
        chooser: &'a Chooser,
        index: usize,
        mask: Option<&'a TokenMask>,
    },
}

impl<'a> Choice<'a> {
    /// Returns the choice of the token that follows the row at `position` of a text, or `None` if
    /// that token is in the prompt.
    pub(crate) fn after(
        chooser: &'a Chooser,
        position: usize,
        mask: Option<&'a TokenMask>,
    ) -> Option<Self> {
        let index = chooser.index_after(position)?;
        Some(if chooser.is_argmax(mask) {
            Self::Largest(chooser.noise(index))
        } else {
            Self::Decoded {
                chooser,
                index,
                mask,
            }
        })
    }

    /// Returns the noise of a choice of the largest logit.
    pub(crate) const fn noise(&self) -> Option<Noise> {
        match self {
            Self::Largest(noise) => *noise,
            Self::Decoded { .. } => None,
        }
    }

    pub(crate) const fn needs_logits(&self) -> bool {
        matches!(self, Self::Decoded { .. })
    }

    fn choose(&self, logits: &[i32]) -> Result<Chosen, InferError> {
        let chosen = match *self {
            Self::Largest(noise) => {
                let mut logits = logits.to_vec();
                noise.iter().for_each(|noise| noise.add_to(0, &mut logits));
                TokenList::from_logits(&logits, 1, None).map(|list| list.anchor.into())
            }
            Self::Decoded {
                chooser,
                index,
                mask,
            } => chooser
                .choose(index, logits, mask)
                // Clients refuse a mask of only suppressed tokens. One that a cluster gets anyway must
                // not fail the other sequences of its pass.
                .or_else(|| mask?.choose(logits).map(Chosen::from)),
        };
        chosen.ok_or(InferError::Drawn)
    }
}

/// Returns the raw logits of the vocabulary for each row of the head's input `x`, computed on the CPU.
pub(super) fn on_cpu(
    model: &Int16Model,
    source: &dyn Source,
    x: &[i32],
) -> Result<Vec<Vec<i32>>, InferError> {
    let segment = model.layers.len() + 1;
    let weights = source.packed(segment)?;
    shape::check_packed(model, &weights, segment)?;
    let rows = x.len() / model.width as usize;
    let u = normalise_rows(&model.head.norm, x, model.width as usize);
    let biases = model.logit_offsets(weights.biases.hidden_or(Bias::Head, &model.head.bias));
    let chunks = head_products(model, &weights, source).map_products(
        &weights.matrices[0],
        model.vocab as usize,
        &u,
        |_, sums| sums.to_vec(),
    );
    let cap = super::LogitCap::new(model);
    let row_logits = |row: usize| {
        // Scoring appends the padding tokens.
        let mut logits = Vec::with_capacity(model.head_outputs());
        for chunk in &chunks {
            let sums = chunk.iter().skip(row).step_by(rows);
            logits.extend(sums.map(|&sum| cap.apply(sum)));
        }
        logits.truncate(model.vocab as usize);
        for (logit, &bias) in logits.iter_mut().zip(biases.iter()) {
            *logit = i32::wrapping_add(*logit, bias);
        }
        logits
    };
    Ok((0..rows).into_par_iter().map(row_logits).collect())
}

/// Like [`on_cpu`], on an accelerator.
pub(super) fn on_accelerator(
    accelerator: &dyn Accelerator,
    model: &Int16Model,
    source: &dyn Source,
    x: &[i32],
) -> Result<Vec<Vec<i32>>, GenerationError> {
    let request = |row| TokenRequest {
        row,
        noise: None,
        wants_logits: true,
    };
    let rows = x.len() / model.width as usize;
    let requests: Vec<TokenRequest> = (0..rows as u32).map(request).collect();
    let output = run_head(accelerator, model, source, x, &requests)?;
    let (_, logits) = split_output(model, &requests, &output)?;
    Ok(logits.map(<[i32]>::to_vec).collect())
}

/// Returns the token that follows each row of the head's input `x`, computed on the CPU.
pub(in crate::infer) fn next_tokens(
    model: &Int16Model,
    source: &dyn Source,
    x: &[i32],
    choices: &[Choice<'_>],
) -> Result<Vec<Chosen>, InferError> {
    if !choices.iter().any(Choice::needs_logits) {
        let rows: Vec<u32> = (0..choices.len() as u32).collect();
        let noise: Vec<Option<Noise>> = choices.iter().map(Choice::noise).collect();
        let ids = decode::next_tokens(model, source, x, &rows, &noise, rows.len())?;
        return Ok(ids.into_iter().map(Chosen::from).collect());
    }
    // All rows share one pass over the head's weights.
    let states = x.chunks(ROWS_PER_HEAD_PASS * model.width as usize);
    let mut ids = Vec::new();
    for (states, choices) in states.zip(choices.chunks(ROWS_PER_HEAD_PASS)) {
        let rows = on_cpu(model, source, states)?.into_par_iter().zip(choices);
        ids.extend(
            rows.map(|(logits, choice)| choice.choose(&logits))
                .collect::<Vec<_>>(),
        );
    }
    ids.into_iter().collect()
}

/// Like [`next_tokens`], on an accelerator.
pub(super) fn next_tokens_on(
    accelerator: &dyn Accelerator,
    model: &Int16Model,
    source: &dyn Source,
    x: &[i32],
    choices: &[Choice<'_>],
) -> Result<Vec<Chosen>, GenerationError> {
    let requests = requests(0.., choices);
    let output = run_head(accelerator, model, source, x, &requests)?;
    Ok(tokens_of_output(model, choices, &requests, &output)?)
}

/// Returns what an accelerator must compute for the choices after these rows of a pass.
pub(in crate::infer) fn requests(
    rows: impl IntoIterator<Item = u32>,
    choices: &[Choice<'_>],
) -> Vec<TokenRequest> {
    let request = |(row, choice): (u32, &Choice<'_>)| TokenRequest {
        row,
        noise: choice.noise(),
        wants_logits: choice.needs_logits(),
    };
    rows.into_iter().zip(choices).map(request).collect()
}

/// Returns the token of each choice, from an accelerator's output for their [`requests`].
pub(in crate::infer) fn tokens_of_output(
    model: &Int16Model,
    choices: &[Choice<'_>],
    requests: &[TokenRequest],
    output: &[i32],
) -> Result<Vec<Chosen>, InferError> {
    let (largest, mut logits) = split_output(model, requests, output)?;
    let mut tokens: Vec<Chosen> = largest.iter().map(|id| id.cast_unsigned().into()).collect();
    let decoded: Vec<(&mut Chosen, &Choice<'_>, &[i32])> = (tokens.iter_mut().zip(choices))
        .filter(|(_, choice)| choice.needs_logits())
        .filter_map(|(token, choice)| Some((token, choice, logits.next()?)))
        .collect();
    let choose = |(token, choice, logits): (&mut Chosen, &Choice<'_>, &[i32])| {
        choice.choose(logits).map(|chosen| *token = chosen)
    };
    let outcomes: Vec<Result<(), InferError>> = decoded.into_par_iter().map(choose).collect();
    outcomes.into_iter().collect::<Result<(), _>>()?;
    Ok(tokens)
}

fn run_head(
    accelerator: &dyn Accelerator,
    model: &Int16Model,
    source: &dyn Source,
    x: &[i32],
    requests: &[TokenRequest],
) -> Result<Vec<i32>, GenerationError> {
    let head = model.layers.len() + 1;
    accelerator.run(&Pass {
        segments: head..head + 1,
        rows: &[],
        input: x,
        output: PassOutput::Tokens(requests),
        source,
        progress: &|| (),
        on_out_of_range: &|_, _| (),
    })
}

/// Splits an accelerator's output into the ids of all requests, and the rows of logits of those that
/// want them.
fn split_output<'o>(
    model: &Int16Model,
    requests: &[TokenRequest],
    output: &'o [i32],
) -> Result<(&'o [i32], std::slice::ChunksExact<'o, i32>), InferError> {
    let vocab = model.vocab as usize;
    let rows = requests.iter().filter(|it| it.wants_logits).count();
    let expected = requests.len() + rows * vocab;
    super::super::check_size("an accelerator's output", output.len(), expected)?;
    let (ids, logits) = output.split_at(requests.len());
    Ok((ids, logits.chunks_exact(vocab)))
}
