//! Parses and formats token amounts, which users type in tokens and the code stores in base units.
//! Nothing is rounded, and ambiguous input is rejected.

use crate::PoolError;
use crate::text::sanitise;
use obelysk_notes::VALUE_BITS;
use obelysk_starknet::Felt;
use obelysk_starknet::command::felt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Number of decimals of STRK, with which `--max-fee` is parsed.
const FEE_DECIMALS: u32 = 18;

/// An asset of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The asset's id in the pool.
    pub id: u32,
    pub address: Felt,
    /// The token's self-declared symbol, or its id in the pool. It is untrusted, since anyone can
    /// deploy a token with any symbol.
    pub symbol: String,
    /// Number of decimal places: one token is `10^decimals` base units.
    pub decimals: u8,
}

impl Token {
    /// Finds a token by its symbol, id or address.
    pub fn find<'a>(tokens: &'a [Self], name: &str) -> Result<&'a Self, PoolError> {
        let name = name.trim().to_ascii_lowercase();
        let number = felt(&name).ok();
        let is_match = |token: &&Self| match number {
            Some(number) => number == token.address || number == token.id.into(),
            None => token.symbol.eq_ignore_ascii_case(&name),
        };
        let listed = tokens
            .iter()
            .map(|token| format!("{} (asset {})", token.symbol, token.id))
            .collect::<Vec<_>>()
            .join(", ");
        Err(PoolError::Input(
            match tokens.iter().filter(is_match).collect::<Vec<_>>()[..] {
                [token] => return Ok(token),
                [] if tokens.is_empty() => {
                    "the pool has no assets yet: its owner adds one with `pool register`".to_owned()
                }
                [] => format!(
                    "the pool has no asset {}: it has {listed}",
                    sanitise(&name, 70)
                ),
                _ => format!(
                    "several tokens have the symbol {name}: give the address of the one you mean; \
                     `pool status` lists them"
                ),
            },
        ))
    }

    /// Parses an amount of tokens, like 1.5, into base units.
    pub(crate) fn parse_amount(&self, text: &str) -> Result<u128, PoolError> {
        let text = text.trim();
        let invalid_amount = |reason: &str| {
            PoolError::Input(format!(
                "`{}` is not a valid amount of {}: {reason}",
                sanitise(text, 60),
                self.symbol
            ))
        };
        let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
        if integer.len() + fraction.len() == 0
            || !integer
                .bytes()
                .chain(fraction.bytes())
                .all(|b| b.is_ascii_digit())
        {
            return Err(invalid_amount(
                "write it like 1234.5, without sign, unit, exponent or thousands separators",
            ));
        }
        let fraction = fraction.trim_end_matches('0');
        let decimals = usize::from(self.decimals);
        if fraction.len() > decimals {
            return Err(invalid_amount(&format!("it has {decimals} decimals")));
        }
        let units = format!("0{integer}{fraction:0<decimals$}")
            .parse::<u128>()
            .ok()
            .filter(|units| units >> VALUE_BITS == 0);
        units.ok_or_else(|| {
            invalid_amount(&format!("a pool holds less than 2^{VALUE_BITS} base units"))
        })
    }

    /// Like [`Self::parse_amount`], but rejects zero.
    pub(crate) fn parse_positive_amount(&self, text: &str) -> Result<u128, PoolError> {
        match self.parse_amount(text)? {
            0 => Err(PoolError::Input(format!(
                "an amount of 0 {} pays nothing: give more",
                self.symbol
            ))),
            units => Ok(units),
        }
    }

    /// Formats base units as an exact decimal number of tokens.
    pub(crate) fn format_decimal(&self, units: u128) -> String {
        let decimals = usize::from(self.decimals);
        let digits = format!("{units:0>width$}", width = decimals + 1);
        let (integer, fraction) = digits.split_at(digits.len() - decimals);
        format!("{integer}.{}", fraction.trim_end_matches('0'))
            .trim_end_matches('.')
            .to_owned()
    }

    /// Formats an amount like "1.5 STRK".
    pub(crate) fn format_short(&self, units: u128) -> String {
        format!("{} {}", self.format_decimal(units), self.symbol)
    }

    /// Formats an amount like "1.5 STRK (1500000000000000000 base units)".
    pub(crate) fn format_long(&self, units: u128) -> String {
        format!("{} ({units} base units)", self.format_short(units))
    }

    /// Formats an amount as JSON. The numbers are strings, so that parsers do not round them.
    pub(crate) fn amount_json(&self, units: u128) -> Value {
        json!({ "tokens": self.format_decimal(units), "base_units": units.to_string() })
    }

    pub fn json(&self) -> Value {
        json!({ "id": self.id, "token": self.address, "symbol": self.symbol, "decimals": self.decimals })
    }

    /// Converts `--max-fee`, which is in units of `10^-18` tokens, into base units of this token.
    pub(crate) fn max_fee_units(&self, max_fee: u128) -> u128 {
        match u32::from(self.decimals) {
            fewer @ ..=FEE_DECIMALS => max_fee / 10_u128.pow(FEE_DECIMALS - fewer),
            more => max_fee.saturating_mul(10_u128.saturating_pow(more - FEE_DECIMALS)),
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn token(id: u32, symbol: &str, decimals: u8) -> Token {
        Token {
            id,
            address: Felt::from(0x1000 + id),
            symbol: symbol.to_owned(),
            decimals,
        }
    }

    #[test]
    fn amounts_are_exact_or_refused() {
        let usdc = token(1, "USDC", 6);
        for (text, units) in [
            ("0", 0),
            ("10", 10_000_000),
            ("1.5", 1_500_000),
            ("0.000001", 1),
        ] {
            assert_eq!(
                (
                    usdc.parse_amount(text).unwrap(),
                    usdc.format_decimal(units).as_str()
                ),
                (units, text)
            );
        }
        assert_eq!(
            [" .5 ", "0.50000000", "00.5"].map(|text| usdc.parse_amount(text).unwrap()),
            [500_000; 3]
        );
        for bad in [
            "",
            ".",
            "-1",
            "+1",
            "1e3",
            "1,5",
            "1,000",
            "1 000",
            "0x10",
            "1.2.3",
            "0.0000001",
            "1 USDC",
            "٣",
        ] {
            assert!(usdc.parse_amount(bad).is_err(), "{bad}");
        }
        let indivisible = token(2, "ONE", 0);
        assert_eq!(
            indivisible.format_decimal(
                indivisible
                    .parse_amount(&((1_u128 << 112) - 1).to_string())
                    .unwrap()
            ),
            ((1_u128 << 112) - 1).to_string()
        );
        assert!(
            indivisible
                .parse_amount(&(1_u128 << 112).to_string())
                .is_err()
                && indivisible.parse_positive_amount("0").is_err()
        );
        assert_eq!(
            (
                indivisible.format_decimal(100).as_str(),
                token(3, "X", 255).parse_amount("0").unwrap()
            ),
            ("100", 0)
        );
        assert_eq!(
            [
                usdc.max_fee_units(1_500_000_900_000_000_000),
                token(3, "X", 20).max_fee_units(7)
            ],
            [1_500_000, 700]
        );
    }

    #[test]
    fn an_ambiguous_symbol_is_rejected() {
        let all = [
            token(1, "STRK", 18),
            token(2, "USDC", 6),
            token(3, "usdc", 18),
            token(4, "1", 0),
        ];
        assert_eq!(
            ["strk", "1", "0x1002", "0X1003"].map(|name| Token::find(&all, name).unwrap().id),
            [1, 1, 2, 3]
        );
        assert!(
            Token::find(&all, "USDC")
                .unwrap_err()
                .to_string()
                .contains("several")
        );
        assert!(
            Token::find(&all, "ETH")
                .unwrap_err()
                .to_string()
                .contains("STRK (asset 1)")
        );
    }
}
