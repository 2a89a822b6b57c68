//! Exports as much of NVRTC as tells its version and targets, for tests of a compiler that does not
//! suit the driver or the GPU. All other tests use the real NVRTC.

use crate::cuda::Out;
use crate::scenario::Setting;
use std::ffi::c_int;

/// Some of the architectures that CUDA 13 supports. It has dropped sm_70.
const ARCHITECTURES: [c_int; 4] = [75, 80, 90, 120];

#[unsafe(no_mangle)]
extern "C" fn nvrtcVersion(major: Out<'_, c_int>, minor: Out<'_, c_int>) -> c_int {
    let version: c_int = Setting::Nvrtc.read().unwrap_or_default();
    major.write(version / 1000);
    minor.write(version % 1000 / 10);
    0
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcGetNumSupportedArchs(out: Out<'_, c_int>) -> c_int {
    out.write(ARCHITECTURES.len() as c_int);
    0
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcGetSupportedArchs(out: Out<'_, [c_int; ARCHITECTURES.len()]>) -> c_int {
    out.write(ARCHITECTURES);
    0
}
