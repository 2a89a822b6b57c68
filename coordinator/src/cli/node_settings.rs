//! Reads a node's settings file. Most settings are fields of [`NodeConfig`], which was released and
//! therefore cannot get new ones. The others are taken out of the file before it is decoded.

use super::exit::Failure;
use super::serve::read_settings;
use obelysk_node::NodeConfig;
use std::num::NonZeroU32;
use std::path::Path;

/// The contents of a node's settings file.
pub struct NodeSettings {
    /// The settings of the node process.
    pub config: NodeConfig,
    /// The minimum number of GPUs that join as one node.
    pub split: u32,
    /// Whether the file sets `weight_bytes`, which is otherwise derived from the machine's memory.
    pub has_weight_bytes: bool,
}

impl NodeSettings {
    /// Reads the file at `path`, or returns the defaults if there is none.
    pub fn read(path: Option<&Path>) -> Result<Self, Failure> {
        let Some(path) = path else {
            return Ok(Self {
                config: NodeConfig::new("node"),
                split: 1,
                has_weight_bytes: false,
            });
        };
        let invalid = |reason: &dyn std::fmt::Display| {
            Failure::input(format!("settings file {}: {reason}", path.display()))
        };
        let mut table: toml::Table = read_settings(path)?;
        let has_weight_bytes = table.contains_key("weight_bytes");
        let Some(split) = table.remove("split") else {
            // Decoding the text instead of the table gives errors with line numbers.
            return Ok(Self {
                config: read_settings(path)?,
                split: 1,
                has_weight_bytes,
            });
        };
        let split: NonZeroU32 = split
            .try_into()
            .map_err(|_| invalid(&"`split` must be a number of GPUs, at least 1"))?;
        Ok(Self {
            config: table.try_into().map_err(|error| invalid(&error))?,
            split: split.get(),
            has_weight_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<NodeSettings, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        NodeSettings::read(Some(file.path())).map_err(|failure| failure.error.to_string())
    }

    #[test]
    fn split_is_read_beside_the_other_settings() {
        let shipped = include_str!("../../../configs/node.toml");
        for (line, split) in [("# split = 1", 1), ("split = 1", 1), ("split = 4", 4)] {
            let settings = read(&shipped.replace("# split = 1", line)).unwrap();
            assert_eq!(settings.config, NodeConfig::new("node"));
            assert!(settings.split == split && settings.has_weight_bytes);
        }
        for (text, expected) in [
            ("split = 0", "`split` must be"),
            ("split = 'two'", "`split` must be"),
            ("split = 2\nspeed = 3", "speed"),
            ("speed = 3", "line 1"),
        ] {
            let error = read(text).err().unwrap();
            assert!(error.contains(expected), "{error}");
        }
    }
}
