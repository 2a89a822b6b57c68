//! Loads a compiled contract (Sierra and CASM), computes its class hashes and prepares it for
//! declaration.

use crate::ChainError;
use crate::abi::Abi;
use crate::error::shorten;
use starknet_rust_core::types::contract::{CompiledClass, SierraClass, SierraClassDebugInfo};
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
    /// Reads the Sierra and CASM files of a contract. The Sierra class is the compiler's output, or
    /// a node's answer to `starknet_getClass`.
    ///
    /// # Errors
    /// Fails if a file is missing, larger than 32 MiB or not valid compiler output, or if the
    /// Sierra program exceeds the network's limit.
    pub fn read(sierra: &Path, casm: &Path) -> Result<Self, ChainError> {
        let artifact_error = |path: &Path, reason: String| ChainError::Artifact {
            path: path.to_owned(),
            // A parser's message quotes the value that it refuses, which can be most of the file.
            reason: shorten(&reason),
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
        let class = parse_sierra(&load(sierra)?).map_err(|e| artifact_error(sierra, e))?;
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
        let hash = class.class_hash();
        Ok(Self {
            class: Arc::new(class),
            hash,
            casm_hash,
            folder: sierra.parent().map(Path::to_owned).unwrap_or_default(),
        })
    }

    /// Gives the ABI the layout of a compiled class. A local node hashes every ABI in that layout,
    /// whichever it was sent, and so would refuse the signature of another hash.
    pub(crate) fn with_standard_abi_layout(self) -> Result<Self, ChainError> {
        let abi_error =
            |reason: String| ChainError::Input(format!("the class's ABI: {}", shorten(&reason)));
        let class = Arc::unwrap_or_clone(self.class);
        let compiled = SierraClass {
            abi: serde_json::from_str(&class.abi).map_err(|e| abi_error(e.to_string()))?,
            sierra_program: class.sierra_program,
            contract_class_version: class.contract_class_version,
            entry_points_by_type: class.entry_points_by_type,
            sierra_program_debug_info: SierraClassDebugInfo {
                type_names: Vec::new(),
                libfunc_names: Vec::new(),
                user_func_names: Vec::new(),
            },
        };
        let class = compiled.flatten().map_err(|e| abi_error(e.to_string()))?;
        Ok(Self {
            hash: class.class_hash(),
            class: Arc::new(class),
            ..self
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

/// Parses a Sierra class. A public node returns the ABI as the string that the class hash covers, so that
/// string is kept as it is.
fn parse_sierra(json: &[u8]) -> Result<FlattenedSierraClass, String> {
    serde_json::from_slice(json).or_else(|_| {
        let compiled: SierraClass = serde_json::from_slice(json).map_err(|e| e.to_string())?;
        compiled.flatten().map_err(|e| e.to_string())
    })
}

/// First Sierra version that is charged by gas. Public networks read the version from the program
/// itself, but a local node reads it from the `contract_class_version` field.
pub(crate) const GAS_PRICED_SIERRA_VERSION: &str = "1.7.0";

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn a_class_is_read_as_a_node_returns_it_and_a_refusal_is_short() {
        let artifacts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/artifacts");
        let casm = artifacts.join("verdicts.casm.json");
        let compiled = Artifact::read(&artifacts.join("verdicts.sierra.json"), &casm).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let read = |class: &Value| {
            let file = folder.path().join("fetched.json");
            std::fs::write(&file, class.to_string()).unwrap();
            Artifact::read(&file, &casm)
        };
        let mut fetched = json!(*compiled.class);
        assert!(fetched["abi"].is_string());
        assert_eq!(read(&fetched).unwrap().hash(), compiled.hash());

        fetched["abi"] = json!("x".repeat(100_000));
        fetched["sierra_program"].take();
        let refusal = read(&fetched).unwrap_err().to_string();
        assert!(refusal.len() < 1_000, "{refusal}");
    }
}
