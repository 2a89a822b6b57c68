//! Exports the functions of the CUDA driver API that the program uses. A context's handle is its
//! GPU's ordinal plus one.
//!
//! Calls that may wait for the whole GPU in a real driver always do so here.

use crate::kernels::{Function, Launch, Module};
use crate::machine::{CURRENT_GPU, Code, Failure, Machine, call, call_on_gpu, machine};
use crate::memory::Transfer;
use crate::streams::{Event, Operation, Stream, StreamKind};
use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::mem::MaybeUninit;
use std::sync::Arc;

/// A pointer through which a function returns a value.
pub(crate) type Out<'a, T> = &'a mut MaybeUninit<T>;

/// Values of `CUdevice_attribute`.
const ARCHITECTURE_MAJOR: c_int = 75;
const ARCHITECTURE_MINOR: c_int = 76;
const MEMORY_POOLS_SUPPORTED: c_int = 115;
/// `CU_STREAM_NON_BLOCKING`.
const NON_BLOCKING: c_uint = 1;
/// `CU_EVENT_DISABLE_TIMING`.
const DISABLE_TIMING: c_uint = 2;
/// Free memory of a GPU that other processes occupy.
const OCCUPIED_FREE_BYTES: usize = 1 << 20;
const GPU_NAME: &CStr = c"Stand-in GPU";

/// Returns a value from an API function that has succeeded.
fn give<T>(out: Out<'_, T>, value: T) -> Result<(), Failure> {
    out.write(value);
    Ok(())
}

impl Machine {
    fn ordinal(&self, device: c_int) -> Result<usize, Failure> {
        usize::try_from(device)
            .ok()
            .filter(|&ordinal| ordinal < self.gpus.len())
            .ok_or_else(|| Failure::expected(Code::InvalidDevice, "invalid device ordinal"))
    }

    fn free_bytes(&mut self, gpu: usize) -> usize {
        if self.count("launches", 0) > self.scenario.full_from_launch {
            0
        } else if self.scenario.occupied_gpu == Some(gpu) {
            OCCUPIED_FREE_BYTES
        } else {
            self.scenario.memory_bytes - self.memory.used_bytes(gpu)
        }
    }

    fn allocate(&mut self, gpu: usize, bytes: usize, is_pooled: bool) -> Result<u64, Failure> {
        if bytes > self.free_bytes(gpu) {
            return Err(Failure::expected(Code::OutOfMemory, "out of memory"));
        }
        self.memory.allocate(gpu, bytes, is_pooled)
    }

    fn event(&mut self, gpu: usize, handle: usize) -> Result<&mut Event, Failure> {
        let event = self.events.get(handle)?;
        if event.gpu != gpu {
            return Err(Failure::fault(
                Code::InvalidContext,
                "the event belongs to another GPU",
            ));
        }
        Ok(event)
    }
}

fn not_ready() -> Failure {
    Failure::expected(Code::NotReady, "device not ready")
}

#[unsafe(no_mangle)]
extern "C" fn cuInit(_flags: c_uint) -> c_int {
    call("cuInit", |machine| match machine.gpus.len() {
        0 => Err(Failure::expected(Code::NoDevice, "no device is detected")),
        _ => Ok(()),
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDriverGetVersion(out: Out<'_, c_int>) -> c_int {
    call("cuDriverGetVersion", |machine| {
        give(out, machine.scenario.driver)
    })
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
unsafe extern "C" fn cuDeviceGetName(out: *mut c_char, bytes: c_int, _device: c_int) -> c_int {
    let count = GPU_NAME.to_bytes_with_nul().len().min(bytes as usize);
    // SAFETY: the caller provides space for `bytes` bytes.
    unsafe { out.copy_from_nonoverlapping(GPU_NAME.as_ptr(), count) };
    0
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceGetAttribute(out: Out<'_, c_int>, attribute: c_int, _device: c_int) -> c_int {
    call("cuDeviceGetAttribute", |machine| match attribute {
        ARCHITECTURE_MAJOR => give(out, machine.scenario.architecture / 10),
        ARCHITECTURE_MINOR => give(out, machine.scenario.architecture % 10),
        MEMORY_POOLS_SUPPORTED => give(out, 1),
        _ => Err(Failure::fault(
            Code::InvalidValue,
            format!("attribute {attribute} is not modelled"),
        )),
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDevicePrimaryCtxRetain(out: Out<'_, usize>, device: c_int) -> c_int {
    call("cuDevicePrimaryCtxRetain", |machine| {
        let gpu = machine.ordinal(device)?;
        machine.gpus[gpu].references += 1;
        give(out, gpu + 1)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDevicePrimaryCtxRelease_v2(device: c_int) -> c_int {
    call("cuDevicePrimaryCtxRelease_v2", |machine| {
        let gpu = machine.ordinal(device)?;
        machine.gpus[gpu].references -= 1;
        if machine.gpus[gpu].references == 0 && machine.gpus[gpu].failure.is_none() {
            machine.block_until_idle(gpu)?;
        }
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
    call_on_gpu("cuCtxSynchronize", Machine::block_until_idle)
}

#[unsafe(no_mangle)]
extern "C" fn cuMemGetInfo_v2(free: Out<'_, usize>, total: Out<'_, usize>) -> c_int {
    call_on_gpu("cuMemGetInfo_v2", |machine, gpu| {
        total.write(machine.scenario.memory_bytes);
        give(free, machine.free_bytes(gpu))
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceGetDefaultMemPool(out: Out<'_, usize>, device: c_int) -> c_int {
    call("cuDeviceGetDefaultMemPool", |machine| {
        give(out, machine.ordinal(device)? + 1)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemPoolSetAttribute(_pool: usize, _attribute: c_int, _value: *mut c_void) -> c_int {
    call("cuMemPoolSetAttribute", |_| Ok(()))
}

#[unsafe(no_mangle)]
extern "C" fn cuMemAlloc_v2(out: Out<'_, u64>, bytes: usize) -> c_int {
    call_on_gpu("cuMemAlloc_v2", |machine, gpu| {
        give(out, machine.allocate(gpu, bytes, false)?)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemAllocAsync(out: Out<'_, u64>, bytes: usize, stream: usize) -> c_int {
    call_on_gpu("cuMemAllocAsync", |machine, gpu| {
        let stream = machine.stream(gpu, stream)?;
        let address = machine.allocate(gpu, bytes, true)?;
        machine.enqueue(stream, Operation::Allocate(address))?;
        give(out, address)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemFree_v2(address: u64) -> c_int {
    call_on_gpu("cuMemFree_v2", |machine, gpu| {
        machine.block_until_idle(gpu)?;
        machine.memory.release(gpu, address)?;
        machine.memory.free(gpu, address)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemFreeAsync(address: u64, stream: usize) -> c_int {
    call_on_gpu("cuMemFreeAsync", |machine, gpu| {
        let stream = machine.stream(gpu, stream)?;
        machine.memory.release(gpu, address)?;
        machine.enqueue(stream, Operation::Free(address))
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemHostAlloc(out: Out<'_, usize>, bytes: usize, _flags: c_uint) -> c_int {
    call_on_gpu("cuMemHostAlloc", |machine, _| {
        give(out, machine.pinned.allocate(bytes))
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemFreeHost(address: usize) -> c_int {
    call_on_gpu("cuMemFreeHost", |machine, gpu| {
        machine.block_until_idle(gpu)?;
        machine.pinned.free(address)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn cuMemcpyHtoDAsync_v2(
    to: u64,
    from: *const u8,
    bytes: usize,
    stream: usize,
) -> c_int {
    call_on_gpu("cuMemcpyHtoDAsync_v2", |machine, gpu| {
        let stream = machine.stream(gpu, stream)?;
        if stream != gpu {
            machine.count("bytes uploaded beside kernels", bytes as u64);
        }
        let transfer = if machine.pinned.contains(from.addr(), bytes) {
            let from = from.addr();
            Transfer::FromPinned { to, from, bytes }
        } else {
            // SAFETY: the caller provides this many bytes.
            let data = unsafe { std::slice::from_raw_parts(from, bytes) }.to_vec();
            Transfer::FromPageable { to, data }
        };
        machine.enqueue(stream, Operation::Copy(transfer))
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn cuMemcpyDtoHAsync_v2(
    to: *mut u8,
    from: u64,
    bytes: usize,
    stream: usize,
) -> c_int {
    call_on_gpu("cuMemcpyDtoHAsync_v2", |machine, gpu| {
        let stream = machine.stream(gpu, stream)?;
        if machine.pinned.contains(to.addr(), bytes) {
            let to = to.addr();
            return machine.enqueue(
                stream,
                Operation::Copy(Transfer::ToPinned { to, from, bytes }),
            );
        }
        // A copy to pageable memory is complete when the call returns.
        let start = machine.order_next(stream);
        machine.block_until(start)?;
        // SAFETY: the caller provides space for this many bytes.
        let out = unsafe { std::slice::from_raw_parts_mut(to, bytes) };
        machine.memory.read(gpu, from, out)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemcpyDtoDAsync_v2(to: u64, from: u64, bytes: usize, stream: usize) -> c_int {
    call_on_gpu("cuMemcpyDtoDAsync_v2", |machine, gpu| {
        let transfer = Transfer::WithinGpu { to, from, bytes };
        machine.enqueue(machine.stream(gpu, stream)?, Operation::Copy(transfer))
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuStreamCreate(out: Out<'_, usize>, flags: c_uint) -> c_int {
    call_on_gpu("cuStreamCreate", |machine, gpu| {
        let kind = match flags {
            NON_BLOCKING => StreamKind::NonBlocking,
            _ => StreamKind::Blocking,
        };
        machine.streams.push(Stream::new(gpu, kind));
        give(out, machine.streams.len() - 1)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuStreamDestroy_v2(stream: usize) -> c_int {
    call_on_gpu("cuStreamDestroy_v2", |machine, gpu| {
        let stream = machine.stream(gpu, stream)?;
        machine.streams[stream].is_destroyed = true;
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuStreamWaitEvent(stream: usize, event: usize, _flags: c_uint) -> c_int {
    call_on_gpu("cuStreamWaitEvent", |machine, gpu| {
        let stream = machine.stream(gpu, stream)?;
        match machine.events.get(event)?.point {
            Some(point) => machine.enqueue(stream, Operation::Wait(point)),
            None => Ok(()),
        }
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuEventCreate(out: Out<'_, usize>, flags: c_uint) -> c_int {
    call_on_gpu("cuEventCreate", |machine, gpu| {
        let event = Event {
            gpu,
            has_timing: flags & DISABLE_TIMING == 0,
            point: None,
            reached_at: Arc::default(),
            was_polled: false,
        };
        give(out, machine.events.insert(event))
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuEventDestroy_v2(event: usize) -> c_int {
    call("cuEventDestroy_v2", |machine| {
        machine.events.remove(event).map(drop)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuEventRecord(event: usize, stream: usize) -> c_int {
    call_on_gpu("cuEventRecord", |machine, gpu| {
        let stream = machine.stream(gpu, stream)?;
        let reached_at = Arc::default();
        machine.enqueue(stream, Operation::Record(Arc::clone(&reached_at)))?;
        let point = machine.end_of(stream);
        let event = machine.event(gpu, event)?;
        event.point = Some(point);
        event.reached_at = reached_at;
        event.was_polled = false;
        Ok(())
    })
}

/// The first query of an event runs nothing, so a program that takes it for a wait goes wrong.
#[unsafe(no_mangle)]
extern "C" fn cuEventQuery(event: usize) -> c_int {
    call_on_gpu("cuEventQuery", |machine, _| {
        let event = machine.events.get(event)?;
        let was_polled = std::mem::replace(&mut event.was_polled, true);
        let Some(point) = event.point else {
            return Ok(());
        };
        let has_passed = machine.has_reached(point) || (was_polled && machine.run_until(point)?);
        has_passed.then_some(()).ok_or_else(not_ready)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuEventSynchronize(event: usize) -> c_int {
    call_on_gpu("cuEventSynchronize", |machine, _| {
        let point = machine.events.get(event)?.point;
        point.map_or(Ok(()), |point| machine.block_until(point))
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuEventElapsedTime(milliseconds: Out<'_, f32>, from: usize, to: usize) -> c_int {
    call_on_gpu("cuEventElapsedTime", |machine, gpu| {
        let mut time = |handle| {
            let event = machine.event(gpu, handle)?;
            if !event.has_timing {
                return Err(Failure::fault(
                    Code::InvalidValue,
                    "the event has no timing",
                ));
            }
            event.reached_at.get().copied().ok_or_else(not_ready)
        };
        let elapsed = time(to)?.duration_since(time(from)?);
        give(milliseconds, 1e3 * elapsed.as_secs_f32())
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn cuModuleLoadData(out: Out<'_, usize>, image: *const c_char) -> c_int {
    // SAFETY: PTX ends with a NUL, and machine code has one in its header.
    let image = unsafe { CStr::from_ptr(image) };
    call_on_gpu("cuModuleLoadData", |machine, gpu| {
        machine.block_until_idle(gpu)?;
        let module = Module::load(gpu, image.to_bytes())?;
        give(out, machine.modules.insert(Arc::new(module)))
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuModuleUnload(module: usize) -> c_int {
    call_on_gpu("cuModuleUnload", |machine, gpu| {
        machine.block_until_idle(gpu)?;
        machine.modules.remove(module).map(drop)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn cuModuleGetFunction(
    out: Out<'_, usize>,
    module: usize,
    name: *const c_char,
) -> c_int {
    // SAFETY: the caller passes a NUL-terminated name.
    let name = unsafe { CStr::from_ptr(name) }.to_string_lossy();
    call_on_gpu("cuModuleGetFunction", |machine, _| {
        let function = Function::find(machine.modules.get(module)?, &name)?;
        give(out, machine.functions.insert(function))
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn cuLaunchKernel(
    function: usize,
    blocks: c_uint,
    blocks_y: c_uint,
    blocks_z: c_uint,
    threads: c_uint,
    threads_y: c_uint,
    threads_z: c_uint,
    shared_bytes: c_uint,
    stream: usize,
    arguments: *const *const u8,
    _extra: *mut c_void,
) -> c_int {
    call_on_gpu("cuLaunchKernel", |machine, gpu| {
        if [blocks_y, blocks_z, threads_y, threads_z] != [1; 4] {
            return Err(Failure::fault(
                Code::InvalidValue,
                "the grid is not one-dimensional",
            ));
        }
        let stream = machine.stream(gpu, stream)?;
        let number = machine.count("launches", 1);
        let function = machine.functions.get(function)?.clone();
        machine.count(&format!("kernel {}", function.name), 1);
        let launch = Launch {
            module: function.module_on(gpu)?,
            // SAFETY: the caller passes one pointer for each of the kernel's parameters.
            arguments: unsafe { function.copy_arguments(arguments) },
            computes_wrongly: machine.scenario.computes_wrongly(number, &function.name),
            kernel: function.name,
            shape: obelysk_ptx::Launch::new(blocks, threads, shared_bytes)
                .on_device(gpu)
                .with_order(number),
        };
        let is_hung = machine.scenario.hung_launch == Some(number);
        machine.enqueue(
            stream,
            if is_hung {
                Operation::Hang
            } else {
                Operation::Launch(launch)
            },
        )
    })
}
