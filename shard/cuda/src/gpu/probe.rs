//! Detects this machine's NVIDIA driver, run-time compiler and GPUs without `nvidia-smi`. Probing
//! changes nothing.

use super::libraries::{Fit, Kind, LibraryFile, LoadError};
use super::startup::{self, start_error};
use super::{compile, driver_error, symbols};
use crate::device::DeviceError;
use cudarc::driver::{CudaContext, DriverError, result, sys};
use std::ffi::c_int;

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
    pub gpus: Vec<Result<GpuInfo, DeviceError>>,
}

/// Probes the driver, the compiler and all GPUs.
#[must_use]
pub fn report() -> Report {
    let driver = driver(0);
    let count = driver.as_ref().map_or(0, |_| device_count().unwrap_or(0));
    let gpu = |ordinal| describe(&*startup::open_context(ordinal)?);
    let compiler = compile::version().and_then(|version| match &driver {
        Ok(driver) => compile::check_driver(version, *driver).map(|()| version),
        Err(_) => Ok(version),
    });
    Report {
        driver,
        compiler,
        gpus: (0..count).map(gpu).collect(),
    }
}

/// Initialises the driver and returns its CUDA version. `ordinal` is the requested GPU, which the
/// error names if there is no GPU.
///
/// # Errors
/// [`DeviceError::NoDriver`] if the library is missing, [`DeviceError::NoDevice`] if there is no
/// GPU, or [`DeviceError::Driver`] if the driver is too old or does not start. While Fabric
/// Manager is not ready, the first call of a process waits for up to a minute.
pub fn driver(ordinal: usize) -> Result<u32, DeviceError> {
    let file = load_driver()?;
    let incomplete = |cause| DeviceError::Driver(format!("{cause}; install the driver again"));
    if is_stub(file) {
        return Err(start_error(DriverError(
            sys::CUresult::CUDA_ERROR_STUB_LIBRARY,
        )));
    }
    symbols::require(&file.library, &symbols::DRIVER_START).map_err(incomplete)?;
    startup::init(ordinal)?;
    let version = version_of(file).map_err(incomplete)?;
    if version < MIN_DRIVER_VERSION {
        let (major, minor) = cuda_version(version);
        return Err(DeviceError::Driver(format!(
            "it supports only CUDA {major}.{minor}; update it to one for CUDA 12 (525 or newer)"
        )));
    }
    symbols::require(&file.library, &symbols::DRIVER).map_err(incomplete)?;
    Ok(version)
}

/// Loads the driver without initialising it.
fn load_driver() -> Result<&'static LibraryFile, DeviceError> {
    let rate = |file: &LibraryFile| version_of(file).map_or(Fit::Unusable, |_| Fit::Full);
    Kind::Driver.load(rate).map_err(|error| match error {
        LoadError::Missing => DeviceError::NoDriver,
        LoadError::Unbound(reason) => DeviceError::Driver(reason),
    })
}

/// Returns a driver's CUDA version, which it tells before it is initialised.
fn version_of(file: &LibraryFile) -> Result<u32, String> {
    // SAFETY: the function takes a pointer to an integer.
    let version = unsafe { symbols::query(&file.library, "cuDriverGetVersion") }?;
    Ok(version.max(0) as u32)
}

/// Returns whether a file is the toolkit's stub. All of its functions return a code that says so,
/// or in old toolkits -1, which cudarc could not represent.
fn is_stub(file: &LibraryFile) -> bool {
    type GetVersion = extern "C" fn(&mut c_int) -> c_int;
    let stub_codes = [sys::CUresult::CUDA_ERROR_STUB_LIBRARY as c_int, -1];
    // SAFETY: that is the type of the function.
    let get_version = unsafe { file.library.get::<GetVersion>(b"cuDriverGetVersion") };
    get_version.is_ok_and(|get_version| stub_codes.contains(&get_version(&mut 0)))
}

/// Returns the driver's CUDA version, if there is one, without initialising it.
pub(super) fn installed_version() -> Option<u32> {
    version_of(load_driver().ok()?).ok()
}

/// Returns the architectures of the GPUs. There are none until [`driver`] has succeeded.
pub(super) fn known_architectures() -> Vec<u32> {
    use sys::CUdevice_attribute::{
        CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR as MAJOR,
        CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR as MINOR,
    };
    if !load_driver().is_ok_and(|file| symbols::require(&file.library, &symbols::DRIVER).is_ok()) {
        return Vec::new();
    }
    let architecture = |ordinal| {
        let device = result::device::get(ordinal).ok()?;
        // SAFETY: the driver has just returned the device.
        let attribute = |name| unsafe { result::device::get_attribute(device, name) }.ok();
        u32::try_from(10 * attribute(MAJOR)? + attribute(MINOR)?).ok()
    };
    (0..result::device::get_count().unwrap_or(0))
        .filter_map(architecture)
        .collect()
}

/// Returns the major and minor CUDA version of a driver, which reports 12.8 as 12080.
pub(super) const fn cuda_version(driver: u32) -> (u32, u32) {
    (driver / 1000, driver % 1000 / 10)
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
    fn probing_is_safe_on_any_machine() {
        let report = report();
        assert!(report.driver.is_ok() || report.gpus.is_empty());
    }
}
