//! Lists the functions that are called in NVIDIA's libraries. cudarc looks a function up at its
//! first call and panics if it is missing, so each library is checked before it is used. A library
//! that has not been chosen yet is called directly.

use libloading::Library;
use std::ffi::c_int;

/// The driver's functions. All are in CUDA 12.0.
pub(super) const DRIVER: [&str; 48] = [
    "cuCtxEnablePeerAccess",
    "cuCtxGetCurrent",
    "cuCtxGetStreamPriorityRange",
    "cuCtxSetCurrent",
    "cuCtxSynchronize",
    "cuDeviceGet",
    "cuDeviceGetAttribute",
    "cuDeviceGetCount",
    "cuDeviceGetDefaultMemPool",
    "cuDeviceGetName",
    "cuDeviceGetP2PAttribute",
    "cuDevicePrimaryCtxRelease_v2",
    "cuDevicePrimaryCtxRetain",
    "cuEventCreate",
    "cuEventDestroy_v2",
    "cuEventElapsedTime",
    "cuEventQuery",
    "cuEventRecord",
    "cuEventSynchronize",
    "cuFuncGetAttribute",
    "cuFuncSetAttribute",
    "cuGraphDestroy",
    "cuGraphExecDestroy",
    "cuGraphInstantiateWithFlags",
    "cuGraphLaunch",
    "cuGraphUpload",
    "cuLaunchKernel",
    "cuMemAllocAsync",
    "cuMemAlloc_v2",
    "cuMemFreeAsync",
    "cuMemFreeHost",
    "cuMemFree_v2",
    "cuMemGetInfo_v2",
    "cuMemHostAlloc",
    "cuMemPoolSetAttribute",
    "cuMemPoolTrimTo",
    "cuMemcpyDtoDAsync_v2",
    "cuMemcpyDtoHAsync_v2",
    "cuMemcpyHtoDAsync_v2",
    "cuMemcpyPeerAsync",
    "cuModuleGetFunction",
    "cuModuleLoadData",
    "cuModuleUnload",
    "cuStreamBeginCapture_v2",
    "cuStreamCreate",
    "cuStreamCreateWithPriority",
    "cuStreamDestroy_v2",
    "cuStreamEndCapture",
];
/// The functions that start the driver. They are checked first, so that an old driver is reported
/// by its version.
pub(super) const DRIVER_START: [&str; 3] = ["cuDriverGetVersion", "cuGetErrorString", "cuInit"];

/// The functions of NVRTC that compile.
pub(super) const COMPILER: [&str; 9] = [
    "nvrtcCompileProgram",
    "nvrtcCreateProgram",
    "nvrtcDestroyProgram",
    "nvrtcGetCUBIN",
    "nvrtcGetCUBINSize",
    "nvrtcGetPTX",
    "nvrtcGetPTXSize",
    "nvrtcGetProgramLog",
    "nvrtcGetProgramLogSize",
];

/// NCCL's functions, other than the one that returns its version.
pub(super) const NCCL: [&str; 11] = [
    "ncclAllReduce",
    "ncclCommAbort",
    "ncclCommGetAsyncError",
    "ncclCommInitRankConfig",
    "ncclGetErrorString",
    "ncclGetLastError",
    "ncclGetUniqueId",
    "ncclGroupEnd",
    "ncclGroupStart",
    "ncclRecv",
    "ncclSend",
];

/// Checks that a library has these functions. The error describes the first that is missing.
pub(super) fn require(library: &Library, names: &[&str]) -> Result<(), String> {
    // SAFETY: the symbol is only looked up.
    let is_missing = |name: &&&str| unsafe { library.get::<*const ()>(name.as_bytes()) }.is_err();
    match names.iter().find(is_missing) {
        Some(name) => Err(lacks(name)),
        None => Ok(()),
    }
}

fn lacks(name: &str) -> String {
    format!("the library lacks the function {name}")
}

/// Passes a library's function to `invoke`, which returns its result code.
///
/// # Safety
/// `F` must be the type of the function.
pub(super) unsafe fn call<F: Copy>(
    library: &Library,
    name: &str,
    invoke: impl FnOnce(F) -> c_int,
) -> Result<(), String> {
    // SAFETY: guaranteed by the caller.
    let function = unsafe { library.get::<F>(name.as_bytes()) }.map_err(|_| lacks(name))?;
    match invoke(*function) {
        0 => Ok(()),
        code => Err(format!("{name} fails with error {code}")),
    }
}

/// Returns the number that a library's function writes.
///
/// # Safety
/// The function must take only a pointer to an integer, and return a result code.
pub(super) unsafe fn query(library: &Library, name: &str) -> Result<c_int, String> {
    let mut number = 0;
    let invoke = |function: extern "C" fn(&mut c_int) -> c_int| function(&mut number);
    // SAFETY: guaranteed by the caller.
    unsafe { call(library, name, invoke) }?;
    Ok(number)
}
