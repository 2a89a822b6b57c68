//! Describes the biases that an int16 decoder commits to among its hidden weights instead of
//! listing them in its descriptor (`docs/specification/zero-knowledge.md`, "Hidden biases"). A
//! projection's outputs are split into power-of-two blocks, and matrices are committed in
//! rectangular tiles.
//!
//! The biases of one projection form an extra matrix, placed after the segment's other matrices. It
//! has as many outputs as one block of the projection, and its inputs `2i` and `2i + 1` hold the
//! low and high digit of the biases of block i.

use super::Int16Model;
use crate::circuit::shape::Blocks;

/// Weight of a bias's high digit. It equals the number of values that a weight can take,
/// `-32639..=32639`.
pub const BIAS_RADIX: u32 = 2 * 127 * 257 + 1;

/// A projection that can have biases. The variants are in the order of their bias matrices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bias {
    /// The query projection.
    Q,
    /// The key projection.
    K,
    /// The attention output projection.
    O,
    /// The projection that feeds the activation function.
    Gate,
    /// The feed-forward block's down projection.
    Down,
    /// The projection to logits.
    Head,
}

impl Bias {
    /// All variants, in order.
    pub const ALL: [Self; 6] = [
        Self::Q,
        Self::K,
        Self::O,
        Self::Gate,
        Self::Down,
        Self::Head,
    ];

    /// Returns this projection's bit in [`Int16Model::hidden_biases`].
    #[must_use]
    pub const fn bit(self) -> u8 {
        1 << self as u8
    }

    /// Returns the name of this projection's bias matrix.
    #[must_use]
    pub const fn name(self) -> &'static str {
        [
            "q.bias",
            "k.bias",
            "o.bias",
            "gate.bias",
            "down.bias",
            "head.bias",
        ][self as usize]
    }
}

impl Int16Model {
    /// Returns whether this projection's biases are stored among the hidden weights.
    #[must_use]
    pub(crate) const fn hides(&self, bias: Bias) -> bool {
        self.hidden_biases & bias.bit() != 0
    }

    /// Returns the projections of segment `index` that have hidden biases, in the order of their
    /// matrices.
    pub fn hidden_biases_of(&self, index: usize) -> impl Iterator<Item = Bias> {
        let head = index > self.layers.len();
        Bias::ALL
            .into_iter()
            .filter(move |&bias| index > 0 && self.hides(bias) && (bias == Bias::Head) == head)
    }

    /// Returns whether the descriptor lists any biases publicly.
    #[must_use]
    pub fn has_public_biases(&self) -> bool {
        let mut layer_biases = self
            .layers
            .iter()
            .flat_map(|l| [&l.q_bias, &l.k_bias, &l.o.bias, &l.gate_bias, &l.down.bias]);
        !self.head.bias.is_empty() || layer_biases.any(|bias| !bias.is_empty())
    }

    /// Returns the blocks of outputs that this projection's biases are added to.
    #[must_use]
    pub fn blocks_of(&self, bias: Bias) -> Blocks {
        let order = self.order();
        let qk_blocks = |group: usize| Blocks {
            count: self.qk_parts() * group * order.blocks(),
            log: self.qk_part_log() + order.low_log(),
        };
        match bias {
            Bias::Q => qk_blocks(order.group()),
            Bias::K => qk_blocks(1),
            Bias::O | Bias::Down => Blocks::of(self.width as usize),
            Bias::Gate => Blocks::of(self.ffn as usize),
            Bias::Head => Blocks {
                count: self.head_outputs() >> self.logit_log(),
                log: self.logit_log(),
            },
        }
    }

    /// Returns the number of inputs and outputs of this projection's bias matrix, padded to whole
    /// tiles.
    #[must_use]
    pub fn bias_sides(&self, bias: Bias) -> (usize, usize) {
        let blocks = self.blocks_of(bias);
        (
            (2 * blocks.count).next_multiple_of(1 << self.tile_k_log.min(31)),
            1 << blocks.log,
        )
    }
}
