//! Decides whether a model generates on GPUs or on the CPU, and says why whenever the CPU is used
//! although GPUs were selected.

use crate::error::Error;
use crate::host::format_bytes;
use obelysk_cuda::generation::{GenerationGpu, Generator, device_error};
use obelysk_cuda::gpu::Gpu;
use obelysk_model::infer::int16::accelerator::{GenerationError, Offload};
use obelysk_model::{StoredModel, WeightSource};
use obelysk_protocol::circuit::descriptor::Descriptor;
use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;

/// The devices chosen for generation with some segments of a model.
#[derive(Clone, Debug)]
pub enum GenerationChoice {
    /// On GPUs, as the generator's placement says.
    Gpus(Arc<Generator>),
    /// On the CPU, with the reason if GPUs were selected.
    Cpu(Option<String>),
}

/// The devices that generate in this process. The default is the CPU.
#[derive(Clone, Debug, Default)]
pub struct GenerationDevices {
    /// The GPUs, or none for the CPU.
    gpus: Vec<GenerationGpu>,
    /// Whether a GPU failure is an error, instead of a reason to generate on the CPU.
    gpu_only: bool,
}

impl GenerationDevices {
    /// Generates on `gpus`, or on the CPU if there are none.
    #[must_use]
    pub const fn new(gpus: Vec<GenerationGpu>, gpu_only: bool) -> Self {
        Self { gpus, gpu_only }
    }

    /// Like [`Self::new`], for GPUs that do nothing but generate.
    #[must_use]
    pub fn dedicated(gpus: Vec<Gpu>, gpu_only: bool) -> Self {
        let gpus = gpus.into_iter().map(Arc::new).map(GenerationGpu::new);
        Self::new(gpus.collect(), gpu_only)
    }

    /// Lends `gpus` to `work`, and takes them back with all of generation's memory freed.
    ///
    /// # Panics
    /// Panics if `work` retains a generator or a clone of the devices.
    pub fn borrow<T>(gpus: &mut Vec<Gpu>, gpu_only: bool, work: impl FnOnce(&Self) -> T) -> T {
        let shared: Vec<Arc<Gpu>> = gpus.drain(..).map(Arc::new).collect();
        let lent = shared.iter().cloned().map(GenerationGpu::new);
        let outcome = work(&Self::new(lent.collect(), gpu_only));
        let take_back = |gpu| Arc::into_inner(gpu).expect("generation no longer holds the GPU");
        gpus.extend(shared.into_iter().map(take_back));
        outcome
    }

    /// Returns the GPUs.
    #[must_use]
    pub fn gpus(&self) -> &[GenerationGpu] {
        &self.gpus
    }

    /// Returns a generator for `segments` of a model, or `None` if they run on the CPU.
    ///
    /// # Errors
    /// [`Error::GpuFailed`] if a GPU fails and the CPU may not take over.
    pub fn generator(
        &self,
        descriptor: &Descriptor,
        segments: Range<usize>,
        note: &dyn Fn(&str),
    ) -> Result<Option<Arc<Generator>>, Error> {
        Ok(match self.choose(descriptor, segments, note)? {
            GenerationChoice::Gpus(generator) => Some(generator),
            GenerationChoice::Cpu(_) => None,
        })
    }

    /// Like [`Self::generator`], but also returns why the CPU generates.
    ///
    /// # Errors
    /// Same as [`Self::generator`].
    pub fn choose(
        &self,
        descriptor: &Descriptor,
        segments: Range<usize>,
        note: &dyn Fn(&str),
    ) -> Result<GenerationChoice, Error> {
        let cpu = |reason: String| Ok(GenerationChoice::Cpu(Some(reason)));
        if self.gpus.is_empty() || !descriptor.generates() {
            return Ok(GenerationChoice::Cpu(None));
        }
        let Some(model) = descriptor.int16() else {
            note(
                "int8 decoders generate on the CPU; to generate on the GPU, register the model \
                 with --weights int16",
            );
            return cpu("GPUs generate only with int16 decoders".to_owned());
        };
        if !Generator::fits(&self.gpus, model, segments.clone()) {
            let needed = format_bytes(Generator::weight_bytes(model, segments.clone()) as u64);
            let free = format_bytes(self.free_weight_bytes() as u64);
            let reason = format!("the weights ({needed}) exceed the GPU memory for them ({free})");
            // Uploading weights for every token is slower than reading them from host memory.
            let consequence = if self.gpu_only {
                "some layers are uploaded again for every token, which is slow"
            } else {
                "the CPU generates"
            };
            note(&format!(
                "{reason}, so {consequence}; use more or larger GPUs"
            ));
            if !self.gpu_only {
                return cpu(reason);
            }
        }
        match Generator::new(&self.gpus, model, segments) {
            Ok(generator) => Ok(GenerationChoice::Gpus(Arc::new(generator))),
            Err(error) => {
                let reason = format!("the GPU failed: {error}");
                self.allow_fallback(error.into(), note)?;
                cpu(reason)
            }
        }
    }

    /// Returns the GPU memory for weights that no generator has taken.
    #[must_use]
    pub(crate) fn free_weight_bytes(&self) -> usize {
        let free = self.gpus.iter().map(GenerationGpu::free_weight_bytes);
        free.fold(0, usize::saturating_add)
    }

    /// Notes a GPU's failure and succeeds if the CPU may take over.
    ///
    /// # Errors
    /// `error`, if the GPU is not at fault or the CPU may not take over.
    pub fn allow_fallback(&self, error: GenerationError, note: &dyn Fn(&str)) -> Result<(), Error> {
        if self.gpu_only || device_error(&error).is_none() {
            return Err(error.into());
        }
        note(&fallback_message(&error));
        Ok(())
    }

    /// Combines a generator with what happens if its GPU fails.
    pub fn offload<'a>(
        &self,
        generator: Arc<Generator>,
        note: impl Fn(&str) + Send + Sync + 'a,
    ) -> Offload<'a> {
        if self.gpu_only {
            Offload::required(generator)
        } else {
            Offload::with_fallback(generator, move |error| note(&fallback_message(error)))
        }
    }

    /// Checks a whole model's weights and loads them where they will generate: onto the GPUs, or
    /// else into the cache of `weights`, whose limit is `cache_bytes`. Returns `None` for the CPU.
    ///
    /// # Errors
    /// Fails if the weights are unreadable or invalid, or if a GPU fails and the CPU may not take
    /// over.
    pub fn load<'a>(
        &self,
        weights: &StoredModel,
        cache_bytes: usize,
        note: impl Fn(&str) + Send + Sync + 'a,
    ) -> Result<Option<Offload<'a>>, Error> {
        let Some(generator) = self.generator(weights.descriptor(), 0..weights.segments(), &note)?
        else {
            weights.check_and_pack()?;
            return Ok(None);
        };
        weights.check()?;
        let source: &dyn WeightSource = weights;
        let loaded = generator
            .segments()
            .try_for_each(|segment| generator.load(&source, segment));
        if let Err(error) = loaded {
            return self.allow_fallback(error, &note).map(|()| None);
        }
        // Empty the cache, because the host needs the weights again only if the GPU loses them.
        weights.set_cache_limit(0);
        weights.set_cache_limit(cache_bytes);
        Ok(Some(self.offload(generator, note)))
    }
}

fn fallback_message(error: &dyn Display) -> String {
    format!("the GPU failed, generating on the CPU: {error}")
}

impl From<GenerationError> for Error {
    fn from(error: GenerationError) -> Self {
        match (device_error(&error).cloned(), error) {
            (Some(error), _) => Self::GpuFailed(error),
            (None, GenerationError::Inference(error)) => error.into(),
            (None, other) => std::io::Error::other(other).into(),
        }
    }
}
