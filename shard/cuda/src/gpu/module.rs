//! Loads compiled kernels onto a GPU, and launches them.

use super::queue::Queue;
use super::{cache, compile, driver_error};
use crate::device::{Arg, DeviceError, LaunchShape, MAX_SHARED_BYTES};
use crate::source;
use cudarc::driver::{
    CudaFunction, CudaStream, DeviceRepr, DriverError, LaunchConfig, PushKernelArg, sys,
};
use cudarc::nvrtc::Ptx;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// A loaded kernel module.
pub struct GpuModule {
    functions: BTreeMap<String, CudaFunction>,
    queue: Arc<Queue>,
}

impl GpuModule {
    /// # Safety
    /// As for [`Device::launch`](crate::Device::launch).
    pub(super) unsafe fn launch(
        &self,
        stream: &CudaStream,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError> {
        let missing = || DeviceError::Kernel {
            kernel: kernel.to_owned(),
            reason: "no kernel has this name".to_owned(),
        };
        let function = self.functions.get(kernel).ok_or_else(missing)?;
        let elements: Vec<ExtArg> = args
            .iter()
            .filter_map(|a| {
                if let Arg::Ext(v) = a {
                    Some(ExtArg(*v))
                } else {
                    None
                }
            })
            .collect();
        let mut elements = elements.iter();
        let mut builder = stream.launch_builder(function);
        for arg in args {
            match arg {
                Arg::Address(v) | Arg::U64(v) => builder.arg(v),
                Arg::U32(v) => builder.arg(v),
                Arg::Ext(_) => match elements.next() {
                    Some(v) => builder.arg(v),
                    None => continue,
                },
            };
        }
        let config = LaunchConfig {
            grid_dim: (shape.blocks, 1, 1),
            block_dim: (shape.threads, 1, 1),
            shared_mem_bytes: shape.shared,
        };
        // SAFETY: the caller guarantees that the arguments match the kernel and refer to this GPU's
        // memory. The call copies them.
        unsafe { builder.launch(config) }
            .map(|_| ())
            .map_err(driver_error(kernel))
    }
}

impl Drop for GpuModule {
    fn drop(&mut self) {
        self.queue.release(|| self.functions.clear());
        std::mem::forget(std::mem::take(&mut self.functions));
    }
}

/// Compiler settings and the cache folder for compiled kernels.
#[derive(Clone)]
pub(super) struct Compiler {
    pub(super) folder: PathBuf,
    pub(super) target: String,
    pub(super) version: (u32, u32),
    pub(super) driver_version: u32,
}

impl Compiler {
    pub(super) fn load(&self, queue: &Arc<Queue>, text: &str) -> Result<GpuModule, DeviceError> {
        let options = compile::options(&self.target);
        let key = cache::Key {
            text,
            options: &options,
            compiler: self.version,
            driver: self.driver_version,
        };
        let compile_image = || compile::compile(text, &self.target).map(|image| image.bytes);
        let load = |bytes: &[u8]| {
            let image = Ptx::from_binary(bytes.to_vec());
            queue
                .when_idle(|| queue.context().load_module(image))?
                .map_err(|error| self.load_error(error))
        };
        let module = cache::load_or_compile(&self.folder, &key, compile_image, load)?;
        let function = |kernel: &str| {
            let function = module.load_function(kernel).map_err(driver_error(kernel))?;
            allow_shared_memory(&function).map_err(driver_error(kernel))?;
            Ok((kernel.to_owned(), function))
        };
        // The driver loads a kernel only now, and not at its first launch.
        let functions = source::declarations(text).into_keys().map(function);
        Ok(GpuModule {
            functions: queue.when_idle(|| functions.collect::<Result<_, DeviceError>>())??,
            queue: queue.clone(),
        })
    }

    /// Converts the driver's refusal of compiled code. Some refusals mean that the driver and the
    /// compiler do not suit each other, which no restart would cure.
    fn load_error(&self, error: DriverError) -> DeviceError {
        use sys::CUresult as Code;
        match error.0 {
            Code::CUDA_ERROR_UNSUPPORTED_PTX_VERSION
            | Code::CUDA_ERROR_INVALID_IMAGE
            | Code::CUDA_ERROR_NO_BINARY_FOR_GPU => compile::newer_than_driver(
                self.version,
                self.driver_version,
                &format!("refused the code for {} ({error})", self.target),
            ),
            Code::CUDA_ERROR_JIT_COMPILER_NOT_FOUND => DeviceError::Driver(
                "its PTX compiler (libnvidia-ptxjitcompiler) is missing; install the whole driver"
                    .to_owned(),
            ),
            _ => driver_error("loading kernels")(error),
        }
    }
}

/// Raises a kernel's limit of shared memory, which is 48 KB by default. A launch still takes only what
/// it asks for.
fn allow_shared_memory(function: &CudaFunction) -> Result<(), DriverError> {
    let attribute = sys::CUfunction_attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES;
    function.set_attribute(
        attribute,
        MAX_SHARED_BYTES as i32 - function.shared_size_bytes()?,
    )
}

/// An extension field element, passed to a kernel by value.
#[derive(Clone, Copy)]
#[repr(C, align(16))]
struct ExtArg([u32; 4]);

// SAFETY: sixteen plain bytes with sixteen-byte alignment, the same layout as the kernels' QM31.
unsafe impl DeviceRepr for ExtArg {}
