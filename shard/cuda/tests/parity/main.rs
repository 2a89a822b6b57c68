//! Parity tests: every kernel must return the same bytes on a device as the reference backend. The
//! tests always run on the CPU emulator, with several thread orders and split over several devices.
//! They also run on a GPU if there is one. If not, all but the longest run on the stand-in driver.
//!
//! With `REQUIRE_KERNELS=1`, a missing NVRTC fails the tests instead of skipping them.
//! `REQUIRE_GPU=1` does the same for a missing GPU.

mod awkward_circuits;
mod batches;
mod ceilings;
mod circuits;
mod commit;
mod continued;
#[cfg(target_os = "linux")]
mod controls;
mod counts;
mod devices;
mod driver_calls;
mod emulator;
mod encoding;
mod end_to_end;
mod estimate;
mod faults;
mod features;
mod field;
mod gathering;
mod generation;
mod hashing;
mod hidden;
mod hybrid;
mod indices;
mod layer_groups;
mod layers;
#[cfg(target_os = "linux")]
mod libraries;
#[cfg(target_os = "linux")]
mod links;
mod memory;
mod multiplicities;
#[cfg(target_os = "linux")]
mod nccl;
mod pocket;
mod prefetch;
mod priority;
mod proof;
mod real_chips;
mod rng;
mod segments;
mod self_test;
mod split;
mod stand_in;
mod streams;
mod tiles;
mod weights;

/// Defines two tests for each check: one on the CPU emulator and one on a GPU.
///
/// The checks after `long` do not run on the stand-in driver, and run with shuffled warps only in
/// `.ci/long`. So `parity_tests_launch_every_kernel` must run them: it interprets the same PTX.
macro_rules! checks {
    ($module:ident: $($(#[$tier:meta])? $name:ident),+ $(; long: $($long:ident),+)?) => {
        checks!(@define $module:
            $($(#[$tier])? $name on gpu,)+
            $($(#[ignore = "long: repeats a slow check with shuffled warps"] $long on real_gpu,)+)?
        );
    };
    (@define $module:ident: $($(#[$tier:meta])? $name:ident on $open:ident,)+) => {
        mod $module {
            mod on_the_host {
                $(#[test]
                $(#[$tier])?
                fn $name() {
                    for k in crate::devices::hosts() {
                        // A device error unwinds without a message, unless it is caught.
                        obelysk_cuda::attempt(|| crate::$module::$name(&k)).unwrap();
                    }
                })+
            }

            mod on_a_gpu {
                $(#[test]
                fn $name() {
                    if let Some(gpu) = crate::devices::$open() {
                        crate::$module::$name(&obelysk_cuda::CudaBackend::new(gpu));
                    }
                })+
            }
        }
    };
}

mod kernel_parity {
    checks!(segments: int16_ends, encoder_ends, hidden_weights, key_streams, runs);
    checks!(features: layers, capped_head; long: slices, blocks_of_rows);
    checks!(awkward_circuits: ragged_trees, range_checks, wide_chip, long_chip, #[ignore = "slow"] long_tree);
    checks!(multiplicities: rules, overflows);
    checks!(batches: vectors, sums, claims, weights);
    checks!(commit: words_and_trees, masked, int8_words, combinations, extension_vectors, nonces);
    checks!(hashing: poseidon_leaves, poseidon_blocks, poseidon_nonces, foreign_suite);
    checks!(layer_groups: joint_trees, neighbouring_symbols, symbols_of_long_rows; long: merged_witness);
    checks!(indices: kernels);
    checks!(continued: pages);
    checks!(hybrid: slices, slots);
    checks!(weights: registration_trees);
    checks!(real_chips: llama_chips);
    checks!(ceilings: rates);
    checks!(field: arithmetic);
    checks!(encoding: long_rows, long_opening);
    checks!(layers: compressed_upload; long: encoders, int16_layers);
    checks!(tiles: weight_products, weight_symbols);
    checks!(proof: layouts, vectors, products, matrices, forwards, chips, claims; long: lookups);
}
