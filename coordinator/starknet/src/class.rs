//! Loads a compiled contract (Sierra and CASM), computes its class hashes and prepares it for
//! declaration.

use crate::ChainError;
use crate::abi::Abi;
use starknet_rust_core::types::contract::{CompiledClass, SierraClass};
use starknet_rust_core::types::{Felt, FlattenedSierraClass};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum length of a class's Sierra program that the network accepts, in felts.
pub(crate) const MAX_SIERRA_FELTS: usize = 81_920;
/// Maximum size of a compiled file. The network's own limit for a class is 4 MB.
const MAX_FILE_BYTES: u64 = 32 << 20;

/// A compiled contract, ready to be declared: its Sierra class and the hash of the CASM that it
/// compiles to.
#[derive(Clone, Debug)]
pub struct Artifact {
    class: Arc<FlattenedSierraClass>,
    hash: Felt,
    casm_hash: Felt,
    /// The folder of the Sierra file, which also holds the files of the class's libraries.
    folder: PathBuf,
}

impl Artifact {
    /// Reads the Sierra and CASM files of a contract.
    ///
    /// # Errors
    /// Fails if a file is missing, larger than 32 MiB or not valid compiler output, or if the
    /// Sierra program exceeds the network's limit.
    pub fn read(sierra: &Path, casm: &Path) -> Result<Self, ChainError> {
        let artifact_error = |path: &Path, reason: String| ChainError::Artifact {
            path: path.to_owned(),
            reason,
        };
        let load = |path: &Path| {
            let length = std::fs::metadata(path)
                .map_err(|e| artifact_error(path, e.to_string()))?
                .len();
            if length > MAX_FILE_BYTES {
                return Err(artifact_error(
                    path,
                    format!("longer than {MAX_FILE_BYTES} bytes"),
                ));
            }
            std::fs::read(path).map_err(|e| artifact_error(path, e.to_string()))
        };
        let class: SierraClass = serde_json::from_slice(&load(sierra)?)
            .map_err(|e| artifact_error(sierra, e.to_string()))?;
        let compiled: CompiledClass = serde_json::from_slice(&load(casm)?)
            .map_err(|e| artifact_error(casm, e.to_string()))?;
        let felts = class.sierra_program.len();
        if felts > MAX_SIERRA_FELTS {
            return Err(artifact_error(
                sierra,
                format!(
                    "the Sierra program has {felts} felts, but the network accepts at most \
                     {MAX_SIERRA_FELTS}"
                ),
            ));
        }
        let casm_hash = compiled
            .class_hash()
            .map_err(|e| artifact_error(casm, e.to_string()))?;
        let class = class
            .flatten()
            .map_err(|e| artifact_error(sierra, e.to_string()))?;
        let hash = class.class_hash();
        Ok(Self {
            class: Arc::new(class),
            hash,
            casm_hash,
            folder: sierra.parent().map(Path::to_owned).unwrap_or_default(),
        })
    }

    /// Returns the class hash.
    pub fn hash(&self) -> Felt {
        self.hash
    }

    /// Returns the compiled class (CASM) hash. It uses Blake2s, as Starknet 0.14.1 and later
    /// require.
    pub(crate) fn casm_hash(&self) -> Felt {
        self.casm_hash
    }

    /// Returns the contract's ABI.
    ///
    /// # Errors
    /// Fails if the ABI is malformed.
    pub fn abi(&self) -> Result<Abi, ChainError> {
        Abi::parse(&self.class.abi)
    }

    /// Returns the folder from which the class was read.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the class to send in a declare transaction. With `priced_by_gas`, its version field
    /// makes a local node charge Sierra gas.
    pub(crate) fn for_declaration(&self, priced_by_gas: bool) -> Arc<FlattenedSierraClass> {
        if !priced_by_gas {
            return self.class.clone();
        }
        // The version field is not part of any hash.
        Arc::new(FlattenedSierraClass {
            contract_class_version: GAS_PRICED_SIERRA_VERSION.to_owned(),
            ..(*self.class).clone()
        })
    }
}

/// First Sierra version that is charged by gas. Public networks read the version from the program
/// itself, but a local node reads it from the `contract_class_version` field.
pub(crate) const GAS_PRICED_SIERRA_VERSION: &str = "1.7.0";
