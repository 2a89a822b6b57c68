//! Defines the fee options of the commands that submit proofs on a user's behalf.

use clap::Args;

/// The tip and the margins, as `submit` has them.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct BidArgs {
    /// Tip per unit of L2 gas, in fri (10^-18 STRK) [default: 0].
    #[arg(long, value_name = "FRI")]
    pub tip: Option<u64>,
    /// Extra gas that a transaction may use, in percent of the estimate [default: 30].
    #[arg(long, value_name = "PERCENT")]
    pub gas_margin: Option<u16>,
    /// Allowed rise in gas prices, in percent. A lower margin needs a smaller balance and --max-fee
    /// [default: 100].
    #[arg(long, value_name = "PERCENT")]
    pub price_margin: Option<u16>,
}
