//! Places models on nodes and runs generation on them as a pipeline of stages. A stage is one
//! node's consecutive segments of a model, a host is a node that has opened a stage stream, and a
//! deployment is the generation state of one model.
//!
//! One task owns all of this state, and streams communicate with it through [`events`]. None of it
//! is in the replicated log: after a restart, nodes report what they have on disk and clients
//! resend their requests.
//!
//! Nothing here is trusted either. A proof checks the tokens. The hidden states computed during
//! generation can be [exported](export) to a proof job, whose commit work items then check them.
//! If the job fails, a [rerun] on other nodes finds the stage at fault.

mod billing;
pub(crate) mod clients;
mod deployment;
mod drafts;
pub(crate) mod events;
mod export;
mod fairness;
mod host;
mod hybrid_caches;
mod ids;
mod layout;
mod machines;
mod masks;
mod pipeline;
mod placement;
pub mod placement_plan;
mod provenance;
mod requests;
mod rerun;
mod routes;
mod shape;
pub(crate) mod stage_stream;
pub(crate) mod supply;
pub(crate) mod task;
mod timeouts;
pub(crate) mod uploads;
