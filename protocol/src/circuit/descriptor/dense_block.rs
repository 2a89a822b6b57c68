//! Describes a dense feed-forward block that runs beside a layer's experts, as in Gemma 4
//! (`docs/specification/layer-features.md`, "Dense block beside experts").

use super::{FeatureMatrix, Int16Layer, LayerFeatures, PostNorm, ResidualProjection, Slice};

/// A gated block that reads the same norm as the experts, and shares their activation table. Each
/// of the two outputs has a norm with gains, and the layer's second post-norm reads their sum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DenseBlock {
    /// Number of inner channels.
    pub inner: u32,
    /// Bits dropped from the product of the activation and the up projection.
    pub product_shift: u8,
    /// The down projection, which has no biases.
    down: ResidualProjection,
    /// The epsilons of the norms after this block and after the experts.
    pub eps: [u64; 2],
    /// The addition of both norms' products with their gains.
    sum: ResidualProjection,
}

impl DenseBlock {
    /// The gate, up and down matrices.
    pub const MATRICES: [FeatureMatrix; 3] = [
        FeatureMatrix::DenseGate,
        FeatureMatrix::DenseUp,
        FeatureMatrix::DenseDown,
    ];
    /// The gains of the norms after this block and after the experts.
    pub const GAINS: [FeatureMatrix; 2] = [FeatureMatrix::DenseGain, FeatureMatrix::ExpertsGain];
    /// The names with which the columns of those two outputs begin.
    pub const NAMES: [&str; 2] = ["dense", "experts"];

    /// Creates the block. Any biases of `down` are dropped.
    #[must_use]
    pub const fn new(
        inner: u32,
        product_shift: u8,
        down: &ResidualProjection,
        eps: [u64; 2],
        sum_shift: u8,
    ) -> Self {
        Self {
            inner,
            product_shift,
            down: ResidualProjection {
                low: down.low,
                shift: down.shift,
                bias: Vec::new(),
            },
            eps,
            sum: PostNorm::new(0, sum_shift).addition(),
        }
    }

    /// Returns the down projection.
    #[must_use]
    pub const fn down(&self) -> &ResidualProjection {
        &self.down
    }

    /// Returns the addition that turns the products of both norms into the post-norm's input.
    #[must_use]
    pub const fn sum(&self) -> &ResidualProjection {
        &self.sum
    }

    /// Returns the norms after this block and after the experts. Both keep their fractions.
    #[must_use]
    pub fn norms(&self) -> [PostNorm; 2] {
        self.eps.map(|eps| PostNorm {
            keeps_fraction: true,
            ..PostNorm::new(eps, self.sum.shift)
        })
    }
}

impl LayerFeatures {
    /// Returns the number of inner channels of the dense block beside the experts, or 0.
    #[must_use]
    pub fn dense_channels(&self) -> u32 {
        self.dense_block.as_ref().map_or(0, |block| block.inner)
    }
}

impl Int16Layer {
    /// Returns the dense block beside the experts as a plain feed-forward slice, so that the code
    /// of those can run it.
    #[must_use]
    pub fn dense_block(&self) -> Option<Self> {
        let block = self.features.dense_block.as_ref()?;
        let slice = Slice::FeedForward {
            inner: block.inner,
            shares_norm: false,
        };
        Some(Self {
            gate_bias: Vec::new(),
            gated: Some(block.product_shift),
            down: block.down.clone(),
            features: LayerFeatures {
                slice: Some(slice),
                ..LayerFeatures::default()
            },
            ..self.clone()
        })
    }

    /// Returns the addition that gives the output of the feed-forward step: the down projection's,
    /// or the sum of the experts and a dense block.
    #[must_use]
    pub fn feed_forward_output(&self) -> &ResidualProjection {
        let block = self.features.dense_block.as_ref();
        block.map_or(&self.down, DenseBlock::sum)
    }
}
