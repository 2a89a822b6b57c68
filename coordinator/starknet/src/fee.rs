//! Computes resource bounds and worst-case fees for transactions, and formats and parses STRK
//! amounts.
//!
//! Amounts are in fri (10^-18 STRK). All sums are checked, so a fee that overflows is rejected
//! instead of wrapping.

use serde::{Deserialize, Serialize};
use starknet_rust_core::types::FeeEstimate;

/// Fri in one STRK.
pub const FRI_PER_STRK: u128 = 1_000_000_000_000_000_000;
/// The network's L2 gas limit per transaction. Declarations, which pay for every felt of their
/// class, are exempt.
pub const MAX_L2_GAS: u64 = 1_110_000_000;
/// The most gas that an account which is charged by Cairo steps was measured to use, in percent of
/// the gas of an account which is charged by gas.
pub(crate) const STEPS_GAS_PERCENT: u64 = 154;
/// Minimum price of L2 gas on every public network, in fri per unit.
pub const MIN_L2_PRICE: u128 = 8_000_000_000;
/// Default gas margin, in percent. Actual execution may differ from the simulation by a storage
/// slot or two.
const DEFAULT_GAS_MARGIN: u16 = 30;
/// Default price margin, in percent. A full block raises the L2 gas price by up to 9.5 %, so doubling
/// takes 8 of them. A session signs again if the price outruns this.
const DEFAULT_PRICE_MARGIN: u16 = 100;

/// The tip and the safety margins that an account adds to a fee estimate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bid {
    /// Tip per unit of L2 gas, in fri. A congested network includes higher tips first.
    pub tip: u64,
    /// Percentage by which the gas bounds exceed the estimated amounts.
    pub gas_margin: u16,
    /// Percentage by which the price bounds exceed the current prices.
    pub price_margin: u16,
}

impl Default for Bid {
    fn default() -> Self {
        Self {
            tip: 0,
            gas_margin: DEFAULT_GAS_MARGIN,
            price_margin: DEFAULT_PRICE_MARGIN,
        }
    }
}

impl Bid {
    /// Adds the margins to the estimated usage, capping L2 gas at `limit`.
    pub(crate) fn add_margins(&self, usage: &Bounds, limit: u64) -> Bounds {
        let add_margins = |used: Bound, limit: u64| Bound {
            amount: used
                .amount
                .saturating_mul(100 + u64::from(self.gas_margin))
                .div_ceil(100)
                .min(limit),
            price: used
                .price
                .saturating_mul(100 + u128::from(self.price_margin))
                .div_ceil(100),
        };
        Bounds {
            l1_gas: add_margins(usage.l1_gas, u64::MAX),
            l1_data_gas: add_margins(usage.l1_data_gas, u64::MAX),
            l2_gas: add_margins(usage.l2_gas, limit),
        }
    }

    /// Returns the fee in fri for these amounts and prices, including the tip. Saturates on
    /// overflow.
    pub(crate) fn cost(&self, bounds: &Bounds) -> u128 {
        bounds
            .worst()
            .unwrap_or(u128::MAX)
            .saturating_add(u128::from(self.tip) * u128::from(bounds.l2_gas.amount))
    }
}

/// The maximum amount of one resource, and its maximum unit price.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bound {
    /// Number of units.
    pub amount: u64,
    /// Fri per unit.
    #[serde(with = "decimal")]
    pub price: u128,
}

/// A transaction's resource bounds. The network never charges more than these.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bounds {
    /// Gas for messages to the base layer (L1).
    pub l1_gas: Bound,
    /// Gas for publishing state changes.
    pub l1_data_gas: Bound,
    /// Gas for execution, calldata and events.
    pub l2_gas: Bound,
}

impl Bounds {
    /// Returns the amounts and prices of an estimate, without margins.
    pub(crate) fn without_margins(estimate: &FeeEstimate) -> Self {
        let bound = |amount, price| Bound { amount, price };
        Self {
            l1_gas: bound(estimate.l1_gas_consumed, estimate.l1_gas_price),
            l1_data_gas: bound(estimate.l1_data_gas_consumed, estimate.l1_data_gas_price),
            l2_gas: bound(estimate.l2_gas_consumed, estimate.l2_gas_price),
        }
    }

    /// Bounds for a simulation: the maximum gas at a price of zero, so that no fee is charged and
    /// the balance does not matter.
    pub(crate) const SIMULATION: Self = Self {
        l1_gas: Bound {
            amount: 0,
            price: 0,
        },
        l1_data_gas: Bound {
            amount: 0,
            price: 0,
        },
        l2_gas: Bound {
            amount: MAX_L2_GAS,
            price: 0,
        },
    };

    /// Returns whether any price bound is below the current price, so that the transaction has to
    /// wait for prices to fall.
    pub(crate) fn is_below_current_prices(&self, current: &Self) -> bool {
        let is_below =
            |offered: Bound, current: Bound| offered.amount > 0 && offered.price < current.price;
        is_below(self.l2_gas, current.l2_gas)
            || is_below(self.l1_data_gas, current.l1_data_gas)
            || is_below(self.l1_gas, current.l1_gas)
    }

    /// Returns the worst-case fee in fri, or `None` on overflow.
    pub(crate) fn worst(&self) -> Option<u128> {
        [self.l1_gas, self.l1_data_gas, self.l2_gas]
            .iter()
            .try_fold(0_u128, |sum, bound| {
                sum.checked_add(u128::from(bound.amount).checked_mul(bound.price)?)
            })
    }
}

/// Formats an amount of fri as STRK, exactly and without trailing zeros.
pub fn strk(fri: u128) -> String {
    let whole = fri / FRI_PER_STRK;
    let fraction = fri % FRI_PER_STRK;
    if fraction == 0 {
        whole.to_string()
    } else {
        format!("{whole}.{fraction:018}")
            .trim_end_matches('0')
            .to_owned()
    }
}

/// Formats an amount of fri as STRK with four significant digits, but always keeps the whole
/// integer part. Rounds up, so that the result can be used as a fee limit.
pub fn strk_rounded_up(fri: u128) -> String {
    let unit = 10_u128
        .pow(fri.checked_ilog10().unwrap_or(0).saturating_sub(3))
        .min(FRI_PER_STRK);
    strk(fri.div_ceil(unit).saturating_mul(unit))
}

/// Parses a decimal STRK amount, such as `12` or `0.25`, into fri.
///
/// # Errors
/// Returns a message for the command line if the amount is invalid.
pub fn parse_strk(text: &str) -> Result<u128, String> {
    let invalid = || format!("{text} is not a valid amount of STRK: write it like 0.25");
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let all_digits = |t: &str| t.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty()
        || !all_digits(whole)
        || !all_digits(fraction)
        || fraction.len() > 18
        || text.ends_with('.')
    {
        return Err(invalid());
    }
    let whole: u128 = whole.parse().map_err(|_| invalid())?;
    let fraction: u128 = format!("{fraction:0<18}").parse().map_err(|_| invalid())?;
    whole
        .checked_mul(FRI_PER_STRK)
        .and_then(|w| w.checked_add(fraction))
        .ok_or_else(invalid)
}

/// Serialises amounts as decimal strings, because not every JSON parser handles numbers above 2^53.
pub(crate) mod decimal {
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &u128, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<u128, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strk_amounts_round_trip() {
        for (text, fri) in [
            ("0", 0),
            ("12", 12 * FRI_PER_STRK),
            ("0.25", FRI_PER_STRK / 4),
            ("0.000000000000000001", 1),
        ] {
            assert_eq!(parse_strk(text), Ok(fri));
            assert_eq!(strk(fri), text);
        }
        for bad in [
            "",
            ".5",
            "5.",
            "-1",
            "1e3",
            "0x10",
            "1.0000000000000000001",
            "999999999999999999999999999999999999999",
        ] {
            assert!(parse_strk(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn rounded_amounts_are_short_and_never_too_low() {
        for (exact, shown) in [
            ("0", "0"),
            ("13.6801", "13.69"),
            ("0.0296001", "0.02961"),
            ("99.999", "100"),
            ("12345.1", "12346"),
        ] {
            assert_eq!(strk_rounded_up(parse_strk(exact).unwrap()), shown);
        }
        assert_eq!(strk_rounded_up(u128::MAX), strk(u128::MAX));
    }

    #[test]
    fn the_worst_case_is_the_sum_and_never_wraps() {
        let bound = Bound {
            amount: 3,
            price: 5,
        };
        assert_eq!(
            Bounds {
                l1_gas: bound,
                l1_data_gas: bound,
                l2_gas: Bound {
                    amount: 2,
                    price: 7
                }
            }
            .worst(),
            Some(44)
        );
        let largest = Bound {
            amount: u64::MAX,
            price: u128::MAX,
        };
        assert_eq!(
            Bounds {
                l1_gas: largest,
                ..Bounds::default()
            }
            .worst(),
            None
        );
    }

    #[test]
    fn bounds_add_margins_up_to_the_network_gas_limit() {
        let estimate = FeeEstimate {
            l1_gas_consumed: 0,
            l1_gas_price: 10,
            l2_gas_consumed: 1_000_000_000,
            l2_gas_price: 3,
            l1_data_gas_consumed: 100,
            l1_data_gas_price: 7,
            overall_fee: 3_000_000_700,
        };
        let used = Bounds::without_margins(&estimate);
        let bounds = Bid::default().add_margins(&used, MAX_L2_GAS);
        assert_eq!(
            bounds.l2_gas,
            Bound {
                amount: MAX_L2_GAS,
                price: 6
            }
        );
        assert_eq!(
            bounds.l1_data_gas,
            Bound {
                amount: 130,
                price: 14
            }
        );
        assert_eq!(
            Bid::default().add_margins(&used, u64::MAX).l2_gas,
            Bound {
                amount: 1_300_000_000,
                price: 6
            }
        );
        assert!(bounds.worst().expect("fits") > estimate.overall_fee);
    }
}
