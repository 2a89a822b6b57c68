//! Parses the arguments of a contract's function from the command line.

use crate::command::felt;
use starknet_rust_core::types::Felt;

/// Parses felts and lists, which spaces separate. A list such as `[7, 8]` becomes its length followed by its
/// elements, which may be lists too. The words are joined first, so it does not matter how a shell split them.
///
/// # Errors
/// Returns a message for the user if a bracket has no partner, or a word is not a felt.
pub fn parse_arguments(words: &[String]) -> Result<Vec<Felt>, String> {
    // An empty argument is usually an unset variable, and dropping it would shift all later ones.
    if words.iter().any(|word| word.trim().is_empty()) {
        return Err("an argument is empty: write an empty list as []".to_owned());
    }
    let text = words.join(" ").replace('[', " [ ").replace(']', " ] ");
    let mut felts = Vec::new();
    // The position of each open list's length.
    let mut open = Vec::new();
    for word in text.replace(',', " , ").split_whitespace() {
        // Outside a list a comma is refused, so that 1,000 does not become two arguments.
        if word == "," && !open.is_empty() {
            continue;
        }
        if word == "]" {
            open.pop().ok_or("an argument has a ] without a [")?;
            continue;
        }
        if let Some(&length) = open.last() {
            felts[length] += Felt::ONE;
        }
        if word == "[" {
            open.push(felts.len());
            felts.push(Felt::ZERO);
        } else {
            felts.push(felt(word)?);
        }
    }
    match open.is_empty() {
        true => Ok(felts),
        false => Err("an argument has a [ without a ]".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &[&str]) -> Result<Vec<Felt>, String> {
        parse_arguments(&Vec::from_iter(words.iter().map(|&word| word.to_owned())))
    }

    #[test]
    fn a_list_gets_its_length_however_a_shell_splits_it() {
        let expected = Ok([9, 2, 7, 8, 0].map(Felt::from).to_vec());
        assert_eq!(parse(&["9", "2", "7", "8", "0"]), expected);
        assert_eq!(parse(&["9", "[7, 8]", "[]"]), expected);
        assert_eq!(parse(&["9", "[7,", "0x8]", "[", "]"]), expected);
        assert_eq!(parse(&["9 [7,8] []"]), expected);
        let nested = Ok([3, 1, 5, 0, 2, 6, 7].map(Felt::from).to_vec());
        assert_eq!(parse(&["[[5], [], [6, 7]]"]), nested);
    }

    #[test]
    fn malformed_arguments_are_refused() {
        for text in ["[1", "1]", "[[1]", "[-1]", "[1] (1 tokens)", "", "1,000"] {
            assert!(parse(&[text]).is_err(), "{text}");
        }
    }
}
