//! Runs a registered decoder without proving: generates completions, and scores given ones.

pub mod generate;
pub mod generation_devices;
mod long_masks;
pub mod products;
pub mod score;
mod spill_file;
