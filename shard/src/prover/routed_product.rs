//! Proves the routed products of a mixture of experts, without a vector over all channels, experts
//! and tokens.
//!
//! A routed product is `sum_(c, e, t) eq(rho, t) selected(t, e) input(t, c) W(c, e)`, and it
//! binds the token t last. Until then, the sum over t of the first three factors is one multilinear
//! function of c and e, the *gathered input*. A token selects one expert, so gathering reads each
//! input once. The token rounds then run on vectors with one element per token.

use crate::kernels::proof::ProofKernels;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::segment::{Circuit, Coord, Eval, Factor, Product};
use obelysk_protocol::field::{M31, QM31, ZERO};
use std::borrow::Cow;

/// The parts of a routed product.
#[derive(Clone, Copy)]
pub(super) struct RoutedProduct {
    /// Index of the claim on `selected`.
    pub route: usize,
    /// Index of the claim on `input`.
    pub input: usize,
    /// Index of the matrix.
    pub matrix: usize,
    /// Number of channel and expert variables.
    pub first_token_var: usize,
    /// Number of token variables, of which a short block has fewer.
    pub token_log: usize,
}

impl RoutedProduct {
    /// Returns the parts of `product` if it is routed.
    pub(crate) fn detect(product: &Product) -> Option<Self> {
        match product.factors[..] {
            [
                Factor::Eq { offset, .. },
                Factor::Claim(route),
                Factor::Claim(input),
                Factor::Weight(matrix),
            ] => Some(Self {
                route,
                input,
                matrix,
                first_token_var: offset,
                token_log: product.vars - offset,
            }),
            _ => None,
        }
    }

    /// Returns the gathered input. `token_weights` is `eq(rho, t)`.
    pub(crate) fn gather<K: ProofKernels>(
        &self,
        backend: &K,
        circuit: &Circuit,
        columns: &[K::Base],
        token_weights: &[QM31],
    ) -> K::Ext {
        let read = |claim: usize| -> Vec<Cow<'_, [M31]>> {
            let eval = &circuit.claims[claim];
            let block = |&id: &u32| backend.read_column(&columns[id as usize], 1 << eval.lo.len());
            eval.blocks.iter().map(block).collect()
        };
        let selected = read(self.route).concat();
        backend.vector(&gather(
            &selected,
            &read(self.input),
            token_weights,
            self.first_token_var,
        ))
    }

    /// Returns a claim of this product as a claim that sums over the tokens alone. Its other
    /// coordinates become coordinates of rho, which is how the kernels expect bound ones.
    pub(crate) fn over_tokens(&self, eval: &Eval) -> Eval {
        let rename = |&coord: &Coord| match coord {
            Coord::Kappa(k) => k
                .checked_sub(self.first_token_var)
                .map_or(Coord::Rho(k), Coord::Kappa),
            other => other,
        };
        Eval {
            blocks: eval.blocks.clone(),
            lo: eval.lo.iter().map(rename).collect(),
            hi: eval.hi.iter().map(rename).collect(),
        }
    }
}

/// Computes `sum_t token_weights(t) selected(t, e) input(t, c)` over `vars` variables of (c, e).
fn gather(
    selected: &[M31],
    input_blocks: &[Cow<'_, [M31]>],
    token_weights: &[QM31],
    vars: usize,
) -> Vec<QM31> {
    let tokens = token_weights.len();
    // A backend may represent zero as p.
    let reduced = |value: M31| M31::partial_reduce(value.0);
    let mut out = vec![ZERO; 1 << vars];
    let channels = out.len() / (selected.len() / tokens);
    let experts = out
        .par_chunks_exact_mut(channels)
        .zip(selected.par_chunks_exact(tokens));
    experts.for_each(|(out, selected)| {
        let routed: Vec<(usize, QM31)> = (0..tokens)
            .filter(|&t| reduced(selected[t]).0 != 0)
            .map(|t| (t, token_weights[t] * reduced(selected[t])))
            .collect();
        let inputs = input_blocks
            .iter()
            .flat_map(|block| block.chunks_exact(tokens));
        for (out, input) in out.iter_mut().zip(inputs) {
            for &(t, weight) in &routed {
                *out += weight * reduced(input[t]);
            }
        }
    });
    out
}
