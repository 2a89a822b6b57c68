//! Adapts the released types and functions to those on which the verifier computes.
//!
//! The released structs have only public fields, so a new field would break every program that
//! builds one. Later values are therefore stored in fields that were meant for others:
//!
//! | Value | Stored in |
//! |---|---|
//! | `ProofParams::is_stretched`, `ProofParams::has_joint_trees` | the two top bits of `SecurityParams::g_seed` |
//! | a registration's groups | `Registered::roots`, as runs of equal roots |
//! | its segment digests | `Registered::roots`, after the roots |
//! | `SpanProof::sigma` | `PadsProof::line` of a `SegmentProof`, after the points of the lines |
//! | `GroupProof::opening` | the `SegmentProof` of the group's last span |

mod proof;
mod registration;
mod statement;
mod steps;
mod verdicts;

pub use proof::*;
pub use statement::*;
pub use steps::*;
pub use verdicts::*;
