//! Lends a node's GPUs to the stages that it runs for generation.

use super::DeviceEngine;
use obelysk_cuda::generation::GenerationGpu;
use obelysk_cuda::{Device, ResidentModels};
use obelysk_protocol::transcript::HashSuite;

impl<S: HashSuite, D: Device> DeviceEngine<S, D> {
    /// Returns this engine's GPUs for generation, or none if it runs on the CPU.
    pub(crate) fn generation_gpus(&self) -> Vec<GenerationGpu> {
        match self {
            Self::Cpu(_) => Vec::new(),
            Self::Gpu(engine) => engine.gpu.backend().generation_gpus(),
        }
    }

    /// Frees the GPU memory that caches values for later work items.
    pub(crate) fn free_gpu_caches(&self) {
        if let Self::Gpu(engine) = self {
            engine.gpu.free_gpu_caches();
            engine.gpu.backend().release_pooled_memory();
        }
    }

    /// Lets this engine's GPUs gather weights from these models, instead of uploading them.
    pub(crate) fn gather_from(&self, models: &ResidentModels) {
        if let Self::Gpu(engine) = self {
            engine.gpu.backend().shared_gpus().gather_from(models);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::tests::engine_for;
    use obelysk_cuda::budget::ModelMemory;
    use obelysk_cuda::generation::Generator;
    use obelysk_model::WeightSource;
    use obelysk_model::toy::{self, Int16Toy};
    use obelysk_net::engine::{Engine as _, WorkKind, WorkRequest};
    use obelysk_protocol::circuit::Sequence;
    use obelysk_protocol::verifier::groups::Groups;
    use obelysk_protocol::verifier::registered::SecurityParams;
    use obelysk_runtime::NodeSuite;
    use obelysk_runtime::models::model_folder::{ModelFolder, REGISTERED_FILE};
    use obelysk_runtime::proving::job_bytes::JobSpec;
    use obelysk_shard::kernels::simd::Simd;
    use obelysk_shard::registration::register_groups;
    use obelysk_test_gpu::host::Host;
    use std::sync::Arc;

    #[test]
    fn gathered_weights_stay_only_if_both_layouts_fit() {
        let dir = tempfile::tempdir().unwrap();
        let model = toy::int16(&Int16Toy::default());
        let groups = Groups::from_sizes([2, 2]).unwrap();
        let registered = register_groups::<NodeSuite, _>(
            &Simd::default(),
            &model,
            &groups,
            SecurityParams::standard(model.descriptor.blowup_log()),
            [7; 32],
            dir.path(),
            &|_| (),
        )
        .unwrap();
        model.save(dir.path(), None).unwrap();
        std::fs::write(dir.path().join(REGISTERED_FILE), registered.write()).unwrap();
        let folder = ModelFolder::open_any(dir.path()).unwrap();
        let memory = ModelMemory::new(&model.descriptor, &groups, 3).unwrap();

        // Returns whether the first group is gathered for each of three jobs, the last after
        // generation has asked for memory.
        let gathers = |budget: usize| {
            let device = Some(Host::counting().with_budget(budget));
            let engine = engine_for(device, true, std::slice::from_ref(&folder));
            let gpu = engine.generation_gpus().remove(0).without_check();
            let generator = Arc::new(Generator::new(&[gpu], toy::int16_of(&model), 0..2).unwrap());
            let source: &dyn WeightSource = &model;
            (0..2).for_each(|segment| generator.load(&source, segment).unwrap());
            let models = ResidentModels::default();
            models.publish(folder.id, &generator);
            engine.gather_from(&models);
            [0, 1, 2].map(|token| {
                if token == 2 {
                    engine.free_gpu_caches();
                }
                let spec = JobSpec::new(
                    folder.id,
                    registered.default_mode() as u8,
                    vec![token; 4],
                    vec![Sequence::greedy(3, 1)],
                );
                let request = WorkRequest {
                    job: [0; 32],
                    model: folder.id,
                    kind: WorkKind::Commit,
                    group: 0,
                    spec: spec.encode(),
                    extra: Vec::new(),
                };
                engine.run(&request, &[], &|_| ()).unwrap();
                let DeviceEngine::Gpu(engine) = &engine else {
                    unreachable!("the engine has a device")
                };
                let launches = engine.gpu.backend().device().take_driver_calls().launches;
                launches.contains_key("tile_weight_bytes")
            })
        };
        let group = &memory.groups()[0];
        assert_eq!(gathers(4 * group.full_bytes()), [true, false, true]);
        assert_eq!(gathers(group.full_bytes()), [true, true, true]);
    }
}
