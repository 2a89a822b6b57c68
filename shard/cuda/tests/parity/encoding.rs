//! Compares codewords that take several passes of the FFT, and their opening, with the CPU's.

use crate::rng::Rng;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_protocol::field::inner;
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::opening::{Claim, OpeningParams, OpeningProof, OracleClaim};
use obelysk_protocol::verifier::ungrouped::verify_own_opening;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::kernels::{CodeShape, CommitKernels};
use obelysk_shard::prover::commitment::{CommittedValues, Oracle as _};
use obelysk_shard::prover::opening::{OpeningInput, code_shape, prove};

/// Checks a whole tile, and strided passes with a partial round, a whole one and two.
pub fn long_rows<D: Device>(backend: &CudaBackend<D>) {
    let cpu = Simd::default();
    for (h, rows) in [(13, 1), (14, 3), (18, 1), (19, 1)] {
        let code = CodeShape { h, blowup_log: 1 };
        let values = Rng::new(h.into()).bases(rows << h);
        // The step is odd, so the positions take every value in their low bits.
        let positions: Vec<usize> = (0..1 << code.log_n()).step_by(61).collect();
        let on_device = backend.encode_base(&backend.base(values.clone()), code);
        assert!(
            backend.words_at(&on_device, code, &positions)
                == cpu.symbols_base(&cpu.base(values), code, &positions),
            "{h}"
        );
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

/// Checks an opening whose rows are long enough that the sumcheck of the folds runs in two stages.
pub fn long_opening<D: Device>(backend: &CudaBackend<D>) {
    assert!(open_long_rows(backend) == open_long_rows(&Simd::default()));
}

fn open_long_rows<B: CommitKernels>(backend: &B) -> OpeningProof {
    let params = OpeningParams {
        h: 14,
        blowup_log: 1,
        tail: 0,
        salt: 0,
        queries: 9,
        g_fold: 1,
        g_query: 1,
    };
    let mut rng = Rng::new(7);
    let values = rng.bases(2 << params.h);
    let point = rng.felts(params.h as usize);
    let weights = rng.felts(2);
    let oracle = CommittedValues::commit::<Blake2s>(backend, code_shape(&params), values);
    let claim = Claim::Tiles {
        value: inner(&weights, &oracle.partials(backend, &point)),
        weights,
        point,
    };
    let claims = [OracleClaim {
        root: oracle.root(),
        rows: 2,
        claim: claim.clone(),
    }];
    let inputs = [OpeningInput {
        oracle: &oracle,
        claim,
        partials: None,
    }];
    let mut transcript = Transcript::<Blake2s>::new("test");
    let proof = prove(backend, &mut transcript.clone(), &params, &inputs).unwrap();
    verify_own_opening(&mut transcript, &params, &claims, &proof).unwrap();
    proof
}
