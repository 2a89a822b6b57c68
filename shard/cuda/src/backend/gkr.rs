//! Runs the sumcheck of a layer of a tree of fractions for a transcript on the host. The host
//! downloads a [Gram matrix](super::gram) for every three rounds, and then the last few nodes.

use super::CudaBackend;
use super::fractions::{Children, Fractions, LayerStorage};
use super::gram::{GRAM_ENTRIES, GRAM_ROUNDS, GROUP_NODES, GramPass};
use crate::device::Device;
use obelysk_protocol::field::{QM31, ZERO, eq_vector, signed_ext};

/// The state of a layer during its sumcheck.
pub struct Layer<D: Device> {
    stage: Stage<D>,
    /// The coordinates of the parent claim's point for the variables that are still free.
    point: Vec<QM31>,
    mu: QM31,
}

enum Stage<D: Device> {
    /// The nodes are on the device. `gram` is bound to the `challenges`, and the nodes are not yet.
    Device {
        fractions: Box<Fractions<D>>,
        gram: Gram,
        challenges: Vec<QM31>,
    },
    /// The nodes are on the host.
    Host(Vec<Children>),
}

/// The rows of a Gram matrix.
struct Gram(Vec<Vec<QM31>>);

impl Gram {
    /// Binds the lowest variable to `r`.
    fn bound(&self, r: QM31) -> Self {
        let line = |&[even, odd]: &[QM31; 2]| even + r * (odd - even);
        let row = |[upper, lower]: &[Vec<QM31>; 2]| {
            let pairs = upper.as_chunks().0.iter().zip(lower.as_chunks().0);
            pairs.map(|(a, b)| line(&[line(a), line(b)])).collect()
        };
        Self(self.0.as_chunks().0.iter().map(row).collect())
    }

    /// Returns the sum of the nodes' values, weighted by the first coordinates of `point`.
    fn sum(&self, point: &[QM31]) -> QM31 {
        let weights = eq_vector(&point[..self.0.len().ilog2() as usize]);
        (0..self.0.len()).fold(ZERO, |sum, i| sum + weights[i] * self.0[i][i])
    }
}

impl<D: Device> Layer<D> {
    /// Returns the next round's sums at 0 and 2.
    pub(super) fn round(&self) -> [QM31; 2] {
        let rest = &self.point[1..];
        let children = match &self.stage {
            Stage::Device { gram, .. } => {
                return [0, 2].map(|x| gram.bound(signed_ext(x)).sum(rest));
            }
            Stage::Host(children) => children,
        };
        let value = |[n0, n1, d0, d1]: Children| n0 * d1 + (n1 + self.mu * d1) * d0;
        let pairs = children.as_chunks::<2>().0.iter().zip(eq_vector(rest));
        pairs.fold([ZERO; 2], |[at_zero, at_two], (pair, weight)| {
            let two = std::array::from_fn(|k| pair[1][k] + pair[1][k] - pair[0][k]);
            [
                at_zero + weight * value(pair[0]),
                at_two + weight * value(two),
            ]
        })
    }

    /// Returns the children's values, once all variables are bound.
    pub(super) fn final_values(&self) -> Children {
        match &self.stage {
            Stage::Device { fractions, .. } => fractions.root_children(),
            Stage::Host(children) => children[0],
        }
    }
}

impl<D: Device> CudaBackend<D> {
    pub(super) fn start_layer(
        &self,
        fractions: Fractions<D>,
        point: &[QM31],
        mu: QM31,
    ) -> Layer<D> {
        Layer {
            stage: self.start_stage(fractions, point, mu),
            point: point.to_vec(),
            mu,
        }
    }

    fn start_stage(&self, fractions: Fractions<D>, point: &[QM31], mu: QM31) -> Stage<D> {
        if let Some(children) = fractions.download_if_small() {
            return Stage::Host(children);
        }
        let rest = &point[GRAM_ROUNDS..];
        let parts = match &fractions.0 {
            LayerStorage::Sharded(layer) => layer.read_grams(rest, mu),
            _ => vec![self.read_gram(&fractions, rest, mu, |pass| pass)],
        };
        let entry = |k: usize| parts.iter().fold(mu, |sum, part| sum + part[k]);
        let row = |x| {
            (0..GROUP_NODES)
                .map(|y| entry(GROUP_NODES * x + y))
                .collect()
        };
        Stage::Device {
            fractions: Box::new(fractions),
            gram: Gram((0..GROUP_NODES).map(row).collect()),
            challenges: Vec::new(),
        }
    }

    /// Returns the totals of [`Self::launch_gram`]. `locate` places the fractions in their layer.
    pub(super) fn read_gram(
        &self,
        fractions: &Fractions<D>,
        point: &[QM31],
        mu: QM31,
        locate: impl FnOnce(GramPass) -> GramPass,
    ) -> [QM31; GRAM_ENTRIES] {
        let inputs = self.upload_ext(&[point, &[mu]].concat());
        let mu = inputs.arg_at(size_of_val(point));
        self.launch_and_read(|totals| {
            let pass = GramPass::new(inputs.arg(), point.len(), mu, totals);
            self.launch_gram(fractions, locate(pass));
        })
    }

    /// Binds the lowest free variable to `r`.
    pub(super) fn bind_layer(&self, layer: &mut Layer<D>, r: QM31) {
        layer.point.remove(0);
        match &mut layer.stage {
            Stage::Host(children) => {
                let line = |[even, odd]: &[Children; 2]| {
                    std::array::from_fn(|k| even[k] + r * (odd[k] - even[k]))
                };
                *children = children.as_chunks().0.iter().map(line).collect();
            }
            Stage::Device {
                fractions,
                gram,
                challenges,
            } => {
                *gram = gram.bound(r);
                challenges.push(r);
                if challenges.len() < GRAM_ROUNDS {
                    return;
                }
                let corners = eq_vector(challenges);
                let bound = match &fractions.0 {
                    LayerStorage::Sharded(sharded) => sharded.group.bind_groups(sharded, &corners),
                    _ => self.bind_groups(fractions, &self.upload_ext(&corners)),
                };
                layer.stage = self.start_stage(bound, &layer.point, layer.mu);
            }
        }
    }
}
