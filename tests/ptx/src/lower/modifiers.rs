//! The modifiers of an instruction. Translation takes those that it understands, and any that
//! remain are an error.

use super::{Lowered, Rejection};
use crate::program::{Combine, Type};

pub(super) struct Modifiers<'a>(Vec<&'a str>);

impl<'a> Modifiers<'a> {
    /// Splits an opcode into its name and its modifiers.
    pub(super) fn split(opcode: &'a str) -> (&'a str, Self) {
        let mut words = opcode.split('.');
        (words.next().unwrap_or_default(), Self(words.collect()))
    }

    /// Takes the first modifier for which `parse` has a result.
    pub(super) fn take_with<T>(&mut self, parse: impl Fn(&'a str) -> Option<T>) -> Option<T> {
        let position = self.0.iter().position(|word| parse(word).is_some())?;
        parse(self.0.remove(position))
    }

    pub(super) fn take(&mut self, word: &str) -> bool {
        self.take_any(&[word]).is_some()
    }

    pub(super) fn take_any(&mut self, words: &[&str]) -> Option<&'a str> {
        self.take_with(|word| words.contains(&word).then_some(word))
    }

    pub(super) fn require(&mut self, words: &[&str]) -> Lowered<&'a str> {
        self.take_any(words)
            .ok_or_else(|| Rejection::Here(format!("expected one of the modifiers {words:?}")))
    }

    /// Takes the first type.
    pub(super) fn take_type(&mut self) -> Lowered<Type> {
        self.take_with(Type::parse)
            .ok_or_else(|| "expected an integer type".into())
    }

    pub(super) fn take_combine(&mut self) -> Lowered<Combine> {
        let combine = self.take_with(|word| {
            Some(match word {
                "add" => Combine::Add,
                "min" => Combine::Min,
                "max" => Combine::Max,
                "and" => Combine::And,
                "or" => Combine::Or,
                "xor" => Combine::Xor,
                "exch" => Combine::Exchange,
                "cas" => Combine::CompareAndSwap,
                "inc" => Combine::Increment,
                "dec" => Combine::Decrement,
                _ => return None,
            })
        });
        combine.ok_or_else(|| "unsupported operation".into())
    }

    /// Drops scopes and cache hints, which change no result on one device.
    pub(super) fn drop_hints(&mut self) {
        const HINTS: [&str; 13] = [
            "cta", "gpu", "sys", "gl", "weak", "nc", "ca", "cg", "cs", "lu", "cv", "wb", "wt",
        ];
        self.0.retain(|word| {
            !HINTS.contains(word) && !word.starts_with("L1::") && !word.starts_with("L2::")
        });
    }

    pub(super) fn finish(self) -> Lowered<()> {
        match self.0.first() {
            None => Ok(()),
            Some(word) => Err(Rejection::Here(format!("unsupported modifier `.{word}`"))),
        }
    }
}
