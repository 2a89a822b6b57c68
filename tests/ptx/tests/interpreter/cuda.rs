//! Compiles and runs CUDA kernels that take one buffer of words and one number.

use cudarc::nvrtc::{CompileOptions, compile_ptx_with_opts, sys};
use obelysk_ptx::{Counts, Fault, Launch, Memory, Module};

/// Compiles CUDA source. Without NVRTC the test is skipped, unless `REQUIRE_KERNELS` is `1`.
pub fn compile(source: &str, architecture: &'static str) -> Option<Module> {
    // SAFETY: loading the library runs its initialisers, which only set it up.
    if !unsafe { sys::is_culib_present() } {
        assert!(
            std::env::var("REQUIRE_KERNELS").as_deref() != Ok("1"),
            "REQUIRE_KERNELS=1, and NVRTC is missing"
        );
        println!("SKIPPED, no kernel was run: NVRTC is missing");
        return None;
    }
    let options = CompileOptions {
        arch: Some(architecture),
        options: vec!["--generate-line-info".to_owned()],
        ..CompileOptions::default()
    };
    // The definition takes the place of the source's empty first line, so lines keep their numbers.
    let source = format!(
        "#define KERNEL(name) extern \"C\" __global__ void name(unsigned* data, unsigned \
         n){source}"
    );
    Some(Module::parse(&compile_ptx_with_opts(source, options).unwrap().to_src()).unwrap())
}

/// Runs a kernel on `data`, and reads the result back into it.
pub fn run(
    module: &Module,
    kernel: &str,
    launch: &Launch,
    data: &mut [u32],
    n: u32,
) -> Result<Counts, Fault> {
    let mut memory = Memory::new();
    let address = memory.allocate(0, size_of_val(data))?;
    memory.write(address, bytemuck::cast_slice(data))?;
    let counts = memory.launch(
        module.kernel(kernel).unwrap(),
        launch,
        &[&address.to_le_bytes(), &n.to_le_bytes()],
    )?;
    memory.read(address, bytemuck::cast_slice_mut(data))?;
    Ok(counts)
}
