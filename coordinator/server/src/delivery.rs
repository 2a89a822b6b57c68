//! Forwards the proofs of finished jobs to a [`destination`], one at a time, while this coordinator
//! is the leader. Jobs, proofs and clients never wait for this.
//!
//! Pending deliveries follow from replicated state: the job ended with a proof and no delivery is
//! recorded. The next leader therefore continues the work and may resend a proof that was just
//! sent, so a [`destination`] must be idempotent.

pub(crate) mod admission;
pub(crate) mod checkpoints;
pub(crate) mod destination;
pub(crate) mod forwarder;
pub(crate) mod record;
pub(crate) mod state;
pub(crate) mod status;
