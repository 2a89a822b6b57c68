//! Lists this release's contracts and publishes them. All users can share them, because their class
//! hashes and addresses are the same on every network, no matter who pays for the deployment.
//!
//! Compiled files with other class hashes are rejected. The constants here do not imply that a
//! contract is deployed on a network; only a node can confirm that.

use crate::chain::{Chain, LandedTransaction};
use crate::class::Artifact;
use crate::deploy::{self, Deployment};
use crate::session::{Estimate, Options, announce_and_check_cost, check_cost};
use crate::{Account, ChainError, Felt, declare};
use std::path::Path;

/// Address of [`VERIFIER`] on every network where it is deployed.
pub const VERIFIER_ADDRESS: &str =
    "0x6515d620b8597daf04bc17c57f4773691f0e1daf1f21c8963e1ac05785e95e3";
/// Address of `COMPRESSED_VERIFIER` on every network where it is deployed.
pub(crate) const COMPRESSED_ADDRESS: &str =
    "0xd137ab535dfe104e5d93933a0f54117abf12fca54bc8ed18e97577c73b6de7";
/// The contract that verifies compressed proofs, of all default registrations.
pub(crate) const COMPRESSED_VERIFIER: Contract = Contract::new(
    "compressed",
    "compressed",
    "0xd0a8acce7488a4dad0e94c5ccdb952974839b3e0c6298ff57ca892fa722563",
    2_770_000_000,
);
/// Address of the contract that applications ask about a model's answers, on every network where it is deployed.
pub const ANSWERS_ADDRESS: &str =
    "0x5d91675d205f0e963b63180cba95982c4381acbf13cfe81eda929f8fc199a10";
/// That contract (`docs/reference/answers.md`). It relies on the shared `COMPRESSED_VERIFIER`.
pub(crate) const ANSWERS: Contract = Contract::new(
    "answers",
    "answers",
    "0x27bb31cfef94019a97d6a3ab0d5393ec002c3fb7f8e9c0cfc2e433a0698130f",
    265_000_000,
);
/// The contracts that compressed proofs need, in the order in which they are published.
pub(crate) const COMPRESSED_CONTRACTS: &[Contract] = &[COMPRESSED_VERIFIER, ACCOUNT];
/// Those contracts and [`ANSWERS`], in the order in which they are published.
pub(crate) const ANSWERS_CONTRACTS: &[Contract] = &[COMPRESSED_VERIFIER, ANSWERS, ACCOUNT];
/// The contract that verifies the whole proofs of models that are registered with Poseidon.
pub const VERIFIER: Contract = Contract::new(
    "verifier",
    "obelysk",
    "0x335e2a375f7abc1923646a56b043cb17728769467402b37eac8b06f44953b14",
    2_000_000_000,
);
/// The library classes that [`VERIFIER`] runs. Their class hashes are constants of its code, so its
/// own class hash covers them. They are declared, but never deployed.
pub const LIBRARIES: &[Contract] = &[
    Contract::library(
        "segments",
        "0x207c60bd187cdd1b0efbc38c2db13031af38304a2d32cee40b9981db436b3cd",
        4_490_000_000,
    ),
    Contract::library(
        "openings",
        "0x6fc0586c80675aed0c80cb2b57537b3002ef91e8c80a1b1fdb946fdbc7115ca",
        1_930_000_000,
    ),
];
/// Class hash of the newest earlier verifier, the first that had libraries.
pub(crate) const PREVIOUS_VERIFIER: Felt =
    Felt::from_hex_unchecked("0x575bd0d245ec1a8f4ccd6be7c4b78c9e48224f06451a9713b2df5df8d67f979");
const PREVIOUS_LIBRARIES: &[Contract] = &[
    Contract::library(
        "segments",
        "0x68d592433afc8d148461141da86ade2d42541b5b85576f99a970a2bb6d7c7d0",
        3_450_000_000,
    ),
    Contract::library(
        "openings",
        "0x6fc0586c80675aed0c80cb2b57537b3002ef91e8c80a1b1fdb946fdbc7115ca",
        1_930_000_000,
    ),
];
/// The contract that `chain record` calls to timestamp files.
pub const RECORDS: Contract = Contract::new(
    "records",
    "records",
    "0x1a924ed454dc3d010a707d50317b812ed85a0fea53b02c932b9db295102d5b",
    29_000_000,
);
/// An account class that networks charge by gas rather than by Cairo steps. Each user deploys their
/// own instance.
pub const ACCOUNT: Contract = Contract {
    shared: false,
    ..Contract::new(
        "account",
        "account",
        "0x28f5390ffbe1c12df99ad0419a093f0bf3b89612ed82e98ad36c8cb8237e2cb",
        294_000_000,
    )
};
/// The contracts that `chain publish` sends by default, in the order in which they are published, each after its
/// libraries.
pub const CONTRACTS: [Contract; 3] = [VERIFIER, RECORDS, ACCOUNT];
/// L2 gas budgeted for a deployment, which cannot be simulated before its class is declared.
pub(crate) const DEPLOY_GAS: u64 = 2_000_000;

/// Returns the library classes that a class needs, which are none unless it is a verifier's.
pub(crate) fn libraries(class: Felt) -> &'static [Contract] {
    if class == VERIFIER.class {
        LIBRARIES
    } else if class == PREVIOUS_VERIFIER {
        PREVIOUS_LIBRARIES
    } else {
        &[]
    }
}

/// Returns some contracts, and then their libraries.
pub(crate) fn with_libraries(contracts: &[Contract]) -> impl Iterator<Item = &Contract> {
    contracts.iter().chain(
        contracts
            .iter()
            .flat_map(|contract| libraries(contract.class)),
    )
}

/// Returns the libraries of a class that the network lacks.
///
/// # Errors
/// Fails if the node is unreachable.
pub(crate) async fn missing_libraries(
    chain: &Chain,
    class: Felt,
) -> Result<Vec<Contract>, ChainError> {
    let mut missing = Vec::new();
    for library in libraries(class) {
        if !chain.is_declared(library.class).await? {
            missing.push(*library);
        }
    }
    Ok(missing)
}

/// A compiled contract of this release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contract {
    /// Name of the contract.
    pub name: &'static str,
    /// File name stem: the files are `<stem>.sierra.json` and `<stem>.casm.json`.
    pub stem: &'static str,
    /// Class hash.
    pub class: Felt,
    /// L2 gas needed to declare the class, as measured on a local node and rounded up.
    pub declare_gas: u64,
    /// Whether all users share a single instance.
    pub shared: bool,
}

impl Contract {
    /// Describes a contract with a single shared instance.
    pub const fn new(
        name: &'static str,
        stem: &'static str,
        class: &str,
        declare_gas: u64,
    ) -> Self {
        Self {
            name,
            stem,
            class: Felt::from_hex_unchecked(class),
            declare_gas,
            shared: true,
        }
    }

    const fn library(name: &'static str, class: &str, declare_gas: u64) -> Self {
        Self {
            shared: false,
            ..Self::new(name, name, class, declare_gas)
        }
    }

    /// Returns the deployment of the shared instance, or `None` if the contract is not shared. Its salt is 0,
    /// and only the Answers contract has an argument.
    pub fn deployment(&self) -> Option<Deployment> {
        self.shared.then(|| Deployment {
            class: self.class,
            salt: Felt::ZERO,
            arguments: match self.class == ANSWERS.class {
                true => vec![Felt::from_hex_unchecked(COMPRESSED_ADDRESS)],
                false => Vec::new(),
            },
        })
    }

    /// Reads the contract's compiled files from `folder`.
    ///
    /// # Errors
    /// Fails if the files are missing or have a different class hash.
    pub fn read(&self, folder: &Path) -> Result<Artifact, ChainError> {
        let [sierra, casm] =
            ["sierra", "casm"].map(|kind| folder.join(format!("{}.{kind}.json", self.stem)));
        let hint =
            "set --artifacts to the folder protocol/cairo/artifacts of this release's sources";
        if !sierra.exists() {
            return Err(ChainError::Input(format!(
                "there is no {}: {hint}",
                sierra.display()
            )));
        }
        let artifact = Artifact::read(&sierra, &casm)?;
        if artifact.hash() != self.class {
            let mismatch = format!(
                "{} has class {:#x}, not {:#x}",
                sierra.display(),
                artifact.hash(),
                self.class
            );
            return Err(ChainError::Input(format!(
                "{mismatch}: {hint}; to declare any other class, use `chain declare`"
            )));
        }
        Ok(artifact)
    }
}

#[derive(Debug)]
enum MissingItem {
    Class(Artifact),
    Instance(Deployment),
}

/// A plan for publishing contracts: the declarations and deployments that a network still lacks,
/// with their estimated costs.
#[derive(Debug, Default)]
pub struct Publication {
    missing: Vec<MissingItem>,
    estimates: Vec<Estimate>,
}

impl Publication {
    /// Finds out which classes and instances are missing, including libraries, and estimates their
    /// cost. Sends nothing.
    ///
    /// # Errors
    /// Fails like [`Contract::read`], [`declare::estimate`] and [`deploy::estimate`].
    pub async fn plan(
        chain: &Chain,
        account: &Account,
        contracts: &[Contract],
        folder: &Path,
    ) -> Result<Self, ChainError> {
        let mut plan = Self::default();
        let mut all = Vec::new();
        for contract in contracts {
            all.extend(missing_libraries(chain, contract.class).await?);
            all.push(*contract);
        }
        for contract in all {
            let artifact = contract.read(folder)?;
            let declare_estimate = declare::estimate(chain, account, &artifact).await?;
            plan.add(
                format!("declaring {}", contract.name),
                MissingItem::Class(artifact),
                declare_estimate.clone(),
            );
            let Some(deployment) = contract.deployment() else {
                continue;
            };
            let deploy_estimate = match declare_estimate {
                Some(declare_estimate) => Some(declare_estimate.projected(
                    "",
                    deployment.calldata_len()?,
                    DEPLOY_GAS,
                    account.bid(),
                )),
                None => deploy::estimate(chain, account, &deployment).await?,
            };
            plan.add(
                format!("deploying {}", contract.name),
                MissingItem::Instance(deployment),
                deploy_estimate,
            );
        }
        Ok(plan)
    }

    /// Adds one more deployment, whose class is already declared or is part of the plan. `gas` is
    /// its approximate L2 gas.
    ///
    /// # Errors
    /// Fails if the constructor rejects the arguments, or the node is unreachable.
    pub(crate) async fn with_deployment(
        mut self,
        chain: &Chain,
        account: &Account,
        name: &str,
        deployment: Deployment,
        gas: u64,
    ) -> Result<Self, ChainError> {
        let deploy_estimate = match self.estimates.first() {
            Some(declare_estimate) => {
                Some(declare_estimate.projected("", deployment.calldata_len()?, gas, account.bid()))
            }
            None => deploy::estimate(chain, account, &deployment).await?,
        };
        self.add(
            format!("deploying {name}"),
            MissingItem::Instance(deployment),
            deploy_estimate,
        );
        Ok(self)
    }

    fn add(&mut self, label: String, missing: MissingItem, estimate: Option<Estimate>) {
        if let Some(estimate) = estimate {
            self.missing.push(missing);
            self.estimates.push(Estimate { label, ..estimate });
        }
    }

    /// Returns the estimate of each planned transaction.
    pub fn estimates(&self) -> &[Estimate] {
        &self.estimates
    }

    /// Sends the planned transactions under one overall fee limit, and returns each with its label.
    /// Journals are stored under `home`.
    ///
    /// # Errors
    /// Fails like [`declare::run`] and [`deploy::run`]. After a failure, a new plan contains the
    /// remaining work.
    pub async fn send(
        &self,
        chain: &Chain,
        account: &Account,
        options: Options,
        home: &Path,
    ) -> Result<Vec<(&str, LandedTransaction)>, ChainError> {
        let mut sent = Vec::new();
        let mut fees_paid = 0;
        if !self.estimates.is_empty() {
            announce_and_check_cost(chain, account, &self.estimates, fees_paid, options.max_fee)
                .await?;
        }
        for (missing, estimate) in self.missing.iter().zip(&self.estimates) {
            let landed = match missing {
                MissingItem::Class(artifact) => {
                    check_cost(
                        chain,
                        account,
                        &[estimate.bounds],
                        fees_paid,
                        options.max_fee,
                    )
                    .await?;
                    declare::send(chain, account, artifact, estimate.bounds, options.patience)
                        .await?
                }
                MissingItem::Instance(deployment) => {
                    let remaining_options = Options {
                        max_fee: options.max_fee.map(|limit| limit.saturating_sub(fees_paid)),
                        ..options
                    };
                    deploy::run(
                        chain,
                        account,
                        deployment,
                        remaining_options,
                        &deployment.journal(chain, account, home),
                    )
                    .await?
                }
            };
            if let Some(landed) = landed {
                fees_paid = fees_paid.saturating_add(landed.fee);
                sent.push((estimate.label.as_str(), landed));
            }
        }
        Ok(sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn constants_artifacts_and_address_list_agree() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let list: Value = serde_json::from_slice(
            &std::fs::read(root.join("deploy/starknet/addresses.json")).unwrap(),
        )
        .unwrap();
        let folder = root.join("protocol/cairo/artifacts");
        for contract in CONTRACTS.iter().chain(LIBRARIES).chain(ANSWERS_CONTRACTS) {
            let mut expected = json!({ "class": contract.class, "casm": contract.read(&folder).unwrap().casm_hash() });
            if let Some(deployment) = contract.deployment() {
                expected["salt"] = json!(deployment.salt);
                expected["address"] = json!(deployment.address());
            }
            assert_eq!(list["release"][contract.name], expected);
        }
        assert_eq!(list["release"]["verifier"]["address"], VERIFIER_ADDRESS);
        assert_eq!(list["release"]["compressed"]["address"], COMPRESSED_ADDRESS);
        assert_eq!(list["release"]["answers"]["address"], ANSWERS_ADDRESS);
        let source = std::fs::read_to_string(root.join("protocol/cairo/src/libraries.cairo"));
        let source = source.unwrap();
        for library in LIBRARIES {
            let name = library.name.to_uppercase();
            let constant = format!("const {name}: felt252 = {:#x};", library.class);
            assert!(source.contains(&constant), "{constant}");
        }
        for stem in ["account", "none"] {
            let error = Contract { stem, ..RECORDS }
                .read(&folder)
                .unwrap_err()
                .to_string();
            assert!(error.contains("--artifacts"), "{error}");
        }
    }
}
