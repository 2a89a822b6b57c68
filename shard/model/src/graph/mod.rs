//! Represents a float model as a list of operations, which architecture builders produce and the
//! quantiser reads.
//!
//! Nodes are in evaluation order and refer only to earlier nodes. A value is a `channels x tokens`
//! matrix, token fastest. The list does not assume an architecture: the quantiser matches the
//! pattern that it supports, and reports any other by name.

mod attention;
mod bert;
pub mod decoder;
pub mod decoder_forward;
pub(crate) mod delta;
pub mod experts;
mod float;
mod matmul;

pub use float::{FloatError, Values, evaluate};

use crate::import::{
    EncoderConfig, FloatTensor, ImportError, ImportedModel, ModelConfig, Pooling, TensorStore,
};

/// Index of a node.
pub type NodeId = usize;

/// An operation.
#[derive(Clone, Debug)]
pub enum Op {
    /// Sums three embeddings: the word by token id, the position by index, and the token type.
    Embed {
        /// Word embeddings, `[vocab, width]`.
        word: FloatTensor,
        /// Position embeddings, `[positions, width]`.
        position: FloatTensor,
        /// Token-type embeddings, `[types, width]`.
        kind: FloatTensor,
    },
    /// LayerNorm over channels.
    Norm {
        /// Input.
        input: NodeId,
        /// Gain per channel.
        gain: FloatTensor,
        /// Bias per channel.
        bias: FloatTensor,
        /// Added to the variance.
        eps: f64,
    },
    /// `W x + b`.
    Linear {
        /// Input.
        input: NodeId,
        /// `[outputs, inputs]`.
        weight: FloatTensor,
        /// `[outputs]`.
        bias: FloatTensor,
    },
    /// `softmax(q k / sqrt(d_h)) v` per head of `d_h` channels, without a causal mask.
    Attention {
        /// Queries.
        q: NodeId,
        /// Keys.
        k: NodeId,
        /// Values.
        v: NodeId,
        /// Number of heads.
        heads: usize,
    },
    /// Pointwise function.
    Activation {
        /// Input.
        input: NodeId,
        /// The activation function.
        kind: Activation,
    },
    /// Residual sum.
    Add {
        /// The residual stream.
        skip: NodeId,
        /// The branch that is added to the stream.
        branch: NodeId,
    },
    /// Mean over tokens, divided by its L2 norm if the graph's pooling says so.
    Pool {
        /// Input.
        input: NodeId,
    },
}

/// Pointwise functions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activation {
    /// `x Phi(x)`, exact, where `Phi` is the standard normal distribution function.
    Gelu,
}

/// A named operation.
#[derive(Clone, Debug)]
pub struct Node {
    /// Unique name, for example `layer.3.up`.
    pub name: String,
    /// The operation that the node computes.
    pub op: Op,
}

/// A float model; the last node is the output.
#[derive(Clone, Debug)]
pub struct Graph {
    /// Nodes in evaluation order.
    pub nodes: Vec<Node>,
    /// Whether the mean over tokens is L2-normalised.
    pub pooling: Pooling,
}

impl Graph {
    /// Builds the graph of an imported model.
    ///
    /// # Errors
    /// Fails on an unknown architecture, or on a tensor that is missing or has the wrong shape.
    pub fn from_imported(model: &ImportedModel) -> Result<Self, ImportError> {
        match &model.config {
            ModelConfig::Encoder(config) => Self::from_parts(config, &model.tensors),
            ModelConfig::Decoder(config) => {
                Err(ImportError::Architecture(config.architecture.clone()))
            }
        }
    }

    /// Builds the graph from settings and tensors.
    ///
    /// # Errors
    /// Fails on an unknown architecture, or on a tensor that is missing or has the wrong shape.
    pub(crate) fn from_parts(
        config: &EncoderConfig,
        tensors: &TensorStore,
    ) -> Result<Self, ImportError> {
        bert::build(config, tensors)
    }

    /// Returns whether this is a classifier's graph, which ends with the last layer's norm.
    #[must_use]
    pub fn is_classifier(&self) -> bool {
        self.nodes
            .last()
            .is_some_and(|node| matches!(node.op, Op::Norm { .. }))
    }

    /// Returns the index of the node called `name`.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<NodeId> {
        self.nodes.iter().position(|n| n.name == name)
    }
}
