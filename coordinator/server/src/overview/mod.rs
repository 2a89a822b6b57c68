//! Reports the cluster's health to administrators and to Prometheus: everything that the messages
//! of wire version 1 cannot carry.

mod away;
mod collect;
pub(crate) mod report;
pub(crate) mod sampler;
mod series;
pub(crate) mod service;
pub(crate) mod storage;

pub use report::{
    AwayNode, CoordinatorStatus, CredentialLoad, Disk, GpuNode, JoinTokens, LeaseSpan, ModelSupply,
    Overview, Request, SERVICE, Storage, UnfitNode,
};
