//! The node's configuration, read from `node.toml`. Every field has a default.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;

use obelysk_net::identity::{IdentityError, MachineSecret, NodeKey, Token};
use serde::Deserialize;

use crate::device::DeviceChoice;
use crate::preempt::Cloud;
use crate::resources::UNLIMITED;
use obelysk_net::error::NodeError;

/// The device that stands for the machine's usable GPUs, or its CPU if there are none.
pub const AUTO_DEVICE: &str = "auto";

/// Settings of a node process.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSettings {
    /// Human-readable name of the node, up to 63 bytes.
    #[serde(default = "default_name")]
    pub name: String,
    /// File with the join token, or empty for none. Only the first join needs a token.
    #[serde(default)]
    pub token_file: PathBuf,
    /// Whether the node's key is derived from the token and the name, so that it can join again as
    /// the same node after its disk was erased.
    #[serde(default)]
    pub identity_from_token: bool,
    /// Folder that stores this node's identity; only one process may use it at a time. If empty,
    /// `nodes/NAME` in the home folder is used.
    #[serde(default)]
    pub state: PathBuf,
    /// Number of CPU threads to use; 0 means all cores of this machine.
    #[serde(default)]
    pub threads: u32,
    /// The compute device: `auto`, `cpu`, or GPUs (`cuda`, `cuda:0`, `cuda:0,1`). Work that fails on
    /// a GPU falls back to the CPU.
    #[serde(default = "default_device")]
    pub device: String,
    /// Whether work that fails on the GPU is reported as failed instead of falling back to the CPU.
    #[serde(default)]
    pub gpu_only: bool,
    /// The minimum number of GPUs that join as one node, and share each segment.
    #[serde(default = "default_split")]
    pub split: NonZeroU32,
    /// Memory for caching a model's weights, half of it for their tiles (blocks of a matrix that
    /// are processed at once). One segment stays cached even if it exceeds this limit. If unset, it
    /// follows from the machine's memory.
    #[serde(default)]
    pub weight_bytes: Option<u64>,
    /// Memory for caching input blobs between work items.
    #[serde(default = "default_cache_bytes")]
    pub cache_bytes: u64,
    /// Size of the largest blob that is accepted from the coordinator.
    #[serde(default = "default_max_blob_bytes")]
    pub max_blob_bytes: u64,
    /// Total disk space for the model segments that the process downloads from the coordinator; 0
    /// disables downloads. By default, [only the disk](crate::resources::model_cache_limit) limits it.
    #[serde(default = "default_fetch_models_bytes")]
    pub fetch_models_bytes: u64,
    /// Address (`host:port`) on which the process sends its downloaded weights to other nodes, over
    /// UDP and TCP; empty disables that.
    #[serde(default)]
    pub share_listen: String,
    /// The `host:port` at which other nodes reach that address. If empty, it is the host that the
    /// leader sees, with the port of `share_listen`.
    #[serde(default)]
    pub share_advertise: String,
    /// Exit after the coordinator has been unreachable for this many seconds; 0 means never.
    #[serde(default)]
    pub give_up_after_s: u64,
    /// TCP address (`host:port`) on which metrics are served; empty disables them.
    #[serde(default)]
    pub metrics_listen: String,
    /// Leave the cluster after being idle for this many seconds; 0 means never.
    #[serde(default)]
    pub exit_when_idle_s: u64,
    /// Shell command that exits with 0 when this machine is about to be preempted; empty for none.
    /// It is run every five seconds.
    #[serde(default)]
    pub preempt_hook: String,
    /// The cloud whose metadata service is asked for a preemption notice every five seconds: `aws`,
    /// `gcp` or `azure`. If empty, no service is asked.
    #[serde(default)]
    pub preempt_notice: String,
    /// The URL of that service, if it is not at its usual address.
    #[serde(default)]
    pub preempt_notice_url: String,
    /// Seconds between a preemption notice and the shutdown. Work that would take longer is
    /// returned to the coordinator immediately.
    #[serde(default = "default_preempt_grace_s")]
    pub preempt_grace_s: u64,
    /// Number of nodes that share this machine's memory, see [`NodeSettings::divide`]. It cannot be
    /// set in the file.
    #[serde(skip, default = "alone")]
    pub sharers: u32,
    /// The secret with which the nodes of this machine share one use of a token. It cannot be set in
    /// the file.
    #[serde(skip)]
    pub machine: Option<MachineSecret>,
}

/// The default of `sharers`: a node has the machine to itself.
const fn alone() -> u32 {
    1
}

fn default_name() -> String {
    "node".to_owned()
}

fn default_device() -> String {
    AUTO_DEVICE.to_owned()
}

const fn default_split() -> NonZeroU32 {
    NonZeroU32::MIN
}

/// 1 GiB holds the boundary activations of a long prompt in a model of hidden size 8192.
const fn default_cache_bytes() -> u64 {
    1 << 30
}

/// Also 1 GiB: a single blob may fill the cache, but not exceed it.
const fn default_max_blob_bytes() -> u64 {
    1 << 30
}

const fn default_fetch_models_bytes() -> u64 {
    UNLIMITED
}

/// The shortest preemption notice of the large cloud providers is 30 s, and polling the hook takes
/// up to 9 s to detect it.
const fn default_preempt_grace_s() -> u64 {
    20
}

fn parse_listen(
    field: &'static str,
    text: &str,
    example: &str,
) -> Result<Option<SocketAddr>, NodeError> {
    let parse = || {
        text.parse().map_err(|_| NodeError::Config {
            field,
            cause: format!("must be an address and a port, such as {example}, or empty"),
        })
    };
    (!text.is_empty()).then(parse).transpose()
}

impl NodeSettings {
    /// Returns the default configuration with this name.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            token_file: PathBuf::new(),
            identity_from_token: false,
            state: PathBuf::new(),
            threads: 0,
            device: default_device(),
            gpu_only: false,
            split: default_split(),
            weight_bytes: None,
            cache_bytes: default_cache_bytes(),
            max_blob_bytes: default_max_blob_bytes(),
            fetch_models_bytes: default_fetch_models_bytes(),
            share_listen: String::new(),
            share_advertise: String::new(),
            give_up_after_s: 0,
            metrics_listen: String::new(),
            exit_when_idle_s: 0,
            preempt_hook: String::new(),
            preempt_notice: String::new(),
            preempt_notice_url: String::new(),
            preempt_grace_s: default_preempt_grace_s(),
            sharers: alone(),
            machine: None,
        }
    }

    /// Returns the number of threads to use, with 0 resolved to the machine's core count.
    #[must_use]
    pub fn cores(&self) -> u32 {
        let available_cores = || {
            std::thread::available_parallelism()
                .map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX))
        };
        if self.threads == 0 {
            available_cores()
        } else {
            self.threads
        }
    }

    /// Divides this configuration among `count` nodes on the same machine. They get equal shares of
    /// threads, memory and disk, and distinct names and metrics ports. Nodes that share one model
    /// cache give it the undivided limit.
    #[must_use]
    pub fn divide(&self, count: usize) -> Vec<Self> {
        let node_count = count.max(1) as u64;
        let node_config = |index: usize| {
            let suffix = if index == 0 {
                String::new()
            } else {
                format!("-{}", index + 1)
            };
            let mut name = self.name.clone();
            while name.len() + suffix.len() > obelysk_wire::MAX_NAME_BYTES {
                name.pop();
            }
            let offset_port = |mut listen: SocketAddr| {
                listen.set_port(if listen.port() == 0 {
                    0
                } else {
                    listen.port().wrapping_add(index as u16)
                });
                listen.to_string()
            };
            Self {
                name: name + &suffix,
                threads: (self.cores() / node_count as u32).max(1),
                weight_bytes: self.weight_bytes.map(|bytes| bytes / node_count),
                cache_bytes: (self.cache_bytes / node_count).max(self.max_blob_bytes),
                fetch_models_bytes: match self.fetch_models_bytes {
                    UNLIMITED => UNLIMITED,
                    bytes => bytes / node_count,
                },
                // The nodes have one model cache, which the first of them shares.
                share_listen: match index {
                    0 => self.share_listen.clone(),
                    _ => String::new(),
                },
                share_advertise: match index {
                    0 => self.share_advertise.clone(),
                    _ => String::new(),
                },
                sharers: node_count as u32,
                metrics_listen: self
                    .metrics_listen
                    .parse()
                    .map_or_else(|_| self.metrics_listen.clone(), offset_port),
                ..self.clone()
            }
        };
        if count <= 1 {
            vec![self.clone()]
        } else {
            (0..count).map(node_config).collect()
        }
    }

    /// Parses the `device` setting. `None` stands for the usable GPUs, or the CPU if there are none.
    ///
    /// # Errors
    /// [`NodeError::Config`] if it is not a valid device, or if `gpu_only` is set without a GPU.
    pub fn device(&self) -> Result<Option<DeviceChoice>, NodeError> {
        if self.device == AUTO_DEVICE {
            return Ok(self.gpu_only.then_some(DeviceChoice::AllGpus));
        }
        let device = self.device.parse().map_err(|cause| NodeError::Config {
            field: "device",
            cause,
        })?;
        if self.gpu_only && device == DeviceChoice::Cpu {
            let cause = "needs a GPU: set `device` to `cuda`, or remove `gpu_only`".to_owned();
            return Err(NodeError::Config {
                field: "gpu_only",
                cause,
            });
        }
        Ok(Some(device))
    }

    /// Returns the address on which metrics are served, if any.
    ///
    /// # Errors
    /// [`NodeError::Config`] if the setting is not a socket address.
    pub(crate) fn metrics_listen(&self) -> Result<Option<SocketAddr>, NodeError> {
        parse_listen("metrics_listen", &self.metrics_listen, "127.0.0.1:7452")
    }

    /// Returns the address on which weights are shared, if any.
    pub(crate) fn share_listen(&self) -> Result<Option<SocketAddr>, NodeError> {
        parse_listen("share_listen", &self.share_listen, "0.0.0.0:7453")
    }

    /// Returns the host and the port that other nodes dial for weights, if they are set.
    pub(crate) fn share_advertise(&self) -> Result<Option<(String, u16)>, NodeError> {
        if self.share_advertise.is_empty() {
            return Ok(None);
        }
        let host_port = (self.share_advertise.rsplit_once(':'))
            .filter(|(host, _)| !host.is_empty() && !self.share_listen.is_empty())
            .and_then(|(host, port)| Some((host.to_owned(), port.parse().ok()?)));
        host_port.map(Some).ok_or_else(|| NodeError::Config {
            field: "share_advertise",
            cause: "must be a host and a port, such as 10.0.0.5:7453, and needs `share_listen`"
                .to_owned(),
        })
    }

    /// Returns the key with which this node asks to be admitted.
    pub(crate) fn new_key(&self, token: &Token) -> Result<NodeKey, IdentityError> {
        let key = if self.identity_from_token {
            NodeKey::from_token(token, &self.name)?
        } else {
            NodeKey::generate()?
        };
        Ok(key.of_machine(self.machine.clone()))
    }

    /// Checks the constraints that the field types do not enforce.
    ///
    /// # Errors
    /// [`NodeError::Config`] naming the field.
    pub fn validate(&self) -> Result<(), NodeError> {
        let invalid = |field, cause: &str| {
            Err(NodeError::Config {
                field,
                cause: cause.to_owned(),
            })
        };
        if self.name.is_empty() || self.name.len() > obelysk_wire::MAX_NAME_BYTES {
            return invalid("name", "must have 1 to 63 bytes");
        }
        if self.name.chars().any(char::is_control) {
            return invalid("name", "must not contain control characters");
        }
        if self.max_blob_bytes == 0 || self.cache_bytes < self.max_blob_bytes {
            return invalid(
                "cache_bytes",
                "must be at least max_blob_bytes, which must be at least 1",
            );
        }
        if self.identity_from_token && self.name == default_name() {
            return invalid(
                "identity_from_token",
                "needs a --name that no other machine uses with this token, or they would be one node",
            );
        }
        if !self.preempt_notice.is_empty()
            && let Err(cause) = self.preempt_notice.parse::<Cloud>()
        {
            return invalid("preempt_notice", &cause);
        }
        let url = &self.preempt_notice_url;
        if !url.is_empty() && (!url.starts_with("http://") || self.preempt_notice.is_empty()) {
            return invalid(
                "preempt_notice_url",
                "must begin with http://, and needs `preempt_notice`",
            );
        }
        self.share_listen()?;
        self.share_advertise()?;
        self.device()?;
        self.metrics_listen().map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shipped_file_is_the_default() {
        let shipped: NodeSettings =
            toml::from_str(include_str!("../../configs/node.toml")).expect("configs/node.toml");
        let weight_bytes = Some(obelysk_model::source::WEIGHT_BYTES as u64);
        assert_eq!(
            shipped,
            NodeSettings {
                weight_bytes,
                ..NodeSettings::new("node")
            }
        );
        shipped.validate().expect("valid");
    }

    #[test]
    fn file_for_kubernetes_is_valid() {
        let text = include_str!("../../deploy/kubernetes/base/node.toml");
        toml::from_str::<NodeSettings>(text)
            .expect("settings")
            .validate()
            .expect("valid");
    }

    #[test]
    fn nodes_on_one_machine_split_its_resources() {
        let machine = NodeSettings {
            threads: 9,
            fetch_models_bytes: 4000,
            metrics_listen: "127.0.0.1:7452".to_owned(),
            ..NodeSettings::new("é".repeat(31))
        };
        assert_eq!(machine.divide(1), std::slice::from_ref(&machine));
        let nodes = machine.divide(4);
        nodes
            .iter()
            .for_each(|node| node.validate().expect("valid"));
        assert!(
            nodes.iter().all(|node| node.threads == 2
                && node.fetch_models_bytes == machine.fetch_models_bytes / 4)
        );
        assert_eq!(
            (&nodes[0].name, &nodes[3].name),
            (&machine.name, &("é".repeat(30) + "-4"))
        );
        assert_eq!(nodes[3].metrics_listen, "127.0.0.1:7455");
    }

    #[test]
    fn split_is_a_positive_number() {
        let read = |text| toml::from_str::<NodeSettings>(text).map(|settings| settings.split.get());
        assert_eq!((read(""), read("split = 4")), (Ok(1), Ok(4)));
        for text in ["split = 0", "split = 'two'"] {
            let error = read(text).expect_err("invalid").to_string();
            assert!(error.contains("line 1") && error.contains(text), "{error}");
        }
    }

    #[test]
    fn unknown_fields_are_refused() {
        let error =
            toml::from_str::<NodeSettings>("name = 'x'\nspeed = 3").expect_err("unknown field");
        assert!(error.to_string().contains("speed"), "{error}");
    }
}
