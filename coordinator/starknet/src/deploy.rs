//! Deploys a contract through the Universal Deployer Contract. The address depends only on the
//! class, salt and constructor arguments, not on the deploying account.

use crate::chain::{Chain, LandedTransaction};
use crate::session::{self, Estimate, Options, Step, estimate as estimate_steps};
use crate::transaction::{Call, contract_address, encode};
use crate::{Account, ChainError};
use starknet_rust_core::types::Felt;
use std::path::{Path, PathBuf};

/// Address of the Universal Deployer Contract. It is the same on every network.
pub(crate) const DEPLOYER: Felt =
    Felt::from_hex_unchecked("0x2ceed65a4bd731034c01113685c831b01c15d7d432f71afb1cf1634b53a2125");

/// The parameters of a contract deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deployment {
    /// Class hash.
    pub class: Felt,
    /// Distinguishes contracts with the same class and arguments.
    pub salt: Felt,
    /// Encoded constructor arguments.
    pub arguments: Vec<Felt>,
}

/// Returns the path of the journal for this account's deployment at `address`.
pub(crate) fn journal_path(
    chain: &Chain,
    address: Felt,
    account: &Account,
    home: &Path,
) -> PathBuf {
    home.join("chain").join(format!(
        "deploy-{:#x}-{address:#x}-{:#x}.journal",
        chain.id(),
        account.address()
    ))
}

impl Deployment {
    /// Returns the address that the contract will have.
    pub fn address(&self) -> Felt {
        contract_address(self.salt, self.class, &self.arguments)
    }

    /// Returns the path, under `home`, of the account's journal for this deployment.
    pub(crate) fn journal(&self, chain: &Chain, account: &Account, home: &Path) -> PathBuf {
        journal_path(chain, self.address(), account, home)
    }

    /// Returns the calldata length of the deployment transaction, in felts.
    pub(crate) fn calldata_len(&self) -> Result<usize, ChainError> {
        Ok(encode(&self.step()?.calls).len())
    }

    /// Builds the transaction that calls the Universal Deployer Contract.
    fn step(&self) -> Result<Step, ChainError> {
        // The zero keeps the deployer out of the address, so every account deploys to the same
        // address.
        let mut data = vec![
            self.class,
            self.salt,
            Felt::ZERO,
            Felt::from(self.arguments.len()),
        ];
        data.extend_from_slice(&self.arguments);
        Ok(Step::new(
            "deploying the contract",
            vec![Call::new(DEPLOYER, "deployContract", data)?],
        ))
    }

    /// Returns whether the contract is already deployed.
    ///
    /// # Errors
    /// Returns `NotDeclared` or `WrongClass`, or fails if the node is unreachable.
    async fn is_deployed(&self, chain: &Chain) -> Result<bool, ChainError> {
        if chain.class_hash_at(self.address()).await?.is_some() {
            // An upgradeable contract may have replaced its class since it was deployed.
            chain.expect_class(self.address(), self.class).await?;
            return Ok(true);
        }
        if chain.is_declared(self.class).await? {
            Ok(false)
        } else {
            Err(ChainError::NotDeclared(self.class))
        }
    }
}

/// Estimates the cost of the deployment, or returns `None` if the contract is already deployed.
/// Sends nothing.
///
/// # Errors
/// Fails if the class is not declared, the constructor rejects the arguments, or the node is
/// unreachable.
pub async fn estimate(
    chain: &Chain,
    account: &Account,
    deployment: &Deployment,
) -> Result<Option<Estimate>, ChainError> {
    if deployment.is_deployed(chain).await? {
        return Ok(None);
    }
    Ok(estimate_steps(chain, account, &[deployment.step()?])
        .await?
        .pop())
}

/// Deploys the contract and returns the transaction, or returns `None` if it is already deployed.
///
/// # Errors
/// Fails if the class is not declared or the constructor rejects the arguments, or with any error
/// of [`session::run`].
pub async fn run(
    chain: &Chain,
    account: &Account,
    deployment: &Deployment,
    options: Options,
    journal: &Path,
) -> Result<Option<LandedTransaction>, ChainError> {
    if deployment.is_deployed(chain).await? {
        return Ok(None);
    }
    let steps = [deployment.step()?];
    let landed = session::run(chain, account, &steps, options, journal)
        .await?
        .0
        .pop();
    chain
        .expect_class(deployment.address(), deployment.class)
        .await?;
    Ok(landed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_depends_on_class_salt_and_arguments() {
        let base = Deployment {
            class: Felt::ONE,
            salt: Felt::TWO,
            arguments: vec![Felt::THREE],
        };
        let others = [
            Deployment {
                class: Felt::TWO,
                ..base.clone()
            },
            Deployment {
                salt: Felt::ONE,
                ..base.clone()
            },
            Deployment {
                arguments: vec![Felt::THREE, Felt::ZERO],
                ..base.clone()
            },
        ];
        assert!(others.iter().all(|other| other.address() != base.address()));
        assert_eq!(base.clone().address(), base.address());
    }
}
