//! Detects this machine's NVIDIA driver, run-time compiler and GPUs without `nvidia-smi`. Probing
//! changes nothing.

use super::{compile, driver_error, symbols};
use crate::device::DeviceError;
use cudarc::driver::{CudaContext, DriverError, result, sys};
use std::ffi::c_int;

#[doc(hidden)]
pub use crate::compat::gpu_probe::*;

/// Oldest driver that can run the compiled kernels: CUDA 12.0, in the driver's version encoding.
const MIN_DRIVER_VERSION: u32 = 12_000;

/// Description of a detected GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuInfo {
    /// Device number, the `N` in `cuda:N`.
    pub ordinal: usize,
    /// Product name reported by the driver.
    pub name: String,
    /// Architecture, 90 for sm_90.
    pub architecture: u32,
    /// Total memory in bytes.
    pub memory: usize,
    /// Currently free memory in bytes.
    pub free: usize,
}

/// Result of probing a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// CUDA version of the driver: 12080 is 12.8.
    pub driver: Result<u32, DeviceError>,
    /// Version of the run-time compiler, or an error if it is missing or does not suit the driver.
    pub compiler: Result<(u32, u32), DeviceError>,
    /// Detected GPUs; empty if there is no driver.
    pub cards: Vec<Result<GpuInfo, DeviceError>>,
}

/// Probes the driver, the compiler and all GPUs.
#[must_use]
pub fn report() -> Report {
    let driver = driver(0);
    let count = driver.as_ref().map_or(0, |_| device_count().unwrap_or(0));
    let gpu =
        |ordinal| describe(&*CudaContext::new(ordinal).map_err(driver_error("opening the GPU"))?);
    let compiler = compile::version().and_then(|version| match &driver {
        Ok(driver) => compile::check_driver(version, *driver).map(|()| version),
        Err(_) => Ok(version),
    });
    Report {
        driver,
        compiler,
        cards: (0..count).map(gpu).collect(),
    }
}

/// Initialises the driver and returns its CUDA version. `ordinal` is the requested GPU, which the
/// error names if there is no GPU.
///
/// # Errors
/// [`DeviceError::NoDriver`] if the library is missing, [`DeviceError::NoDevice`] if there is no
/// GPU, or [`DeviceError::Driver`] if the driver is too old or does not start.
pub fn driver(ordinal: usize) -> Result<u32, DeviceError> {
    // SAFETY: loading the driver runs its initialisers, which only set it up.
    if !unsafe { sys::is_culib_present() } {
        return Err(DeviceError::NoDriver);
    }
    // SAFETY: the driver is present.
    let library = unsafe { sys::culib() };
    let incomplete = |cause| DeviceError::Driver(format!("{cause}; install the driver again"));
    symbols::require(library, &symbols::DRIVER_START).map_err(incomplete)?;
    result::init().map_err(|e| init_error(e, ordinal))?;
    let mut version: c_int = 0;
    // SAFETY: the driver is present; the pointer refers to an integer.
    unsafe { sys::cuDriverGetVersion(&mut version) }
        .result()
        .map_err(start_error)?;
    let version = version.max(0) as u32;
    if version < MIN_DRIVER_VERSION {
        let (major, minor) = cuda_version(version);
        return Err(DeviceError::Driver(format!(
            "it supports only CUDA {major}.{minor}; update it to one for CUDA 12 (525 or newer)"
        )));
    }
    symbols::require(library, &symbols::DRIVER).map_err(incomplete)?;
    Ok(version)
}

/// Returns the major and minor CUDA version of a driver, which reports 12.8 as 12080.
pub(super) const fn cuda_version(driver: u32) -> (u32, u32) {
    (driver / 1000, driver % 1000 / 10)
}

fn start_error(error: DriverError) -> DeviceError {
    DeviceError::Driver(format!(
        "it does not start ({error}); check that `nvidia-smi` works, and restart the machine if \
         the driver was updated"
    ))
}

/// Converts an initialisation error. The driver also fails to initialise when the machine has no
/// GPU.
fn init_error(error: DriverError, ordinal: usize) -> DeviceError {
    match error.0 {
        sys::CUresult::CUDA_ERROR_NO_DEVICE => DeviceError::NoDevice {
            wanted: ordinal,
            found: 0,
        },
        _ => start_error(error),
    }
}

/// Returns the number of GPUs, which is at least one.
///
/// # Errors
/// The errors of [`driver`], including [`DeviceError::NoDevice`] if there is no GPU.
pub fn gpus() -> Result<usize, DeviceError> {
    driver(0)?;
    match device_count()? {
        0 => Err(DeviceError::NoDevice {
            wanted: 0,
            found: 0,
        }),
        found => Ok(found),
    }
}

/// Returns the number of GPUs, which may be zero.
///
/// # Errors
/// [`DeviceError::Driver`] if the query fails.
pub(super) fn device_count() -> Result<usize, DeviceError> {
    let count = CudaContext::device_count().map_err(start_error)?;
    Ok(count.max(0) as usize)
}

/// Queries a GPU's name, architecture and memory.
pub(super) fn describe(context: &CudaContext) -> Result<GpuInfo, DeviceError> {
    let query_error = driver_error("querying the GPU");
    let (major, minor) = context.compute_capability().map_err(&query_error)?;
    let (free, memory) = context.mem_get_info().map_err(&query_error)?;
    let name = context.name().map_err(&query_error)?;
    Ok(GpuInfo {
        ordinal: context.ordinal(),
        name,
        architecture: (10 * major + minor).max(0) as u32,
        memory,
        free,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_gpu_is_not_reported_as_an_old_driver() {
        let error_for = |code| init_error(DriverError(code), 2);
        assert_eq!(
            error_for(sys::CUresult::CUDA_ERROR_NO_DEVICE),
            DeviceError::NoDevice {
                wanted: 2,
                found: 0
            }
        );
    }

    #[test]
    fn probing_is_safe_on_any_machine() {
        let report = report();
        assert!(report.driver.is_ok() || report.cards.is_empty());
    }
}
