//! Describes a router that ranks sigmoids (`docs/specification/layer-features.md`, "Sigmoid
//! routing").

use super::Experts;

/// Routing by *affinities*: the sigmoids of the logits, plus a bias. A token uses experts only from
/// the groups whose two best affinities have the largest sums.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SigmoidRouting {
    /// Number of groups, a power of two. Expert e belongs to group `e % groups`.
    pub groups: u32,
    /// Number of groups that each token may use.
    pub active_groups: u32,
    /// Each expert's bias, which affects its choice but not its weight.
    pub bias: Vec<i32>,
}

impl SigmoidRouting {
    /// Number of fractional bits of a sigmoid and of a bias.
    pub const FRACTION_LOG: usize = 17;
    /// Affinities are not negative, and are below this limit.
    pub const AFFINITY_LIMIT: i32 = 1 << 20;
    /// Largest bias.
    pub const MAX_BIAS: i32 = Self::AFFINITY_LIMIT - (1 << Self::FRACTION_LOG);

    /// Creates the routing.
    #[must_use]
    pub const fn new(groups: u32, active_groups: u32, bias: Vec<i32>) -> Self {
        Self {
            groups,
            active_groups,
            bias,
        }
    }

    /// Returns whether the groups and biases are valid for these experts.
    #[must_use]
    pub fn suits(&self, experts: Experts) -> bool {
        let members = experts.count / self.groups.max(1);
        let max_active = self.groups.saturating_sub(1).clamp(1, Experts::MAX_ACTIVE);
        experts.renormalise
            && !experts.scales_input
            && self.groups.is_power_of_two()
            && experts.count.is_multiple_of(self.groups)
            && members >= 2
            && (1..=max_active).contains(&self.active_groups)
            && experts.active <= self.active_groups * members
            && self.bias.len() == experts.count as usize
            && self
                .bias
                .iter()
                .all(|bias| (0..=Self::MAX_BIAS).contains(bias))
    }
}
