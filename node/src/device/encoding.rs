//! Lends a node's GPU to the encoding and hashing of weights, when the node loads a segment or
//! takes part in a registration. Failures count as those of work items do. The steps that compress
//! a proof borrow the GPU too.

use super::{DeviceEngine, GPU_LOST_MESSAGE, GpuEngine};
use obelysk_cuda::{Device, DeviceError};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_runtime::compression::{GateTask, GpuOutcome};
use obelysk_runtime::register::encoder::{Encoder, EncodingGpu};
use obelysk_shard::registration::EncodeTask;
use std::sync::{Arc, PoisonError};

impl<S: HashSuite, D: Device> DeviceEngine<S, D> {
    /// Returns an encoder of weights, for all hash suites, that uses this engine's device.
    #[must_use]
    pub(crate) fn encoder(&self) -> Encoder<'static> {
        match self {
            Self::Cpu(_) => Encoder::default(),
            Self::Gpu(engine) => {
                Encoder::on_gpu(Arc::new(engine.for_suite::<S>()), engine.gpu_only)
            }
        }
    }
}

impl<S: HashSuite, D: Device> EncodingGpu for GpuEngine<S, D> {
    fn name(&self) -> String {
        self.gpu.backend().device().facts().name
    }

    fn is_lost(&self) -> bool {
        Self::is_lost(self)
    }

    /// If the GPU is full, drops the values cached for work items and retries once.
    fn weight_tree(
        &self,
        suite: u8,
        task: &EncodeTask,
        mut leaves: Option<&mut [u8]>,
    ) -> Result<Vec<Digest>, DeviceError> {
        if self.is_lost() {
            return Err(DeviceError::Failed {
                at: "encoding weights".to_owned(),
                reason: GPU_LOST_MESSAGE.to_owned(),
            });
        }
        let backend = self.gpu.backend();
        match backend.weight_tree(suite, task, leaves.as_deref_mut()) {
            Err(error) if error.is_full() => {
                self.gpu.forget_values();
                backend.weight_tree(suite, task, leaves)
            }
            outcome => outcome,
        }
    }

    /// A step never costs a job its commitments or its GPU. After a fault, only compressing moves to the CPU.
    fn prove_gates(&self, task: &GateTask<'_>) -> Option<GpuOutcome> {
        let mut may_compress = self
            .may_compress
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if !*may_compress {
            return None;
        }
        let backend = self.gpu.backend().first_member();
        let mut outcome = task.prove_on_gpu(&backend);
        if outcome.as_ref().is_err_and(DeviceError::is_full) {
            self.gpu.free_gpu_caches();
            outcome = task.prove_on_gpu(&backend);
        }
        if let Err(error) = &outcome {
            self.record_fallback(error);
            *may_compress = error.is_full();
        }
        Some(outcome)
    }

    fn record_failure(&self, error: &DeviceError) {
        // A GPU that has miscomputed once would also deliver invalid proofs.
        if matches!(error, DeviceError::Differs { .. }) {
            self.record_fallback(error);
            self.mark_lost();
        } else {
            self.handle_failure(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{emulated_device, engine_for};
    use super::*;
    use crate::calibration;
    use obelysk_model::IntegerModel;
    use obelysk_net::engine::Engine as _;
    use obelysk_runtime::{Error, NodeBackend, NodeSuite};
    use obelysk_shard::registration::{
        Codewords, RegisterError, WeightEncoder as _, oracle_path, rebuild_segment,
    };
    use std::sync::atomic::{AtomicBool, Ordering};

    /// A GPU that computes on the CPU, and changes the root if it is faulty.
    struct MockGpu {
        is_faulty: bool,
        was_blamed: AtomicBool,
    }

    impl EncodingGpu for MockGpu {
        fn name(&self) -> String {
            "mock".to_owned()
        }

        fn is_lost(&self) -> bool {
            false
        }

        fn weight_tree(
            &self,
            _: u8,
            task: &EncodeTask,
            leaves: Option<&mut [u8]>,
        ) -> Result<Vec<Digest>, DeviceError> {
            let nodes = NodeBackend::default().encode_weights::<NodeSuite>(task.clone(), leaves);
            let mut nodes = nodes.unwrap();
            nodes.last_mut().unwrap()[0] ^= u8::from(self.is_faulty);
            Ok(nodes)
        }

        fn record_failure(&self, _: &DeviceError) {
            self.was_blamed.store(true, Ordering::Relaxed);
        }
    }

    /// Rebuilds the file of the calibration model's layer from `weights`, and checks that a
    /// successful rebuild gives the registered file, and a failed one none.
    fn rebuild(encoder: &Encoder<'_>, weights: &IntegerModel) -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let codewords = Codewords::default();
        let security = obelysk_protocol::verifier::registered::SecurityParams::standard(2);
        let model = obelysk_runtime::proving::local_prover::register(
            NodeSuite::ID,
            &calibration::model(),
            security,
            [0; 32],
            folder.path(),
            &|_| (),
        )
        .unwrap();
        let outcome =
            rebuild_segment::<NodeSuite, _>(encoder, weights, &model, dir.path(), codewords, 1);
        let [registered, rebuilt] =
            [folder.path(), dir.path()].map(|dir| std::fs::read(oracle_path(dir, 1)).ok());
        assert!(rebuilt == registered.filter(|_| outcome.is_ok()));
        outcome
    }

    #[test]
    fn the_cpu_decides_whether_the_gpu_or_the_weights_are_wrong() {
        let weights = calibration::model();
        let mut wrong_weights = weights.clone();
        wrong_weights.weights.segments[1].matrices[0].data.reverse();
        for (is_faulty, gpu_only) in [(false, true), (true, false), (true, true)] {
            let gpu = Arc::new(MockGpu {
                is_faulty,
                was_blamed: AtomicBool::new(false),
            });
            let encoder = Encoder::on_gpu(gpu.clone(), gpu_only);
            let good = rebuild(&encoder, &weights);
            let bad = rebuild(&encoder, &wrong_weights);
            if is_faulty && gpu_only {
                assert!(matches!(
                    good,
                    Err(Error::GpuFailed(DeviceError::Differs { .. }))
                ));
                assert!(matches!(bad, Err(Error::GpuFailed(_))));
            } else {
                good.unwrap();
                let is_blamed = matches!(bad, Err(Error::Commit(RegisterError::Weights { .. })));
                assert!(is_blamed, "{bad:?}");
            }
            assert_eq!(gpu.was_blamed.load(Ordering::Relaxed), is_faulty);
        }
    }

    #[test]
    fn a_lost_gpu_leaves_loading_to_the_cpu_unless_gpu_only() {
        let dir = tempfile::tempdir().unwrap();
        let Some(device) = emulated_device(dir.path(), "") else {
            return;
        };
        for gpu_only in [false, true] {
            let engine = engine_for(Some(device.as_lost()), gpu_only, &[]);
            // The second load finds the GPU already lost.
            for _ in 0..2 {
                let outcome = rebuild(&engine.encoder(), &calibration::model());
                assert_eq!(outcome.is_ok(), !gpu_only);
                assert!(matches!(outcome, Ok(()) | Err(Error::GpuFailed(_))));
                assert_eq!(engine.lost().is_some(), gpu_only);
            }
        }
    }
}
