//! Computes attention: its queries, keys and values, and the rounding of the weighted sums that
//! `scores.rs` makes of them.

use super::keys::Keys;
use super::{Cells, Int16Pass, NULL, u32_arg};
use crate::backend::layer::retained::RetainedSteps;
use crate::device::Device;
use obelysk_protocol::circuit::Pass;
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, Int16Layer, Latents};
use obelysk_protocol::circuit::int16::{CARRY_LOW_BITS, FINE_BITS, Mass};
use std::ops::Range;

/// Column suffixes for a key of a softmax: its index into the exponential table, a flag that the
/// index is beyond the table, and the table's values at that index and the one before.
pub(super) const WEIGHT_COLUMNS: [&str; 4] = [".index", ".beyond", ".p", ".before"];

/// Returns the columns of a softmax's rows, whose parts are named by `name`. Lambda is the least
/// offset for which a row's weights sum to at most their mass. `below` and `above` are the margins that
/// prove this: of the sum at lambda, and of the sum at lambda minus one.
pub(super) fn softmax_row_columns(name: impl Fn(&str) -> String, has_sink: bool) -> Vec<String> {
    let mut columns = vec![
        name("lambda") + ".0",
        name("lambda") + ".1",
        name("mass") + ".below",
        name("mass") + ".above",
    ];
    if has_sink {
        columns.extend(WEIGHT_COLUMNS.map(|suffix| name("sink") + suffix));
    }
    columns
}

/// The weighted sums of the values, or in fine attention of their low bits or of their rest.
struct WeightedSums<D: Device> {
    sums: Cells<D>,
    /// Whether `sums` was retained, and is therefore complete already.
    is_retained: bool,
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Runs attention, and returns its rounded output. `normed` has all rows of the text.
    pub(super) fn attention(
        &mut self,
        spec: &Int16Layer,
        pass: &Pass,
        normed: &Cells<D>,
    ) -> Option<Cells<D>> {
        let features = &spec.features;
        let own = pass.keys(self.input.input, spec.window);
        let latents = match features.latents {
            Some(latents) => Some(self.over(&own.blocks).latents(latents, normed)?),
            None => None,
        };
        let [q, k, v] =
            self.queries_keys_values(spec, &own.blocks, latents.as_ref().unwrap_or(normed))?;
        drop(latents);
        let keys = Keys::new(self.input.text(), spec.window, &own, self.blocks.log);
        let pages = match self.input.prefix {
            Some(_) => self.extend_state([&k, &v])?,
            None => Vec::new(),
        };
        let pages = &pages[keys.pages.clone()];
        let is_fine = Mass::of_attention(features) == Mass::Fine;
        if is_fine {
            // The low bits have no column.
            let blocks = self.existing_blocks("v", ".coarse");
            (self.over(&own.blocks)).write_limbs(
                &v,
                &blocks,
                &[".fine", ".coarse"],
                FINE_BITS as u8,
            )?;
            self.write_coarse_pages(pages, keys.pages.start)?;
        }
        let low = is_fine.then(|| self.weighted_sums(q.len));
        let whole = self.weighted_sums(q.len);
        let output = |weighted: Option<&WeightedSums<D>>| {
            (weighted.filter(|it| !it.is_retained)).map_or(NULL, |it| it.sums.arg())
        };
        let outputs = [Some(&whole), low.as_ref()].map(output);
        self.attend(spec, &keys, pages, [q, k, v], outputs)?;
        let sums: Vec<_> = low.into_iter().chain([whole]).collect();
        if let Some(retained) = &self.pass.retained {
            for weighted in sums.iter().filter(|it| !it.is_retained) {
                retained.retain(&weighted.sums.data);
            }
        }
        self.round_mix(&sums, features.mix_shift().into())
    }

    /// Returns `len` retained sums, or else zeros to which they are added.
    fn weighted_sums(&self, len: usize) -> WeightedSums<D> {
        let retained = self.pass.retained.as_ref().and_then(RetainedSteps::reuse);
        WeightedSums {
            is_retained: retained.is_some(),
            sums: retained.map_or_else(|| self.pass.zero_cells(len), |data| Cells { data, len }),
        }
    }

    /// Writes the columns of the weighted sums, and rounds `shift` bits off them.
    fn round_mix(&mut self, values: &[WeightedSums<D>], shift: usize) -> Option<Cells<D>> {
        let [low, coarse] = values else {
            let sums = &values.first()?.sums;
            let mix = self.coarsen(sums, shift);
            return self.write_column(sums, "mix", ".sum").map(|()| mix);
        };
        let blocks = self.existing_blocks("mix", ".sum");
        let suffixes = [".sum", ".coarse", ".carry.0", ".carry.1"];
        let targets = self.take_targets(&blocks, &suffixes, low.sums.len)?;
        let [addresses, log] = targets.args();
        let args = [
            low.sums.arg(),
            coarse.sums.arg(),
            self.rows_arg(),
            self.token_arg(),
            u32_arg(CARRY_LOW_BITS),
            addresses,
            log,
        ];
        let sums = self.compute_cells("join_limb_sums", low.sums.len, &args);
        Some(self.coarsen(&sums, shift))
    }

    /// Computes the latents of the current rows. Like `normed`, the result has all rows of the text,
    /// but the others are not written.
    fn latents(&mut self, spec: Latents, normed: &Cells<D>) -> Option<Cells<D>> {
        let rows = self.rows();
        let text_rows = self.input.positions.len();
        let acc = self.multiply_feature(FeatureMatrix::Latent, &self.select_rows(normed), 1, 0)?;
        let out = self.pass.allocate_cells(spec.width() * text_rows);
        for (i, (name, part)) in Latents::NAMES.into_iter().zip(spec.parts()).enumerate() {
            let acc = acc.slice(part.start * rows, part.len() * rows);
            let mut y = self.finish_projection(name, &acc, &[])?;
            if let Some(&eps) = spec.eps.get(i) {
                y = self.projection_norm(name, spec.norm_shape(i), eps, None, &y)?;
            }
            self.replace_rows(
                &out.slice(part.start * text_rows, part.len() * text_rows),
                &y,
            );
        }
        Some(out)
    }

    /// Returns the queries of the current rows, and the keys and values of `key_blocks`.
    fn queries_keys_values(
        &mut self,
        spec: &Int16Layer,
        key_blocks: &Range<usize>,
        normed: &Cells<D>,
    ) -> Option<[Cells<D>; 3]> {
        let model = self.input.model;
        let len = (model.heads * model.head_dim) as usize * self.rows();
        // One product computes all three, unless the keys have more rows.
        let is_fused = key_blocks.len() == self.blocks.count;
        let acc = self.multiply_next(
            if is_fused { 3 } else { 1 },
            &self.select_rows(normed),
            1,
            0,
        )?;
        let mut q = self.finish_projection("q", &acc.slice(0, len), &spec.q_bias)?;
        let mut keys = self.over(key_blocks);
        let acc = if is_fused {
            acc.slice(len, acc.len - len)
        } else {
            keys.multiply_next(2, &keys.select_rows(normed), 1, 0)?
        };
        let len = acc.len / 2;
        let features = &spec.features;
        let mut k = keys.finish_projection("k", &acc.slice(0, len), &spec.k_bias)?;
        let mut v = keys.finish_projection("v", &acc.slice(len, len), &features.v_bias)?;
        if let Some(eps) = features.value_norm {
            v = keys.projection_norm("v", model.value_norm_shape(), eps, None, &v)?;
        }
        if let Some(norm) = features.qk_norm {
            q = self.qk_norm(norm, 0, &q)?;
            k = self.over(key_blocks).qk_norm(norm, 1, &k)?;
        }
        if model.rotates() {
            let tables = self.rope_tables(spec.frequencies(model))?;
            q = self.apply_rope("q.turn", &q, model.heads, &tables)?;
            k = self
                .over(key_blocks)
                .apply_rope("k.turn", &k, model.kv_heads, &tables)?;
        }
        Some([q, k, v])
    }
}
