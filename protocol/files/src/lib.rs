//! File operations that stay correct across crashes and concurrent processes: atomic replacement
//! and exclusive locks. Also decodes text files.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.

#![forbid(unsafe_code)]

mod atomic;
mod lock;
mod text;

pub use atomic::{Access, rename, replace, replace_with, sync_parent};
pub use lock::FileLock;
pub use text::{TextError, decode_text, read_text};
