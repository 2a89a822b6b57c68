//! Proves a step or the wrap on a GPU, with the CPU as its fallback.
//!
//! Verifiers trust keys, so only a CPU derives them. A GPU's proof counts once it has passed under such a key.

use crate::NodeBackend;
use crate::register::encoder::Encoder;
use obelysk_cuda::{CudaBackend, Device, DeviceError, attempt};
use obelysk_gates::compressed::WRAP_KEY;
use obelysk_gates::{GateError, Key, Recording, verify};
use obelysk_gates_prover::tree::Recorder;
use obelysk_gates_prover::{GateProof, prove, prove_wrap};
use obelysk_protocol::transcript::{Blake2s, Poseidon252};
use obelysk_shard::job::Backend;

/// The result of a GPU. The inner error is that of the computation, which a CPU would meet too.
pub type GpuOutcome = Result<Result<GateProof, GateError>, DeviceError>;

/// A step or the wrap, whose key is known.
pub struct GateTask<'a> {
    key: &'a Key,
    record: &'a Recorder<'a>,
}

impl<'a> GateTask<'a> {
    /// Describes the computation that `record` records, and that must have this key.
    #[must_use]
    pub const fn new(key: &'a Key, record: &'a Recorder<'a>) -> Self {
        Self { key, record }
    }

    /// Proves the task on the GPU of `devices`. If there is none, or it fails, the CPU gives the same bytes.
    ///
    /// # Errors
    /// [`GateError`] if the computation cannot be recorded, or fails one of its checks.
    pub fn prove(&self, devices: &Encoder<'_>) -> Result<GateProof, GateError> {
        match devices.working_gpu().and_then(|gpu| gpu.prove_gates(self)) {
            Some(Ok(result)) => return result,
            Some(Err(error)) => devices.warn(&format!(
                "this step of compressing moves from the GPU to the CPU: {error}"
            )),
            None => {}
        }
        self.prove_on(&NodeBackend::default(), (self.record)()?)
    }

    /// Proves the task on one GPU, and verifies the proof.
    ///
    /// # Errors
    /// [`DeviceError`] if the GPU fails, or its proof is invalid.
    pub fn prove_on_gpu<D: Device>(&self, gpu: &CudaBackend<D>) -> GpuOutcome {
        let recording = match (self.record)() {
            Ok(recording) => recording,
            Err(error) => return Ok(Err(error)),
        };
        let output = *recording.output();
        let check = match *self.key == WRAP_KEY {
            true => verify::<Poseidon252>,
            false => verify::<Blake2s>,
        };
        match attempt(|| self.prove_on(gpu, recording))? {
            Ok(proof) if check(self.key, &output, &proof.bytes).is_ok() => Ok(Ok(proof)),
            Err(error @ GateError::Unsatisfied(_)) => Ok(Err(error)),
            _ => Err(DeviceError::Differs {
                name: gpu.device().facts().name,
                what: "the proof of a gate circuit",
            }),
        }
    }

    fn prove_on<B: Backend>(
        &self,
        backend: &B,
        recording: Recording,
    ) -> Result<GateProof, GateError> {
        match *self.key == WRAP_KEY {
            true => prove_wrap(backend, recording),
            false => prove::<Blake2s, B>(backend, recording),
        }
    }
}
