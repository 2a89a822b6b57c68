//! Matches a float graph against the only encoder structure that the descriptor can express: an
//! embedding, a norm, then post-norm layers.

use super::QuantiseError;
use crate::graph::{Activation, Graph, NodeId, Op};
use crate::import::FloatTensor;

/// Parameters of a norm node.
#[derive(Clone, Copy)]
pub(super) struct NormView<'g> {
    pub id: NodeId,
    pub gain: &'g [f32],
    pub bias: &'g [f32],
    pub eps: f64,
}

/// A linear node, with its index for calibration.
#[derive(Clone, Copy)]
pub(super) struct LinearView<'g> {
    pub id: NodeId,
    pub input: NodeId,
    pub weight: &'g FloatTensor,
    pub bias: &'g [f32],
}

/// The nodes of one layer. `norm_in` is the norm that produced its input.
pub(super) struct LayerView<'g> {
    pub norm_in: NormView<'g>,
    pub q: LinearView<'g>,
    pub k: LinearView<'g>,
    pub v: LinearView<'g>,
    pub o: LinearView<'g>,
    pub attn_norm: NormView<'g>,
    pub up: LinearView<'g>,
    pub act: NodeId,
    pub down: LinearView<'g>,
    pub ffn_norm: NormView<'g>,
}

/// The nodes and dimensions of a post-norm encoder.
pub(super) struct PostNormEncoder<'g> {
    pub word: &'g FloatTensor,
    pub position: &'g FloatTensor,
    pub token_type: &'g FloatTensor,
    pub embed_norm: NormView<'g>,
    pub layers: Vec<LayerView<'g>>,
    pub width: usize,
    pub heads: usize,
    pub ffn: usize,
}

/// Reads nodes in order, and fails at the first unexpected node.
struct Cursor<'g> {
    graph: &'g Graph,
    next: NodeId,
}

impl<'g> Cursor<'g> {
    fn next_node(&mut self) -> Result<(NodeId, &'g Op), QuantiseError> {
        let node = self
            .graph
            .nodes
            .get(self.next)
            .ok_or_else(|| QuantiseError::Pattern("end of graph".into()))?;
        self.next += 1;
        Ok((self.next - 1, &node.op))
    }

    fn mismatch<T>(&self, id: NodeId) -> Result<T, QuantiseError> {
        Err(QuantiseError::Pattern(self.graph.nodes[id].name.clone()))
    }

    fn expect_norm(
        &mut self,
        expected_input: NodeId,
    ) -> Result<(NodeId, NormView<'g>), QuantiseError> {
        match self.next_node()? {
            (
                id,
                Op::Norm {
                    input,
                    gain,
                    bias,
                    eps,
                },
            ) if *input == expected_input => Ok((
                id,
                NormView {
                    id,
                    gain: &gain.data,
                    bias: &bias.data,
                    eps: *eps,
                },
            )),
            (id, _) => self.mismatch(id),
        }
    }

    fn expect_linear(&mut self, expected_input: NodeId) -> Result<LinearView<'g>, QuantiseError> {
        match self.next_node()? {
            (
                id,
                Op::Linear {
                    input,
                    weight,
                    bias,
                },
            ) if *input == expected_input => Ok(LinearView {
                id,
                input: *input,
                weight,
                bias: &bias.data,
            }),
            (id, _) => self.mismatch(id),
        }
    }

    fn expect_add(&mut self, x: NodeId, y: NodeId) -> Result<NodeId, QuantiseError> {
        match self.next_node()? {
            (id, Op::Add { skip, branch }) if (*skip, *branch) == (x, y) => Ok(id),
            (id, _) => self.mismatch(id),
        }
    }

    /// Matches a layer whose input is the norm `norm_in` at node `x`. Returns the layer, its output
    /// node and its number of heads.
    fn expect_layer(
        &mut self,
        x: NodeId,
        norm_in: NormView<'g>,
    ) -> Result<(LayerView<'g>, NodeId, usize), QuantiseError> {
        let q = self.expect_linear(x)?;
        let k = self.expect_linear(x)?;
        let v = self.expect_linear(x)?;
        let (mix, heads) = match self.next_node()? {
            (
                id,
                Op::Attention {
                    q: a,
                    k: b,
                    v: c,
                    heads,
                },
            ) if (*a, *b, *c) == (q.id, k.id, v.id) => (id, *heads),
            (id, _) => return self.mismatch(id),
        };
        let o = self.expect_linear(mix)?;
        let sum = self.expect_add(x, o.id)?;
        let (x, attn_norm) = self.expect_norm(sum)?;
        let up = self.expect_linear(x)?;
        let act = match self.next_node()? {
            (
                id,
                Op::Activation {
                    input,
                    kind: Activation::Gelu,
                },
            ) if *input == up.id => id,
            (id, _) => return self.mismatch(id),
        };
        let down = self.expect_linear(act)?;
        let sum = self.expect_add(x, down.id)?;
        let (out, ffn_norm) = self.expect_norm(sum)?;
        Ok((
            LayerView {
                norm_in,
                q,
                k,
                v,
                o,
                attn_norm,
                up,
                act,
                down,
                ffn_norm,
            },
            out,
            heads,
        ))
    }
}

impl<'g> PostNormEncoder<'g> {
    /// Matches the whole graph.
    pub(crate) fn from_graph(graph: &'g Graph) -> Result<Self, QuantiseError> {
        let mut cursor = Cursor { graph, next: 0 };
        let (embed, word, position, kind) = match cursor.next_node()? {
            (
                id,
                Op::Embed {
                    word,
                    position,
                    kind,
                },
            ) => (id, word, position, kind),
            (id, _) => return cursor.mismatch(id),
        };
        let (mut x, embed_norm) = cursor.expect_norm(embed)?;
        let mut norm = embed_norm;
        let mut layers: Vec<LayerView<'g>> = Vec::new();
        let mut heads = 1;
        while cursor.next + 1 < graph.nodes.len() {
            let (layer, out, layer_heads) = cursor.expect_layer(x, norm)?;
            let same_shape = layers
                .last()
                .is_none_or(|l| l.up.weight.shape == layer.up.weight.shape && heads == layer_heads);
            if !same_shape {
                return cursor.mismatch(out);
            }
            x = out;
            norm = layer.ffn_norm;
            heads = layer_heads;
            layers.push(layer);
        }
        if cursor.next < graph.nodes.len() {
            match cursor.next_node()? {
                (_, Op::Pool { input }) if *input == x => {}
                (id, _) => return cursor.mismatch(id),
            }
        }
        let width = word.shape[1];
        let ffn = layers.first().map_or(width, |l| l.up.weight.shape[0]);
        Ok(Self {
            word,
            position,
            token_type: kind,
            embed_norm,
            layers,
            width,
            heads,
            ffn,
        })
    }
}
