//! Tests that an accepted response has one reading, and what its verdict tells a program.

mod additions;
mod compressed;
mod forms;
mod golden;
mod mutations;
mod parents;
mod readings;
mod receipts;
mod run_files;
mod samples;
mod translated;
mod uniqueness;
mod warnings;
