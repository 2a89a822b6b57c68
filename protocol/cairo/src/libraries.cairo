//! The library classes, which hold most of the verifier's code because one class cannot hold it
//! all. The contract runs them by `library_call`, in its own storage.
//!
//! Their class hashes are constants of the contract's code, so the contract's class hash covers
//! them and nobody can replace one. The libraries call no other class. Sessions, verdicts and
//! events stay in the contract; a library writes only the values of evaluated lists.

pub mod openings;
pub mod segments;
use openings::IOpeningsLibraryDispatcher;
use segments::ISegmentsLibraryDispatcher;

/// Class hash of `artifacts/segments.sierra.json`.
const SEGMENTS: felt252 = 0x207c60bd187cdd1b0efbc38c2db13031af38304a2d32cee40b9981db436b3cd;
/// Class hash of `artifacts/openings.sierra.json`.
const OPENINGS: felt252 = 0x6fc0586c80675aed0c80cb2b57537b3002ef91e8c80a1b1fdb946fdbc7115ca;

/// Returns the library that verifies segments.
pub fn segments_library() -> ISegmentsLibraryDispatcher {
    ISegmentsLibraryDispatcher { class_hash: SEGMENTS.try_into().unwrap() }
}

/// Returns the library that verifies openings.
pub fn openings_library() -> IOpeningsLibraryDispatcher {
    IOpeningsLibraryDispatcher { class_hash: OPENINGS.try_into().unwrap() }
}
