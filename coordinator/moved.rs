//! Re-exports a crate from the folder that it had in release 4107a5c, for path dependencies.
//!
//! The crates with this source are outside the workspace, which never builds them. Their version
//! stays 0.1.0, because a lock file cannot hold two local packages of one name and version.

pub use moved::*;
