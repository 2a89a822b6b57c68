//! An interpreter for the integer subset of PTX, the assembly language that NVRTC emits. It lets
//! tests run GPU kernels without a GPU, and reports faults that a GPU would hide: accesses that are
//! out of bounds or misaligned, reads of unwritten memory, races, and divergent barriers.
//!
//! [`Module::parse`] translates PTX into operations on rows of 32 lanes. [`Memory::launch`] runs
//! the blocks of a launch one after another, and each warp of a block up to its next barrier. A
//! kernel in which one warp spins until another makes progress therefore ends with
//! [`FaultKind::Endless`].
//!
//! ```
//! use obelysk_ptx::{Launch, Memory, Module};
//!
//! let module = Module::parse(
//!     ".entry seven(.param .u64 out) {
//!         .reg .b64 %address;
//!         ld.param.u64 %address, [out];
//!         st.global.u8 [%address], 7;
//!         ret;
//!     }",
//! )?;
//! let kernel = module.kernel("seven").ok_or("no such kernel")?;
//! let mut memory = Memory::new();
//! let address = memory.allocate(0, 1)?;
//! memory.launch(kernel, &Launch::new(1, 1, 0), &[&address.to_le_bytes()])?;
//! let mut result = [0];
//! memory.read(address, &mut result)?;
//! assert_eq!(result, [7]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.

#![deny(clippy::undocumented_unsafe_blocks)]

mod counts;
mod error;
mod layout;
mod lower;
mod memory;
mod module;
mod program;
mod row;
mod run;
mod syntax;

pub use counts::{Class, ClassCounts, Counts, Footprint, Traffic};
pub use error::{Fault, FaultKind, ParseError, Site};
pub use memory::Memory;
pub use module::Module;
pub use program::Kernel;
pub use run::Launch;
