//! Looks up the variables that commands read: first in the environment, then among values provided
//! for a single command, for example from an encrypted secrets file.
//!
//! Provided values are never put into the environment, where other processes could see them, and
//! only the names listed here are accepted.

use crate::account::{ADDRESS, FALLBACK_VARIABLES, KEY, PASSWORD};
use crate::command::{FALLBACK_RPC, RPC};
use crate::paymaster;
use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};
use zeroize::Zeroizing;

/// Environment variable with the password of a pool wallet.
pub const WALLET_PASSWORD: &str = "OBELYSK_WALLET_PASSWORD";

/// All accepted variables, each with the alternative name that older scripts use, if any.
const ACCEPTED_NAMES: [(&str, Option<&str>); 7] = [
    (RPC, Some(FALLBACK_RPC)),
    (ADDRESS, Some(FALLBACK_VARIABLES.0)),
    (KEY, Some(FALLBACK_VARIABLES.1)),
    (PASSWORD, None),
    (WALLET_PASSWORD, None),
    (paymaster::KEY, None),
    (paymaster::MODE, None),
];

/// The fallback values installed by [`provide`], by variable name.
static PROVIDED_VALUES: RwLock<BTreeMap<&str, Zeroizing<String>>> = RwLock::new(BTreeMap::new());

/// Keeps the provided values available to commands, and wipes them when it is dropped.
#[must_use]
#[derive(Debug)]
pub struct VariablesGuard(());

impl Drop for VariablesGuard {
    fn drop(&mut self) {
        PROVIDED_VALUES
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .clear();
    }
}

/// Provides fallback values for variables that are not set in the environment. `find` looks up a
/// value by name.
pub fn provide(find: impl Fn(&str) -> Option<Zeroizing<String>>) -> VariablesGuard {
    let lookup = |(name, alternative): (&'static str, Option<&str>)| {
        // The value is stored under the main name, where it would hide the environment's variable
        // with the alternative name.
        let find_alternative = |name: &str| find(name).map(|value| from_env(name).unwrap_or(value));
        Some((name, find(name).or_else(|| find_alternative(alternative?))?))
    };
    *PROVIDED_VALUES
        .write()
        .unwrap_or_else(PoisonError::into_inner) =
        ACCEPTED_NAMES.into_iter().filter_map(lookup).collect();
    VariablesGuard(())
}

/// Returns the value of a variable from the environment, or else from the provided values.
pub fn variable(name: &str) -> Option<Zeroizing<String>> {
    from_env(name).or_else(|| {
        PROVIDED_VALUES
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .get(name)
            .cloned()
    })
}

fn from_env(name: &str) -> Option<Zeroizing<String>> {
    let value = std::env::var(name).ok().map(Zeroizing::new);
    value.filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn provided_values_are_found_by_either_name_until_the_guard_drops() {
        let lookup = |name: &str| {
            (name == "STARKNET_RPC" || name == "PATH").then(|| Zeroizing::new(name.to_owned()))
        };
        let guard = provide(lookup);
        assert_eq!(
            variable(RPC).as_deref().map(String::as_str),
            Some("STARKNET_RPC")
        );
        assert_ne!(
            variable("PATH").as_deref().map(String::as_str),
            Some("PATH")
        );
        drop(guard);
        assert_eq!(variable(RPC), None);
    }
}
