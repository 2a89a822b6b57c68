//! Both ends of a model: the tables that a token enters the residual stream with, and the head.

use super::super::QuantiseError;
use super::folded::{biases, finest};
use super::reader::{Reader, centre};
use crate::graph::decoder::DecoderGraph;
use crate::weights::{Matrix, SegmentWeights};
use obelysk_protocol::circuit::descriptor::{LanguageHead, LanguageModel, NormSpec};
use obelysk_protocol::circuit::language::logit_top;

/// `[rows, width]`, and the factor on each entry.
struct Table {
    name: &'static str,
    entries: Vec<f32>,
    scale: f64,
}

/// The embedding, and the positions where they are learned.
pub(super) struct Tables {
    width: usize,
    tables: Vec<Table>,
    /// Whether norms subtract the mean.
    centred: bool,
    largest: f64,
}

impl Tables {
    pub fn read(graph: &DecoderGraph) -> Result<Self, QuantiseError> {
        let c = &graph.config;
        let mut tables = vec![Table { name: "embed", entries: graph.embedding()?, scale: c.embed_scale }];
        let positions = graph.position_rows(0..c.positions)?;
        tables.extend(positions.map(|entries| Table { name: "positions", entries, scale: 1.0 }));
        let mut out = Self { width: c.width, tables, centred: c.layer_norm, largest: 0.0 };
        out.largest = out.tables.iter().flat_map(|table| out.rows(table)).flatten().fold(0.0, |most, v| v.abs().max(most));
        Ok(out)
    }

    /// Largest entry.
    pub fn largest(&self) -> f64 {
        self.largest
    }

    fn rows<'t>(&self, table: &'t Table) -> impl Iterator<Item = Vec<f64>> + use<'t> {
        let centred = self.centred;
        table.entries.chunks_exact(self.width).map(move |row| {
            let mut row: Vec<f64> = row.iter().map(|&v| f64::from(v) * table.scale).collect();
            if centred {
                centre(&mut row);
            }
            row
        })
    }

    /// The first segment's matrices on a stream with `fraction` fraction bits.
    pub fn round(&self, d: &LanguageModel, fraction: i32) -> SegmentWeights {
        let unit = 2f64.powi(fraction);
        let matrix = |table: &Table| {
            let inputs = if table.name == "embed" { d.embed_inputs() } else { d.position_inputs() };
            let mut weights = vec![0i16; inputs * self.width];
            for (id, row) in self.rows(table).enumerate() {
                row.iter().enumerate().for_each(|(c, v)| weights[c * inputs + id] = (v * unit).round_ties_even() as i16);
            }
            Matrix::wide(table.name, inputs, self.width, &weights)
        };
        SegmentWeights { matrices: self.tables.iter().map(matrix).collect() }
    }
}

/// Most fraction bits of a logit: with more, the noise of an answer that is drawn at a temperature of 2 has no room above it.
const FINEST: i32 = 23;

/// The head, and the fraction bits of its logits.
pub(super) fn head(
    graph: &DecoderGraph,
    d: &LanguageModel,
    norm: &NormSpec,
) -> Result<(LanguageHead, Matrix, i32), QuantiseError> {
    let (gain, bias, weight) = (graph.final_norm()?, graph.final_norm_bias()?, graph.head()?);
    let mut head = Reader::new(&graph.config, &weight, None, (&gain, bias.as_deref()));
    if graph.config.logit_cap.is_none() {
        // What all tokens have in common changes no probability, and would cost bits. Behind a cap it does change them.
        head.matrix = head.matrix.centred();
        centre(&mut head.bias);
    }
    let fraction = libm::ilogb(finest(&head.matrix, &head.bias, logit_top(d.hidden_weights))).min(FINEST);
    let scale = 2f64.powi(fraction);
    let matrix = head.matrix.round("head", scale, d.head_outputs());
    // A cap bends logits, which changes no order and every probability.
    let known = u8::try_from(fraction).ok().filter(|_| graph.config.logit_cap.is_none());
    Ok((LanguageHead { norm: norm.clone(), bias: biases(&head.bias, scale), fraction: known }, matrix, fraction))
}
