//! Hides the type of a [`Device`] behind trait objects, so that generation is compiled once, and
//! nodes and servers need no type parameter for it.

use super::kernels;
use crate::device::{Arg, Device, DeviceError, LaunchShape};
use std::any::Any;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// The calls that generation makes on a device.
pub(super) trait Driver: Send + Sync {
    /// Compiles and loads the generation kernels, unless they are loaded.
    fn load_kernels(&self) -> Result<(), DeviceError>;

    fn allocate(&self, bytes: usize) -> Result<Box<dyn Allocation>, DeviceError>;

    /// Launches a generation kernel.
    ///
    /// # Safety
    /// As for [`Device::launch`].
    unsafe fn launch(
        &self,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError>;
}

/// Device memory, which is freed on drop.
pub(super) trait Allocation: Any + Send + Sync {
    fn address(&self) -> u64;
    fn upload(&self, offset: usize, bytes: &[u8]) -> Result<(), DeviceError>;
    fn download(&self, offset: usize, out: &mut [u8]) -> Result<(), DeviceError>;
    /// Copies a range of another GPU's memory to `offset`, if the GPUs have a working link. Returns
    /// whether they do.
    fn fetch(
        &self,
        offset: usize,
        from: &dyn Any,
        range: Range<usize>,
    ) -> Result<bool, DeviceError>;
}

/// A device with the generation kernels.
pub(super) struct DeviceDriver<D: Device> {
    module: OnceLock<D::Module>,
    device: Arc<D>,
}

impl<D: Device> DeviceDriver<D> {
    pub fn new(device: Arc<D>) -> Self {
        Self {
            module: OnceLock::new(),
            device,
        }
    }

    fn module(&self) -> Result<&D::Module, DeviceError> {
        if let Some(module) = self.module.get() {
            return Ok(module);
        }
        let module = self.device.compile(kernels::text())?;
        Ok(self.module.get_or_init(|| module))
    }
}

impl<D: Device> Driver for DeviceDriver<D> {
    fn load_kernels(&self) -> Result<(), DeviceError> {
        self.module().map(drop)
    }

    fn allocate(&self, bytes: usize) -> Result<Box<dyn Allocation>, DeviceError> {
        Ok(Box::new(DeviceAllocation {
            memory: self.device.allocate(bytes)?,
            device: self.device.clone(),
        }))
    }

    unsafe fn launch(
        &self,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError> {
        let module = self.module()?;
        // SAFETY: the caller gives the same guarantees.
        unsafe { self.device.launch(Some(module), kernel, shape, args) }
    }
}

struct DeviceAllocation<D: Device> {
    memory: D::Memory,
    device: Arc<D>,
}

impl<D: Device> Allocation for DeviceAllocation<D> {
    fn address(&self) -> u64 {
        self.device.address(&self.memory)
    }

    fn upload(&self, offset: usize, bytes: &[u8]) -> Result<(), DeviceError> {
        self.device.upload(&self.memory, offset, bytes)
    }

    fn download(&self, offset: usize, out: &mut [u8]) -> Result<(), DeviceError> {
        self.device.download(&self.memory, offset, out)
    }

    fn fetch(
        &self,
        offset: usize,
        from: &dyn Any,
        range: Range<usize>,
    ) -> Result<bool, DeviceError> {
        let from = from.downcast_ref::<Self>();
        let Some(from) = from.filter(|from| self.device.reaches(&from.device)) else {
            return Ok(false);
        };
        self.device.fetch_to(
            (&self.memory, offset),
            (&*from.device, &from.memory),
            range.start,
            range.len(),
        )
    }
}
