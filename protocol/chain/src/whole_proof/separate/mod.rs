//! Holds what only proofs without layer groups, and mode 0, need.

mod calls;
mod descriptor;
mod session;

pub(crate) use calls::separate_calls;
pub use descriptor::takes_second_encoding;
pub(crate) use descriptor::{
    descriptor_tag, keeps_whole_segments, separate_call_budget, separate_root_count,
};
pub(crate) use session::{chained_start, parse_separate, trace_single_group};
