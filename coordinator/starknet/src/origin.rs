//! Checks which class a contract was originally deployed with. Its current class is not enough to
//! trust it: any contract can fill its storage, emit events and then replace its class with the
//! verifier's, and so show verdicts that were never proved.
//!
//! Obelysk's classes cannot replace themselves, so a contract deployed with one of them has never
//! had another class. The verifier's class hash also covers its libraries, whose class hashes are
//! constants of its code. The RPC node is trusted here to the same extent as it is for the verdicts
//! themselves.

use crate::chain::Chain;
use crate::deploy::{self, DEPLOYER};
use crate::events::EmittedEvent;
use crate::release::{
    COMPRESSED_VERIFIER, PREVIOUS_VERIFIER, RECORDS, VERIFIER, missing_libraries,
};
use crate::transaction::contract_address;
use crate::{Account, ChainError, Felt};
use starknet_rust_core::types::BlockId;
use std::ops::RangeInclusive;
use std::path::Path;

/// Superseded verifier classes, whose deployed contracts are still trusted.
const EARLIER_VERIFIERS: [Felt; 3] = [
    PREVIOUS_VERIFIER,
    Felt::from_hex_unchecked("0x15a7ed2f9fec26111de4b31fd5dc81f7342a0338a8af7cb5652c47c19b81c48"),
    Felt::from_hex_unchecked("0x34b5018a302c6a246974de600a8ef2300c079ddc22bd13d2f614b5cd22f33bb"),
];
/// Address of the older Universal Deployer Contract, which starkli uses.
const LEGACY_DEPLOYER: Felt =
    Felt::from_hex_unchecked("0x41a78e741e5af2fec34b695679bc6891742439f7afb8484ecd7766661ad02bf");
/// Number of small salts, as typed by hand, that are tried locally before querying the node.
const SMALL_SALTS: u8 = 16;
/// Maximum number of pages of a deployer's events to scan when the node cannot narrow down the
/// deployment block. This covers all the events of a local node.
const MAX_PAGES: usize = 16;

/// The purpose of an Obelysk contract.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Verifies proofs.
    Verifier,
    /// Timestamps file hashes.
    Records,
}

impl Role {
    /// Returns the role of a class from this release or an earlier one, or `None` for any other
    /// class.
    pub(crate) fn from_class(class: Felt) -> Option<Self> {
        let is_verifier = [VERIFIER.class, COMPRESSED_VERIFIER.class].contains(&class)
            || EARLIER_VERIFIERS.contains(&class);
        is_verifier
            .then_some(Self::Verifier)
            .or((class == RECORDS.class).then_some(Self::Records))
    }

    /// Returns the name of the role.
    pub fn name(self) -> &'static str {
        match self {
            Self::Verifier => VERIFIER.name,
            Self::Records => RECORDS.name,
        }
    }
}

/// Checks that the contract at `address` was deployed with its current class, and that this is an
/// Obelysk class for `role`. Any other class passes only if the contract was deployed by
/// `own_account`, whose owner knows what was compiled.
///
/// # Errors
/// Returns `NoContract` or `Origin`, or fails if the node is unreachable.
pub async fn check(
    chain: &Chain,
    address: Felt,
    role: Role,
    own_account: Option<Felt>,
) -> Result<(), ChainError> {
    check_origin(chain, address, role, own_account, false).await
}

/// Like [`check`], for an account and its home folder. If the node no longer has the deployment
/// event, the account's local deployment journal counts as evidence.
///
/// # Errors
/// Fails like [`check`].
pub async fn check_for_account(
    chain: &Chain,
    address: Felt,
    role: Role,
    account: &Account,
    home: &Path,
) -> Result<(), ChainError> {
    check_origin(
        chain,
        address,
        role,
        Some(account.address()),
        deploy::journal_path(chain, address, account, home).exists(),
    )
    .await
}

async fn check_origin(
    chain: &Chain,
    address: Felt,
    role: Role,
    own_account: Option<Felt>,
    has_deployment_journal: bool,
) -> Result<(), ChainError> {
    let class = chain
        .class_hash_at(address)
        .await?
        .ok_or(ChainError::NoContract { address })?;
    if let Some(library) = missing_libraries(chain, class).await?.first() {
        return Err(ChainError::Origin {
            address,
            role: role.name(),
            reason: format!(
                "its library class {:#x} is not declared, so it cannot verify anything; `obelysk \
                 chain publish` declares it",
                library.class
            ),
        });
    }
    let is_release_class = Role::from_class(class) == Some(role);
    if is_release_class
        && (0..SMALL_SALTS).any(|salt| contract_address(salt.into(), class, &[]) == address)
    {
        return Ok(());
    }
    let reason = match find_deployment(chain, address).await? {
        Some(DeploymentEvent {
            class: original_class,
            ..
        }) if original_class != class => format!(
            "it began as class {original_class:#x}, which could have written any storage and \
             emitted any event"
        ),
        Some(DeploymentEvent { deployed_by, .. })
            if is_release_class || Some(deployed_by) == own_account =>
        {
            return Ok(());
        }
        None if has_deployment_journal => return Ok(()),
        None if is_release_class => "the node has no record of its deployment by a universal \
                                     deployer; an archive node may have one"
            .to_owned(),
        _ => format!(
            "its class {class:#x} is of no release, and this account is not known to have \
             deployed it"
        ),
    };
    Err(ChainError::Origin {
        address,
        role: role.name(),
        reason,
    })
}

/// A universal deployer's record of a deployment.
struct DeploymentEvent {
    /// The class that the contract was deployed with.
    class: Felt,
    /// The account that requested the deployment.
    deployed_by: Felt,
}

/// Searches the universal deployers' events for the contract's deployment.
async fn find_deployment(
    chain: &Chain,
    address: Felt,
) -> Result<Option<DeploymentEvent>, ChainError> {
    let blocks = deployment_block_range(chain, address).await?;
    let event_key = EmittedEvent::key("ContractDeployed")?;
    for deployer in [DEPLOYER, LEGACY_DEPLOYER] {
        let mut token = None;
        for _ in 0..MAX_PAGES {
            let page = match chain
                .events_in(deployer, blocks.clone(), token.as_deref())
                .await
            {
                // The range is too large for this node, or includes blocks that it has pruned.
                Err(ChainError::Rpc { .. }) if blocks.start() < blocks.end() => break,
                page => page?,
            };
            for event in page.events.iter().filter(|event| event.keys == [event_key]) {
                if let [deployed_address, deployed_by, _, class, ..] = event.data[..]
                    && deployed_address == address
                {
                    return Ok(Some(DeploymentEvent { class, deployed_by }));
                }
            }
            token = page.continuation_token;
            if token.is_none() {
                break;
            }
        }
    }
    Ok(None)
}

/// Returns the first and last block in which the contract may have been deployed. With an archive
/// node, the range is a single block.
async fn deployment_block_range(
    chain: &Chain,
    address: Felt,
) -> Result<RangeInclusive<u64>, ChainError> {
    // Binary search. In every block before `low`, the contract is absent or the node cannot tell.
    // If any block has the contract, `last_candidate` does.
    // `first_candidate` advances only past blocks in which the contract is known to be absent.
    let mut first_candidate = 0;
    let mut low = 0;
    let mut last_candidate = chain.block().await?;
    while low < last_candidate {
        let middle = low.midpoint(last_candidate);
        match chain.class_hash_in(address, BlockId::Number(middle)).await {
            Ok(Some(_)) => last_candidate = middle,
            Ok(None) => (first_candidate, low) = (middle + 1, middle + 1),
            Err(ChainError::Rpc { .. }) => low = middle + 1,
            Err(error) => return Err(error),
        }
    }
    Ok(first_candidate..=last_candidate)
}
