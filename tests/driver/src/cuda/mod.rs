//! Exports the functions of the CUDA driver API that the program uses; this file has those for
//! devices and contexts. The handle of a context or a pool is its GPU's ordinal plus one.
//!
//! Calls that may wait for the whole GPU in a real driver always do so here.

mod graphs;
mod kernels;
mod memory;
mod streams;

use crate::machine::{
    CURRENT_GPU, Code, Failure, Machine, call, call_on_gpu, invalid_handle, machine,
};
use std::ffi::{c_char, c_int, c_uint};
use std::mem::MaybeUninit;

/// A pointer through which a function returns a value.
pub(crate) type Out<'a, T> = &'a mut MaybeUninit<T>;

/// Values of `CUdevice_attribute`.
const MEMORY_CLOCK_KHZ: c_int = 36;
const MEMORY_BUS_BITS: c_int = 37;
const MULTIPROCESSORS: c_int = 16;
const ARCHITECTURE_MAJOR: c_int = 75;
const ARCHITECTURE_MINOR: c_int = 76;
const MEMORY_POOLS_SUPPORTED: c_int = 115;
/// Values of `CUdevice_P2PAttribute`.
const PEER_ACCESS_SUPPORTED: c_int = 2;
const PEER_ATOMICS_SUPPORTED: c_int = 3;

/// Returns a value from an API function that has succeeded.
fn give<T>(out: Out<'_, T>, value: T) -> Result<(), Failure> {
    out.write(value);
    Ok(())
}

fn not_modelled(attribute: c_int) -> Failure {
    Failure::fault(
        Code::InvalidValue,
        format!("attribute {attribute} is not modelled"),
    )
}

impl Machine {
    fn ordinal(&self, device: c_int) -> Result<usize, Failure> {
        usize::try_from(device)
            .ok()
            .filter(|&ordinal| ordinal < self.gpus.len())
            .ok_or_else(|| Failure::expected(Code::InvalidDevice, "invalid device ordinal"))
    }

    /// Returns the GPU of a context or a pool.
    fn owner(&self, handle: usize) -> Result<usize, Failure> {
        let gpu = handle.checked_sub(1).filter(|&gpu| gpu < self.gpus.len());
        gpu.ok_or_else(invalid_handle)
    }

    fn can_access(&self, gpu: usize, peer: usize) -> bool {
        gpu != peer && self.scenario.has_peer_access
    }
}

#[unsafe(no_mangle)]
extern "C" fn cuInit(_flags: c_uint) -> c_int {
    call("cuInit", |machine| {
        let is_failing = machine.count("cuInit", 0) <= machine.scenario.init_errors;
        match machine.scenario.init_error {
            Some(code) if is_failing => Err(Failure::played(code)),
            _ if machine.gpus.is_empty() => {
                Err(Failure::expected(Code::NoDevice, "no device is detected"))
            }
            _ => Ok(()),
        }
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDriverGetVersion(out: Out<'_, c_int>) -> c_int {
    call("cuDriverGetVersion", |machine| {
        give(out, machine.scenario.driver)
    })
}

/// The real NVRTC asks for a private table, with which it would cache its results, and crashes if
/// this function is missing.
#[unsafe(no_mangle)]
extern "C" fn cuGetExportTable(table: Out<'_, usize>, _id: usize) -> c_int {
    table.write(0);
    Code::InvalidValue as c_int
}

#[unsafe(no_mangle)]
extern "C" fn cuGetErrorString(code: c_int, out: Out<'_, *const c_char>) -> c_int {
    out.write(machine().report_for(code).as_ptr());
    0
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceGetCount(out: Out<'_, c_int>) -> c_int {
    call("cuDeviceGetCount", |machine| {
        give(out, machine.gpus.len() as c_int)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceGet(out: Out<'_, c_int>, ordinal: c_int) -> c_int {
    call("cuDeviceGet", |machine| {
        give(out, machine.ordinal(ordinal)? as c_int)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn cuDeviceGetName(out: *mut c_char, bytes: c_int, device: c_int) -> c_int {
    call("cuDeviceGetName", |machine| {
        let name = format!("{}\0", machine.scenario.name.get(machine.ordinal(device)?));
        // SAFETY: the caller provides space for `bytes` bytes.
        unsafe {
            out.copy_from_nonoverlapping(name.as_ptr().cast(), name.len().min(bytes as usize))
        };
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceGetAttribute(out: Out<'_, c_int>, attribute: c_int, device: c_int) -> c_int {
    let architecture = *machine().scenario.architecture.get(device as usize);
    call("cuDeviceGetAttribute", |_| match attribute {
        ARCHITECTURE_MAJOR => give(out, architecture / 10),
        ARCHITECTURE_MINOR => give(out, architecture % 10),
        // The sizes of an H100.
        MULTIPROCESSORS => give(out, 132),
        MEMORY_CLOCK_KHZ => give(out, 2_619_000),
        MEMORY_BUS_BITS => give(out, 5120),
        MEMORY_POOLS_SUPPORTED => give(out, 1),
        _ => Err(not_modelled(attribute)),
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDevicePrimaryCtxRetain(out: Out<'_, usize>, device: c_int) -> c_int {
    call("cuDevicePrimaryCtxRetain", |machine| {
        let gpu = machine.ordinal(device)?;
        if let Some(code) = machine.scenario.context_error
            && machine.scenario.plays_faults_on(gpu)
        {
            return Err(Failure::played(code));
        }
        machine.gpus[gpu].references += 1;
        give(out, gpu + 1)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDevicePrimaryCtxRelease_v2(device: c_int) -> c_int {
    call("cuDevicePrimaryCtxRelease_v2", |machine| {
        let gpu = machine.ordinal(device)?;
        if machine.gpus[gpu].references == 1 && machine.gpus[gpu].failure.is_none() {
            machine.block_until_idle(gpu)?;
        }
        machine.gpus[gpu].references -= 1;
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuCtxGetCurrent(out: Out<'_, usize>) -> c_int {
    out.write(CURRENT_GPU.get().map_or(0, |gpu| gpu + 1));
    0
}

#[unsafe(no_mangle)]
extern "C" fn cuCtxSetCurrent(context: usize) -> c_int {
    CURRENT_GPU.set(context.checked_sub(1));
    0
}

#[unsafe(no_mangle)]
extern "C" fn cuCtxSynchronize() -> c_int {
    call_on_gpu("cuCtxSynchronize", |machine, gpu| {
        machine.forbid_capture_on(gpu)?;
        machine.block_until_idle(gpu)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceCanAccessPeer(out: Out<'_, c_int>, device: c_int, peer: c_int) -> c_int {
    call("cuDeviceCanAccessPeer", |machine| {
        let can_access = machine.can_access(machine.ordinal(device)?, machine.ordinal(peer)?);
        give(out, can_access.into())
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceGetP2PAttribute(
    out: Out<'_, c_int>,
    attribute: c_int,
    device: c_int,
    peer: c_int,
) -> c_int {
    call("cuDeviceGetP2PAttribute", |machine| {
        let [gpu, peer] = [machine.ordinal(device)?, machine.ordinal(peer)?];
        match attribute {
            _ if gpu == peer => Err(Failure::expected(Code::InvalidDevice, "the same GPU")),
            PEER_ACCESS_SUPPORTED | PEER_ATOMICS_SUPPORTED => {
                give(out, machine.can_access(gpu, peer).into())
            }
            _ => Err(not_modelled(attribute)),
        }
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuCtxEnablePeerAccess(context: usize, _flags: c_uint) -> c_int {
    call_on_gpu("cuCtxEnablePeerAccess", |machine, gpu| {
        let peer = machine.owner(context)?;
        if !machine.can_access(gpu, peer) {
            Err(Failure::expected(
                Code::PeerAccessUnsupported,
                "no peer access",
            ))
        } else if machine.gpus[gpu].enabled_peers.insert(peer) {
            Ok(())
        } else {
            Err(Failure::expected(
                Code::PeerAccessAlreadyEnabled,
                "already enabled",
            ))
        }
    })
}
