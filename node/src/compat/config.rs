//! The released form of [`NodeSettings`], which cannot gain fields.

use crate::config::NodeSettings;
use crate::device::DeviceChoice;
use crate::error::NodeError;
use serde::{Deserialize, Deserializer};
use std::net::SocketAddr;
use std::path::PathBuf;

#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    pub name: String,
    pub token_file: PathBuf,
    pub state: PathBuf,
    pub threads: u32,
    pub device: String,
    pub gpu_only: bool,
    pub weight_bytes: u64,
    pub cache_bytes: u64,
    pub max_blob_bytes: u64,
    pub fetch_models_bytes: u64,
    pub give_up_after_s: u64,
    pub metrics_listen: String,
    pub exit_when_idle_s: u64,
    pub preempt_hook: String,
    pub preempt_grace_s: u64,
    pub sharers: u32,
}

impl From<&NodeConfig> for NodeSettings {
    fn from(config: &NodeConfig) -> Self {
        Self {
            name: config.name.clone(),
            token_file: config.token_file.clone(),
            state: config.state.clone(),
            threads: config.threads,
            device: config.device.clone(),
            gpu_only: config.gpu_only,
            cache_bytes: config.cache_bytes,
            max_blob_bytes: config.max_blob_bytes,
            fetch_models_bytes: config.fetch_models_bytes,
            give_up_after_s: config.give_up_after_s,
            metrics_listen: config.metrics_listen.clone(),
            exit_when_idle_s: config.exit_when_idle_s,
            preempt_hook: config.preempt_hook.clone(),
            preempt_grace_s: config.preempt_grace_s,
            sharers: config.sharers,
            weight_bytes: Some(config.weight_bytes),
            ..Self::new("")
        }
    }
}

impl<'de> Deserialize<'de> for NodeConfig {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut settings = NodeSettings::deserialize(deserializer)?;
        let config = Self::of(settings.clone());
        settings.weight_bytes = Some(config.weight_bytes);
        if NodeSettings::from(&config) != settings {
            return Err(serde::de::Error::custom(
                "newer settings, such as `split`, need `NodeSettings` in place of `NodeConfig`",
            ));
        }
        Ok(config)
    }
}

#[doc(hidden)]
impl NodeConfig {
    fn of(settings: NodeSettings) -> Self {
        Self {
            name: settings.name,
            token_file: settings.token_file,
            state: settings.state,
            threads: settings.threads,
            device: settings.device,
            gpu_only: settings.gpu_only,
            cache_bytes: settings.cache_bytes,
            max_blob_bytes: settings.max_blob_bytes,
            fetch_models_bytes: settings.fetch_models_bytes,
            give_up_after_s: settings.give_up_after_s,
            metrics_listen: settings.metrics_listen,
            exit_when_idle_s: settings.exit_when_idle_s,
            preempt_hook: settings.preempt_hook,
            preempt_grace_s: settings.preempt_grace_s,
            sharers: settings.sharers,
            weight_bytes: settings
                .weight_bytes
                .unwrap_or(obelysk_model::source::WEIGHT_BYTES as u64),
        }
    }

    pub fn new(name: impl Into<String>) -> Self {
        Self::of(NodeSettings::new(name))
    }

    pub fn cores(&self) -> u32 {
        NodeSettings::from(self).cores()
    }

    pub fn shared_out(&self, count: usize) -> Vec<Self> {
        NodeSettings::from(self)
            .divide(count)
            .into_iter()
            .map(Self::of)
            .collect()
    }

    pub fn device(&self) -> Result<DeviceChoice, NodeError> {
        Ok(NodeSettings::from(self).device()?.unwrap_or_default())
    }

    pub fn metrics_listen(&self) -> Result<Option<SocketAddr>, NodeError> {
        NodeSettings::from(self).metrics_listen()
    }

    pub fn validate(&self) -> Result<(), NodeError> {
        NodeSettings::from(self).validate()
    }
}
