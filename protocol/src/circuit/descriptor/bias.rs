//! Biases that lie among a language model's hidden weights, and not in its descriptor (`docs/zero-knowledge.md`, "Hidden biases").
//!
//! Those of one projection are one more matrix, behind all others of their segment. It has as many outputs as a block of the projection, and its
//! inputs `2i` and `2i + 1` are the two digits of the biases of block i.

use super::LanguageModel;
use crate::circuit::shape::Blocks;

/// What the second digit of a bias counts: as many numbers as a weight can be.
pub const BIAS_RADIX: u32 = 2 * 127 * 257 + 1;

/// A projection that can have biases, in the order of their matrices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bias {
    /// Queries.
    Q,
    /// Keys.
    K,
    /// Attention's output.
    O,
    /// What the activation reads.
    Gate,
    /// The feed-forward block's output.
    Down,
    /// Logits.
    Head,
}

impl Bias {
    /// All of them.
    pub const ALL: [Self; 6] = [Self::Q, Self::K, Self::O, Self::Gate, Self::Down, Self::Head];

    /// Its bit of [`LanguageModel::hidden_biases`].
    #[must_use]
    pub const fn bit(self) -> u8 {
        1 << self as u8
    }

    /// The name of its matrix.
    #[must_use]
    pub const fn name(self) -> &'static str {
        ["q.bias", "k.bias", "o.bias", "gate.bias", "down.bias", "head.bias"][self as usize]
    }
}

impl LanguageModel {
    /// Whether these biases lie among the weights.
    #[must_use]
    pub const fn hides(&self, bias: Bias) -> bool {
        self.hidden_biases & bias.bit() != 0
    }

    /// Those that lie among the weights of segment `index`, in the order of their matrices.
    pub fn hidden_biases_of(&self, index: usize) -> impl Iterator<Item = Bias> {
        let head = index > self.layers.len();
        Bias::ALL.into_iter().filter(move |&bias| index > 0 && self.hides(bias) && (bias == Bias::Head) == head)
    }

    /// Whether any biases stand in this description, for everybody to read.
    #[must_use]
    pub fn states_biases(&self) -> bool {
        let mut stated = self.layers.iter().flat_map(|l| [&l.q_bias, &l.k_bias, &l.o.bias, &l.gate_bias, &l.down.bias]);
        !self.head.bias.is_empty() || stated.any(|bias| !bias.is_empty())
    }

    /// The blocks of outputs that these biases are added to.
    #[must_use]
    pub fn blocks_of(&self, bias: Bias) -> Blocks {
        let order = self.order();
        let turned = |group: usize| Blocks {
            count: self.turned_parts() * group * order.blocks(),
            log: self.turned_log() + order.low_log(),
        };
        match bias {
            Bias::Q => turned(order.group()),
            Bias::K => turned(1),
            Bias::O | Bias::Down => Blocks::of(self.width as usize),
            Bias::Gate => Blocks::of(self.ffn as usize),
            Bias::Head => Blocks { count: self.head_outputs() >> self.logit_log(), log: self.logit_log() },
        }
    }

    /// Inputs and outputs of their matrix, in whole tiles.
    #[must_use]
    pub fn bias_sides(&self, bias: Bias) -> (usize, usize) {
        let blocks = self.blocks_of(bias);
        ((2 * blocks.count).next_multiple_of(1 << self.tile_k_log.min(31)), 1 << blocks.log)
    }
}
