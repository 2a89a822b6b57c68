//! Parses felts from text. The parsers of [`Felt`] reduce some numbers modulo the field's prime,
//! which would silently turn a mistyped address or key into another one.

use starknet_rust_core::types::Felt;

/// Number of decimal digits of the largest felt.
const MAX_DECIMAL_DIGITS: usize = 76;
/// Number of hexadecimal digits of the largest felt.
const MAX_HEX_DIGITS: usize = 63;

/// Parses a number below the field's prime, in decimal or as [`parse_hex`] does.
pub(crate) fn parse(text: &str) -> Option<Felt> {
    parse_hex(text).or_else(|| {
        let digits = significant_digits(text, 10, MAX_DECIMAL_DIGITS)?;
        Felt::from_dec_str(digits)
            .ok()
            .filter(|felt| felt.to_string() == digits)
    })
}

/// Parses a hexadecimal number below the field's prime, with the prefix `0x`. Letter case is
/// ignored, because wallets show addresses with a mixed-case checksum.
pub(crate) fn parse_hex(text: &str) -> Option<Felt> {
    let digits = text
        .strip_prefix("0x")
        .or_else(|| text.strip_prefix("0X"))?;
    let digits = significant_digits(digits, 16, MAX_HEX_DIGITS)?;
    // `from_hex` rejects numbers above the prime, but reduces the prime itself to zero. The result
    // is not formatted for a comparison, because it may be a private key.
    Felt::from_hex(digits)
        .ok()
        .filter(|felt| *felt != Felt::ZERO || digits == "0")
}

/// Removes leading zeros. Returns `None` unless `text` is a number of at most `max_digits` digits.
fn significant_digits(text: &str, radix: u32, max_digits: usize) -> Option<&str> {
    if text.is_empty() || !text.chars().all(|c| c.is_digit(radix)) {
        return None;
    }
    match text.trim_start_matches('0') {
        "" => Some("0"),
        digits => (digits.len() <= max_digits).then_some(digits),
    }
}

#[cfg(test)]
mod tests {
    use crate::Felt;
    use crate::chain::Network;
    use crate::command::felt;

    const PRIME: &str =
        "3618502788666131213697322783095070105623107215331596699973092056135872020481";
    const PRIME_HEX: &str = "0x800000000000011000000000000000000000000000000000000000000000001";

    #[test]
    fn letter_case_and_leading_zeros_are_ignored() {
        let padded = format!("0x{:0>64}", "aB");
        for text in ["0xab", "0xAB", "0XaB", &padded, "171", "0171"] {
            assert_eq!(felt(text), Ok(Felt::from(171)), "{text}");
        }
        for text in ["0", "00", "0x0", "0x000"] {
            assert_eq!(felt(text), Ok(Felt::ZERO), "{text}");
        }
    }

    #[test]
    fn only_numbers_below_the_prime_are_accepted() {
        assert_eq!(felt(&Felt::MAX.to_string()), Ok(Felt::MAX));
        assert_eq!(felt(&format!("{:#x}", Felt::MAX)), Ok(Felt::MAX));
        let too_large = [
            PRIME.to_owned(),
            PRIME_HEX.to_owned(),
            format!("{PRIME}0"),
            format!("{PRIME_HEX}0"),
            "9".repeat(76),
            "9".repeat(100),
            format!("0x{}", "f".repeat(63)),
            format!("0x{}", "f".repeat(100)),
        ];
        for text in too_large {
            assert!(felt(&text).is_err(), "{text}");
        }
        assert!(PRIME_HEX.parse::<Network>().is_err());
    }

    #[test]
    fn malformed_numbers_are_rejected() {
        for text in [
            "", "0x", "ab", "0x0x1", "-0", "-1", "+1", " 1", "0xg", "1.0",
        ] {
            assert!(felt(text).is_err(), "{text}");
        }
    }
}
