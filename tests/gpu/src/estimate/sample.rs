//! Counts the work of a launch by interpreting a few of its blocks.

use crate::host::{Kernels, launch_of};
use obelysk_cuda::device::{Arg, DeviceError, LaunchShape};
use obelysk_ptx::{Counts, Memory};

/// The most blocks that are interpreted. Blocks of one launch may work on different jobs.
pub(super) const MAX_SAMPLES: u32 = 16;
/// The fewest blocks that are interpreted, however long they run.
const MIN_SAMPLES: usize = 3;
/// Sampling stops after this many instructions, which take a few milliseconds to interpret.
const SAMPLE_INSTRUCTIONS: u64 = 200_000;
/// A warp that runs longer is taken to loop for ever on the zeros that replace its data.
const MAX_WARP_INSTRUCTIONS: u64 = 100_000_000;
/// Multiples of the golden ratio spread evenly at any count, and miss every period of a grid.
const GOLDEN_FRACTION: f64 = 0.618_033_988_749_895;

/// Returns the counts of each sampled block.
pub(super) fn sample_blocks(
    kernels: &Kernels,
    memory: &mut Memory,
    kernel: &str,
    shape: LaunchShape,
    args: &[Arg],
) -> Result<Vec<Counts>, DeviceError> {
    let args = with_expected_search(kernel, shape, args);
    let mut samples = Vec::new();
    let mut instructions = 0;
    for number in 0..shape.blocks.min(MAX_SAMPLES) {
        let block = if shape.blocks <= MAX_SAMPLES {
            number
        } else {
            ((f64::from(number) * GOLDEN_FRACTION).fract() * f64::from(shape.blocks)) as u32
        };
        let launch = launch_of(shape)
            .only_block(block)
            .with_max_warp_instructions(MAX_WARP_INSTRUCTIONS);
        let counts = kernels.run(memory, kernel, &launch, &args)?;
        instructions += counts.warp_instructions.total();
        samples.push(counts);
        if instructions > SAMPLE_INSTRUCTIONS && samples.len() >= MIN_SAMPLES {
            break;
        }
    }
    Ok(samples)
}

/// Grinding stops when any block finds a nonce, which a sampled block never learns. Its search is
/// therefore given the expected length: `2^bits` nonces, and one more for each thread.
fn with_expected_search(kernel: &str, shape: LaunchShape, args: &[Arg]) -> Vec<Arg> {
    let mut args = args.to_vec();
    if let ("grind", [_, Arg::U32(bits @ 0..63), _, Arg::U64(nonces), ..]) = (kernel, &mut args[..])
    {
        *nonces = (1 << *bits) + u64::from(shape.blocks) * u64::from(shape.threads);
    }
    args
}
