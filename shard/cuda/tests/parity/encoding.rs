//! Compares codewords that take several passes of the FFT with the CPU's.

use crate::rng::Rng;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::kernels::{CodeShape, CommitKernels};

/// Checks a large tile, and strided passes with a whole and with a partial first round.
pub fn long_rows<D: Device>(backend: &CudaBackend<D>) {
    let cpu = Simd::default();
    for h in [13, 16, 17] {
        let code = CodeShape { h, blowup_log: 1 };
        let values = Rng::new(h.into()).bases(1 << h);
        // The step is odd, so the positions take every value in their low bits.
        let scattered: Vec<usize> = (0..1 << code.log_n()).step_by(61).collect();
        // The wrap's fixed tree needs whole subtrees.
        let subtrees: Vec<usize> = (1024..2048).chain(5120..6144).collect();
        for positions in [scattered, subtrees] {
            assert!(
                backend.symbols_base(&backend.base(values.clone()), code, &positions)
                    == cpu.symbols_base(&cpu.base(values.clone()), code, &positions),
                "{h}"
            );
        }
    }
    for h in [11, 14] {
        let code = CodeShape { h, blowup_log: 1 };
        let message = Rng::new(h.into()).felts(1 << h);
        let on_device = backend.encode_ext(&backend.ext(message.clone()), code);
        let on_cpu = cpu.encode_ext(&cpu.ext(message), code);
        assert!(
            backend.to_host(&on_device) == cpu.blocks_at(&on_cpu, code.log_n(), &[0]),
            "{h}"
        );
    }
}
