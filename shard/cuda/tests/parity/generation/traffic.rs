//! A device that counts the bytes that the real PTX loads, at any model size.

use obelysk_cuda::device::{Arg, DeviceInfo, LaunchShape};
use obelysk_cuda::gpu::compile::compile;
use obelysk_cuda::{Device, DeviceError};
use obelysk_ptx::{Launch, Memory, Module};
use obelysk_test_gpu::host::Host;
use std::sync::Mutex;

/// Larger uploads are weights, whose values do not affect what a kernel loads.
const MAX_STORED_UPLOAD_BYTES: usize = 1 << 20;

/// The bytes that one launch loaded from global memory, whether or not a cache would serve them.
#[derive(Debug)]
pub struct Loads {
    pub kernel: &'static str,
    pub bytes: u64,
}

pub struct TrafficCounter {
    memory: Mutex<Memory>,
    /// The launches so far. While this is `None`, no kernel is run.
    pub launches: Mutex<Option<Vec<Loads>>>,
}

impl TrafficCounter {
    pub fn new() -> Self {
        Self {
            memory: Mutex::new(Memory::sparse()),
            launches: Mutex::new(None),
        }
    }
}

impl Device for TrafficCounter {
    type Memory = u64;
    type Mark = ();
    type Module = Module;

    fn facts(&self) -> DeviceInfo {
        Host::counting().facts()
    }

    fn used(&self) -> usize {
        0
    }

    fn allocate(&self, bytes: usize) -> Result<u64, DeviceError> {
        Ok(self.memory.lock().unwrap().allocate(0, bytes).unwrap())
    }

    fn address(&self, memory: &u64) -> u64 {
        *memory
    }

    fn upload(&self, memory: &u64, offset: usize, bytes: &[u8]) -> Result<(), DeviceError> {
        if bytes.len() <= MAX_STORED_UPLOAD_BYTES {
            let address = memory + offset as u64;
            self.memory.lock().unwrap().write(address, bytes).unwrap();
        }
        Ok(())
    }

    fn download(&self, _: &u64, _: usize, out: &mut [u8]) -> Result<(), DeviceError> {
        out.fill(0);
        Ok(())
    }

    fn compile(&self, text: &str) -> Result<Module, DeviceError> {
        let ptx = String::from_utf8(compile(text, "compute_90")?.bytes).unwrap();
        Ok(Module::parse(ptx.trim_end_matches('\0')).unwrap())
    }

    unsafe fn launch(
        &self,
        module: Option<&Module>,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError> {
        let mut launches = self.launches.lock().unwrap();
        let Some(launches) = launches.as_mut() else {
            return Ok(());
        };
        let args: Vec<&[u8]> = args
            .iter()
            .map(|arg| match arg {
                Arg::Address(value) | Arg::U64(value) => bytemuck::bytes_of(value),
                Arg::U32(value) => bytemuck::bytes_of(value),
                Arg::Ext(value) => bytemuck::bytes_of(value),
            })
            .collect();
        let launch = Launch::new(shape.blocks, shape.threads, shape.shared);
        // No block of a matrix product loads more than the first.
        let (launch, repeats) = if kernel.starts_with("multiply") {
            (launch.only_block(0), shape.blocks)
        } else {
            (launch, 1)
        };
        let code = module.and_then(|module| module.kernel(kernel)).unwrap();
        let counts = self
            .memory
            .lock()
            .unwrap()
            .launch(code, &launch, &args)
            .unwrap();
        launches.push(Loads {
            kernel,
            bytes: counts.loads.bytes * u64::from(repeats),
        });
        Ok(())
    }

    fn synchronise(&self) -> Result<(), DeviceError> {
        Ok(())
    }

    fn mark(&self) -> Result<(), DeviceError> {
        Ok(())
    }

    fn seconds(&self, (): &(), (): &()) -> Result<f64, DeviceError> {
        Ok(0.0)
    }
}
