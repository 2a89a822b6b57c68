//! Exports the driver's functions that load modules and launch their kernels.

use super::{Out, give};
use crate::kernels::{Function, Launch, Module};
use crate::machine::{Code, Failure, call_on_gpu};
use crate::streams::Operation;
use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::sync::Arc;
use std::sync::atomic::Ordering;

#[unsafe(no_mangle)]
unsafe extern "C" fn cuModuleLoadData(out: Out<'_, usize>, image: *const c_char) -> c_int {
    // SAFETY: PTX ends with a NUL, and machine code has one in its header.
    let image = unsafe { CStr::from_ptr(image) };
    call_on_gpu("cuModuleLoadData", |machine, gpu| {
        machine.forbid_during_capture()?;
        machine.block_until_idle(gpu)?;
        let module = Module::load(gpu, image.to_bytes())?;
        give(out, machine.modules.insert(Arc::new(module)))
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuModuleUnload(module: usize) -> c_int {
    call_on_gpu("cuModuleUnload", |machine, gpu| {
        machine.forbid_during_capture()?;
        machine.block_until_idle(gpu)?;
        let module = machine.modules.remove(module)?;
        module.is_unloaded.store(true, Ordering::Relaxed);
        Ok(())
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

/// Answers for the size of static shared memory. The interpreter enforces the limit on all of it.
#[unsafe(no_mangle)]
extern "C" fn cuFuncGetAttribute(out: Out<'_, c_int>, _attribute: c_int, function: usize) -> c_int {
    call_on_gpu("cuFuncGetAttribute", |machine, _| {
        machine.functions.get(function)?;
        give(out, 0)
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuFuncSetAttribute(function: usize, _attribute: c_int, _value: c_int) -> c_int {
    call_on_gpu("cuFuncSetAttribute", |machine, _| {
        machine.functions.get(function).map(drop)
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
        let stream = machine.stream_with_space(gpu, stream)?;
        let function = machine.functions.get(function)?.clone();
        let launch = Launch {
            module: function.module_on(gpu)?,
            // SAFETY: the caller passes one pointer for each of the kernel's parameters.
            arguments: unsafe { function.copy_arguments(arguments) },
            computes_wrongly: false,
            kernel: function.name,
            shape: obelysk_ptx::Launch::new(blocks, threads, shared_bytes).on_device(gpu),
        };
        machine.enqueue(stream, Operation::Launch(launch))
    })
}
