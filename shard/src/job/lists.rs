//! Compares the token lists of a statement with the head's logits, so that a false claim is
//! reported as the job's fault and never becomes an invalid proof.

use super::JobError;
use obelysk_model::infer::int16::{Int16HeadTrace, LogitCap};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::int16::ABSENT;
use obelysk_protocol::circuit::lists::{self, HeadRow, LogitBounds, MassTable};
use obelysk_protocol::verifier::VerifyError;

/// Checks every row of a statement that has token lists.
pub(super) fn check(
    model: &Int16Model,
    text: Text<'_>,
    trace: &Int16HeadTrace,
) -> Result<(), JobError> {
    lists::check_text(model, text).map_err(VerifyError::from)?;
    let rows = text.head_rows().map_err(VerifyError::from)?;
    let bounds = LogitBounds::new(model, text).map_err(VerifyError::from)?;
    let table = MassTable::new(model).ok();
    let padded_rows = TokenBlocks::of_head(text.head_size()).rows();
    let is_false = |(index, row): (usize, &HeadRow)| {
        let sums = trace.acc.iter().skip(index).step_by(padded_rows);
        if let Some(token) = row.bounded {
            return !bounds.admits(token, &logits(model, row, sums));
        }
        if row.list.others.is_empty() && row.mass.is_none() && row.mask.is_none() {
            return row.list.anchor != trace.tokens[index];
        }
        if let Some(mask) = &row.mask {
            return mask.choose(&logits(model, row, sums)) != Some(row.list.anchor);
        }
        let Some(gaps) = row.list.gaps(&logits(model, row, sums)) else {
            return true;
        };
        row.mass.is_some() && row.mass != table.as_ref().map(|table| table.sums(gaps))
    };
    let false_rows: Vec<bool> = rows.par_iter().enumerate().map(is_false).collect();
    match rows
        .iter()
        .enumerate()
        .find(|&(index, _)| false_rows[index])
    {
        Some((index, row)) => Err(JobError::Completion {
            row: row.checked.row,
            found: trace.tokens[index],
            claimed: row.list.ranking()[0].id,
        }),
        None => Ok(()),
    }
}

/// Returns the logits of a row, with their noise, from its accumulators.
fn logits<'a>(model: &Int16Model, row: &HeadRow, sums: impl Iterator<Item = &'a i32>) -> Vec<i32> {
    let cap = LogitCap::new(model);
    let mut logits: Vec<i32> = sums.map(|&sum| cap.apply(sum)).collect();
    let (real, padding) = logits.split_at_mut(model.vocab as usize);
    let offsets = model.logit_offsets(&model.head.bias);
    for (logit, &bias) in real.iter_mut().zip(offsets.iter()) {
        *logit = logit.wrapping_add(bias);
    }
    padding
        .iter_mut()
        .for_each(|logit| *logit = logit.wrapping_add(ABSENT));
    let source = row.checked.draws.zip(model.head.fraction);
    if let Some(noise) =
        source.and_then(|(source, fraction)| source.noise(fraction, row.checked.position))
    {
        noise.add_to(0, real);
    }
    logits
}
