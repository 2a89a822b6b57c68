//! Wraps the emulated device, to make it older, smaller, failing or miscomputing.

use obelysk_cuda::device::{Arg, Collective, DeviceInfo, LaunchShape};
use obelysk_cuda::{Device, DeviceError};
use obelysk_test_gpu::host::Host;
use std::sync::atomic::{AtomicIsize, Ordering};

type Memory = <Host as Device>::Memory;
type Mark = <Host as Device>::Mark;
type Module = <Host as Device>::Module;

pub struct Wrapper {
    pub host: Host,
    /// The architecture that the device reports.
    pub architecture: u32,
    /// The multiprocessors that it reports.
    pub multiprocessors: Option<usize>,
    /// Launches that succeed before all further ones fail.
    pub launches_left: AtomicIsize,
    /// A kernel whose launches do nothing.
    pub skipped_kernel: &'static str,
}

impl Wrapper {
    pub fn new(host: Host) -> Self {
        Self {
            architecture: host.facts().architecture,
            multiprocessors: None,
            host,
            launches_left: AtomicIsize::new(isize::MAX),
            skipped_kernel: "",
        }
    }
}

impl Device for Wrapper {
    type Memory = Memory;
    type Mark = Mark;
    type Module = Module;

    fn facts(&self) -> DeviceInfo {
        DeviceInfo {
            architecture: self.architecture,
            ..self.host.facts()
        }
    }

    fn multiprocessors(&self) -> Option<usize> {
        self.multiprocessors
    }

    fn used(&self) -> usize {
        self.host.used()
    }

    fn allocate(&self, bytes: usize) -> Result<Memory, DeviceError> {
        self.host.allocate(bytes)
    }

    fn address(&self, memory: &Memory) -> u64 {
        self.host.address(memory)
    }

    fn upload(&self, memory: &Memory, offset: usize, bytes: &[u8]) -> Result<(), DeviceError> {
        self.host.upload(memory, offset, bytes)
    }

    fn download(&self, memory: &Memory, offset: usize, out: &mut [u8]) -> Result<(), DeviceError> {
        self.host.download(memory, offset, out)
    }

    fn compile(&self, text: &str) -> Result<Module, DeviceError> {
        self.host.compile(text)
    }

    unsafe fn launch(
        &self,
        module: Option<&Module>,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError> {
        if self.launches_left.fetch_sub(1, Ordering::Relaxed) <= 0 {
            return Err(DeviceError::Failed {
                at: kernel.to_owned(),
                reason: "the test's device is lost".to_owned(),
            });
        }
        if kernel == self.skipped_kernel {
            return Ok(());
        }
        // SAFETY: the caller gives the same guarantees.
        unsafe { self.host.launch(module, kernel, shape, args) }
    }

    fn connect(devices: &[&Self]) -> Result<Box<dyn Collective>, DeviceError> {
        let hosts: Vec<&Host> = devices.iter().map(|device| &device.host).collect();
        Host::connect(&hosts)
    }

    fn synchronise(&self) -> Result<(), DeviceError> {
        self.host.synchronise()
    }

    fn mark(&self) -> Result<Mark, DeviceError> {
        self.host.mark()
    }

    fn seconds(&self, from: &Mark, to: &Mark) -> Result<f64, DeviceError> {
        self.host.seconds(from, to)
    }
}
