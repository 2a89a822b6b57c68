//! Checks that a device that miscalculates a forward pass is reported, and that a false claim is
//! not blamed on a sound device.

use crate::circuits::{default_input, int16_decoders, with_long_rows};
use crate::devices::{host, host_with_source};
use crate::end_to_end::TOY_SECURITY;
use crate::hidden::HiddenModel;
use obelysk_cuda::{CudaBackend, DeviceError, attempt, source};
use obelysk_model::infer::int16;
use obelysk_model::toy;
use obelysk_protocol::transcript::Blake2s;
use obelysk_shard::job::{self, JobError, LoadedModel};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::registration::register;

/// Bugs to inject, as original text and replacement. The first gives the embedding values that are
/// in no lookup table, and the second makes the head choose another token.
const MUTATIONS: [(&str, &str); 2] = [
    (
        "sum += terms[k].factor * (u32)(i32)weights[at - first];",
        "sum = 1u << 30;",
    ),
    (": largest - logit -", ": logit - largest -"),
];

fn assert_gpu_fault<T>(result: Result<Result<T, JobError>, DeviceError>) {
    assert!(
        matches!(result, Err(DeviceError::Differs { what, .. }) if what.contains("forward pass"))
    );
}

#[test]
#[ignore = "slow"]
fn a_wrong_kernel_is_a_gpu_fault_and_a_wrong_input_is_not() {
    let Some(sound) = host() else { return };
    let model = with_long_rows(toy::int16(&int16_decoders()[0]));
    let input = default_input(&model);
    let last_state = int16::run(&model, &input).unwrap().layers.remove(0).ffn.x;
    let dir = tempfile::tempdir().unwrap();
    let registered = register::<Blake2s, _>(
        &Simd::default(),
        &model,
        TOY_SECURITY,
        [7; 32],
        dir.path(),
        &|_| (),
    )
    .unwrap();
    let load =
        || LoadedModel::<Blake2s, _>::new(registered.clone(), model.clone(), dir.path().to_owned());
    let ends = [(0, &[][..]), (2, &last_state[..])];

    let sound = CudaBackend::new(sound);
    for (segment, state) in ends {
        job::hidden_after(&sound, &load(), &input, segment, state).unwrap();
    }
    let mut false_claim = input.clone();
    let claimed = false_claim.ids.last_mut().unwrap();
    *claimed = (*claimed + 1) % model.descriptor.vocab();
    let mut unknown_token = input.clone();
    unknown_token.ids[0] = model.descriptor.vocab();
    let bad_inputs = [
        (&false_claim, 2, &last_state[..]),
        (&unknown_token, 0, &[]),
        (&input, 2, &last_state[1..]),
    ];
    for (input, segment, state) in bad_inputs {
        let expected = job::forward(&model, input, segment, state)
            .err()
            .unwrap()
            .to_string();
        let error = job::commit(&sound, &load(), input, segment, state)
            .err()
            .unwrap();
        assert_eq!(error.to_string(), expected);
    }

    let hidden = HiddenModel::new(1, 8);
    let mut hidden_input = default_input(&hidden.model);
    let keys = hidden.permit(&mut hidden_input);
    hidden
        .prover(&sound)
        .commit_with_keys::<Blake2s>(&hidden_input, 0, &[], &keys)
        .unwrap();

    let mutate = |text: String, (original, mutated): (&str, &str)| {
        assert!(text.contains(original), "{original}");
        text.replace(original, mutated)
    };
    let text = MUTATIONS
        .into_iter()
        .fold(source::text().to_owned(), mutate);
    let faulty = CudaBackend::new(host_with_source(&sound.device().launched(), &text, 0));
    for (segment, state) in ends {
        assert_gpu_fault(attempt(|| {
            job::commit(&faulty, &load(), &input, segment, state)
        }));
        assert_gpu_fault(attempt(|| {
            job::hidden_after(&faulty, &load(), &input, segment, state)
        }));
    }
    let prover = hidden.prover(&faulty);
    assert_gpu_fault(attempt(|| {
        prover.commit_with_keys::<Blake2s>(&hidden_input, 0, &[], &keys)
    }));
    assert_gpu_fault(attempt(|| {
        prover.forward_with_keys(&hidden_input, 0, &[], &keys)
    }));
}
