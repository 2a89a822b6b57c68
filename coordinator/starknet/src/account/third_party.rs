//! Reads the account files of other tools. An sncast file (version 1 or 2) lists accounts for all
//! networks; a starkli file describes one account, whose key is in a keystore.

use crate::network::Network;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use zeroize::Zeroizing;

/// The address and key location of the selected account.
pub(super) struct SelectedAccount {
    pub address: String,
    pub key: KeySource,
}

/// Location of an account's private key.
pub(super) enum KeySource {
    Inline(Zeroizing<String>),
    /// A keystore, with its path relative to the account file if the file specifies one.
    Keystore(Option<PathBuf>),
}

/// sncast accounts by network, then by name.
type Accounts = BTreeMap<String, BTreeMap<String, SncastAccount>>;

/// An sncast accounts file of version 2 or later.
#[derive(Deserialize)]
struct VersionedSncastFile {
    version: u32,
    accounts: Accounts,
}

#[derive(Deserialize)]
struct SncastAccount {
    address: String,
    /// Used by version 1 files.
    private_key: Option<Zeroizing<String>>,
    /// Used by version 2 files.
    signer: Option<Signer>,
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Signer {
    PrivateKey {
        private_key: Zeroizing<String>,
    },
    Keystore {
        path: PathBuf,
    },
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct StarkliFile {
    deployment: Deployment,
}

#[derive(Deserialize)]
struct Deployment {
    address: Option<String>,
}

/// The reason why no account can be selected from a file. No message contains a key.
#[derive(Debug, thiserror::Error)]
pub(super) enum SelectError {
    #[error("the account is not deployed: run `starkli account deploy`")]
    NotDeployed,
    #[error("its format version {0} is newer than this release supports")]
    Version(u32),
    #[error("the key of {name} is on another device, which cannot sign here")]
    ExternalKey { name: String },
    #[error("it has no account for this network")]
    NoAccount,
    #[error("it has no account of that name for this network; available accounts: {names}")]
    UnknownName { names: String },
    #[error("it has several accounts: choose with --account-name, one of {names}")]
    Ambiguous { names: String },
}

/// Selects an account from an sncast or starkli file, by network and, if there are several, by
/// name. Returns `None` if the file is in neither format.
///
/// # Errors
/// Fails if the account is missing, ambiguous or unable to sign on this machine.
pub(super) fn select_account(
    bytes: &[u8],
    network: Option<&str>,
    name: Option<&str>,
) -> Option<Result<SelectedAccount, SelectError>> {
    if let Ok(StarkliFile { deployment }) = serde_json::from_slice(bytes) {
        return Some(
            deployment
                .address
                .ok_or(SelectError::NotDeployed)
                .map(|address| SelectedAccount {
                    address,
                    key: KeySource::Keystore(None),
                }),
        );
    }
    let networks = match serde_json::from_slice::<VersionedSncastFile>(bytes) {
        Ok(VersionedSncastFile {
            version: 2,
            accounts,
        }) => accounts,
        Ok(VersionedSncastFile { version, .. }) => {
            return Some(Err(SelectError::Version(version)));
        }
        Err(_) => serde_json::from_slice(bytes).ok()?,
    };
    // Map the network to sncast's names for it. A local node uses Sepolia's chain id.
    let sncast_names = match network.and_then(|name| {
        Network {
            local: false,
            ..name.parse().ok()?
        }
        .public_name()
    }) {
        Some("sepolia") => Some(["alpha-sepolia", "SN_SEPOLIA"]),
        Some("mainnet") => Some(["alpha-mainnet", "SN_MAIN"]),
        _ => None,
    };
    let matching_networks = networks.into_iter().filter(|(network, _)| {
        sncast_names.is_none_or(|sncast_names| sncast_names.contains(&network.as_str()))
    });
    let mut candidates: Vec<(String, SncastAccount)> = matching_networks
        .flat_map(|(_, accounts)| accounts)
        .collect();
    let names = candidates
        .iter()
        .map(|(name, _)| name.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    candidates.retain(|(candidate_name, _)| name.is_none_or(|name| name == candidate_name));
    Some(match (candidates.pop(), candidates.len()) {
        (Some((name, account)), 0) => account
            .into_selected()
            .ok_or(SelectError::ExternalKey { name }),
        (None, _) if names.is_empty() => Err(SelectError::NoAccount),
        (None, _) => Err(SelectError::UnknownName { names }),
        (Some(_), _) => Err(SelectError::Ambiguous { names }),
    })
}

impl SncastAccount {
    fn into_selected(self) -> Option<SelectedAccount> {
        let key = match (self.private_key, self.signer) {
            (Some(key), _) | (None, Some(Signer::PrivateKey { private_key: key })) => {
                KeySource::Inline(key)
            }
            (None, Some(Signer::Keystore { path })) => KeySource::Keystore(Some(path)),
            (None, Some(Signer::Other) | None) => return None,
        };
        Some(SelectedAccount {
            address: self.address,
            key,
        })
    }
}
