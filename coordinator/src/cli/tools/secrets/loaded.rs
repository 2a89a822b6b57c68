//! Makes the values of an encrypted secrets file available to the running command. They are a
//! fallback for unset environment variables, and are never added to the environment.

use super::load_values;
use crate::cli::common::exit::Failure;
#[cfg(feature = "starknet")]
use obelysk_starknet::variables::{self, VariablesGuard as StarknetVariablesGuard};
use std::path::Path;
use std::sync::{PoisonError, RwLock};
use zeroize::Zeroizing;

type Lookup = Box<dyn Fn(&str) -> Option<Zeroizing<String>> + Send + Sync>;

static LOADED_SECRETS: RwLock<Option<Lookup>> = RwLock::new(None);

/// Keeps the secrets available to commands. Dropping the guard wipes them.
#[must_use]
pub(crate) struct SecretsGuard {
    /// Keeps the same secrets available to the Starknet crate.
    #[cfg(feature = "starknet")]
    _starknet_guard: StarknetVariablesGuard,
}

impl Drop for SecretsGuard {
    fn drop(&mut self) {
        *LOADED_SECRETS
            .write()
            .unwrap_or_else(PoisonError::into_inner) = None;
    }
}

/// Decrypts a file from `secrets encrypt`, if one is given, and makes its values available to the
/// whole process.
///
/// # Errors
/// Fails if the file cannot be decrypted or parsed.
pub(crate) fn load(file: Option<&Path>) -> Result<Option<SecretsGuard>, Failure> {
    let Some(file) = file else { return Ok(None) };
    let lookup = load_values(file)?;
    #[cfg(feature = "starknet")]
    let starknet_guard = variables::provide(&lookup);
    *LOADED_SECRETS
        .write()
        .unwrap_or_else(PoisonError::into_inner) = Some(Box::new(lookup));
    Ok(Some(SecretsGuard {
        #[cfg(feature = "starknet")]
        _starknet_guard: starknet_guard,
    }))
}

/// Returns the value of a variable from the environment, or else from the secrets file.
pub(crate) fn variable(name: &str) -> Option<Zeroizing<String>> {
    let from_env = std::env::var(name)
        .ok()
        .map(Zeroizing::new)
        .filter(|text| !text.is_empty());
    from_env.or_else(|| from_file(name))
}

/// Returns the value of a variable from the secrets file, ignoring the environment.
pub(crate) fn from_file(name: &str) -> Option<Zeroizing<String>> {
    let secrets = LOADED_SECRETS
        .read()
        .unwrap_or_else(PoisonError::into_inner);
    secrets
        .as_ref()
        .and_then(|lookup| lookup(name))
        .filter(|text| !text.is_empty())
}
