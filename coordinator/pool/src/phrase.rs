//! Generates and parses the 24-word BIP-39 recovery phrase from which all keys are derived. Parsing
//! accepts the layouts in which people write phrases down, and error messages never contain a word
//! of the phrase.

use crate::{PoolError, random};
use bip39::{Error, Language, Mnemonic};
use zeroize::Zeroizing;

/// Number of words in a phrase, encoding 256 bits and a checksum.
pub const WORDS: usize = 24;

/// Generates a random phrase.
pub fn create() -> Result<Zeroizing<String>, PoolError> {
    let entropy = Zeroizing::new(random::bytes::<32>()?);
    let mnemonic =
        Mnemonic::from_entropy(&*entropy).map_err(|e| PoolError::Internal(e.to_string()))?;
    Ok(Zeroizing::new(mnemonic.to_string()))
}

/// Normalises a phrase to lower-case words separated by single spaces. If every word is numbered,
/// the numbers determine the order, because backup sheets often have several columns.
pub fn normalise(text: &str) -> Zeroizing<String> {
    let mut words = Vec::<(Option<u32>, &str)>::new();
    let mut number = None;
    for part in text
        .split(|c: char| !c.is_alphanumeric())
        .filter(|part| !part.is_empty())
    {
        let (digits, word) = part.split_at(
            part.find(|c: char| !c.is_ascii_digit())
                .unwrap_or(part.len()),
        );
        number = digits.parse().ok().or(number);
        if !word.is_empty() {
            words.push((number.take(), word));
        }
    }
    if words.iter().all(|(number, _)| number.is_some()) {
        words.sort_by_key(|(number, _)| *number);
    }
    let mut text = Zeroizing::new(
        words
            .iter()
            .map(|(_, word)| *word)
            .collect::<Vec<_>>()
            .join(" "),
    );
    text.make_ascii_lowercase();
    text
}

/// Returns the BIP-39 seed of a normalised phrase, with an empty passphrase.
pub fn seed(phrase: &str) -> Result<Zeroizing<[u8; 64]>, PoolError> {
    let count = phrase.split_whitespace().count();
    let reason = match Mnemonic::parse_in_normalized(Language::English, phrase) {
        _ if count != WORDS => format!("has {count} words instead of {WORDS}"),
        Ok(words) => return Ok(Zeroizing::new(words.to_seed_normalized(""))),
        Err(Error::UnknownWord(index)) => format!(
            "contains a word that is not in the BIP-39 list: check word {}",
            index + 1
        ),
        Err(_) => "has an invalid checksum: a word is wrong, or two words are swapped".to_owned(),
    };
    Err(PoolError::Input(format!("the phrase {reason}")))
}
