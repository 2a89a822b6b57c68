//! Builds the weighted trees of indexed scores. Their two lowest layers are
//! [read from the indices](super::affine_layers), and the others are stored.

use super::CudaBackend;
use super::affine_layers::{AffineLayer, Features, LeafValues};
use super::fractions::{Fractions, LayerStorage, NumeratorField};
use super::launch::{Buffer, Column};
use crate::device::{Arg, Device};
use obelysk_protocol::field::{ONE, QM31, ZERO};

impl<D: Device> CudaBackend<D> {
    /// Returns the layers of a tree with at least three of them, from the leaves up.
    pub(super) fn weighted_layers(
        &self,
        columns: &[&Column<D>],
        beta: QM31,
        odd_weights: &[QM31],
    ) -> Vec<Fractions<D>> {
        let column_log = columns[0].len.ilog2() as usize;
        let columns: Vec<_> = columns.iter().map(|it| self.to_local(&it.data)).collect();
        let addresses = self.upload_u64(&columns.iter().map(Buffer::address).collect::<Vec<_>>());
        let depth = odd_weights.len();
        let weight = |level: usize| odd_weights.get(level).copied().unwrap_or(ONE);
        let indexed = |level: usize, features, forms: &[QM31]| {
            Fractions(LayerStorage::Indexed(AffineLayer {
                features,
                leaves: LeafValues::Columns {
                    addresses: addresses.clone(),
                    _columns: columns.clone(),
                },
                forms: self.upload_vector(forms),
                tile_log: column_log - level,
                stored_len: columns.len() << (column_log - level),
                log_size: depth - level,
            }))
        };
        // These are the forms of `factor / (beta - a)`, and of the sum of two leaves a and b, which is
        // `((beta - b) + w (beta - a)) / ((beta - a) (beta - b))`, times `factor`.
        let leaf = |factor| [factor, ZERO, beta, -ONE];
        let pair = |factor: QM31| {
            let odd = factor * weight(0);
            let numerator = [beta * (factor + odd), -odd, -factor, ZERO];
            [numerator, [beta * beta, -beta, -beta, ONE]].concat()
        };
        let pairs = |factor| [pair(factor), pair(factor * weight(1))].concat();
        let mut layers = vec![
            indexed(0, Features::Leaf, &[leaf(ONE), leaf(weight(0))].concat()),
            indexed(1, Features::WeightedPair, &pairs(ONE)),
        ];
        let count = columns.len() << (column_log - 2);
        let mut layer = self.empty_fractions(NumeratorField::Ext, count, depth - 2);
        let forms = self.upload_ext(&[pairs(ONE), pairs(weight(2))].concat());
        let mut args = vec![
            addresses.arg(),
            Arg::U32(column_log as u32),
            Arg::U64(count as u64),
            forms.arg(),
        ];
        args.extend(layer.output(0).args());
        self.launch_over("weighted_leaves", count.div_ceil(4) as u64, &args);
        for level in 3..depth {
            let parent = self.weighted_parent(&layer, [weight(level), weight(level + 1)]);
            layers.push(std::mem::replace(&mut layer, parent).into());
        }
        layers.push(layer.into());
        layers
    }
}
