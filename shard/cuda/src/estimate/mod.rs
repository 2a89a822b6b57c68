//! A cost model that estimates times on a named GPU, without using one.
//!
//! A [`GenerationRoute`] estimates generation from a model's dimensions. Proofs are estimated from
//! [`layer_times`], which the tracer of `obelysk-test-gpu` writes. A [`SampleGroup`] is the part of a
//! model on which both that tracer and real GPUs are timed.

pub mod assumptions;
mod generation;
pub mod layer_times;
mod link;
mod pass;
mod range;
mod sample_group;
mod sample_text;
mod spec;

pub use generation::{GenerationMode, GenerationRoute, GenerationStage, PassEstimate};
pub use link::{Link, gather_time, upload_time};
pub use range::{PROVING_SLOWDOWN, TimeRange};
pub use sample_group::{GroupEvent, SampleGroup, ShapeError, prove_group_alone};
pub use sample_text::{SampleSize, SampleText};
pub use spec::{DEFAULT_BUDGET_BYTES, GpuSpec};
