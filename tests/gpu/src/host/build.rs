//! Compiles CUDA source to PTX with NVRTC, once per source text, and loads it into the interpreter.

use obelysk_cuda::device::{Arg, DeviceError, LaunchShape};
use obelysk_cuda::gpu::compile;
use obelysk_protocol::transcript::Blake2s;
use obelysk_ptx::{Counts, Fault, Launch, Memory, Module};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// The oldest architecture that NVRTC 13 supports. Like sm_70, it has no int8 tensor cores of the
/// shape that the kernels use.
const OLDEST_IN_NVRTC_13: u32 = 75;
/// Number of modules that a process retains after use. Tests load the same few many times.
const MAX_RETAINED_MODULES: usize = 32;

/// A module that has been loaded, or that one thread is loading while it holds the lock.
type ModuleSlot = Arc<Mutex<Option<Arc<Module>>>>;

/// Kernels that the interpreter can run.
pub struct Kernels {
    module: Arc<Module>,
    /// The CUDA source, from which error messages quote.
    text: String,
    /// The cached PTX.
    pub(super) path: PathBuf,
}

fn load_error(reason: impl std::fmt::Display) -> DeviceError {
    DeviceError::Failed {
        at: "loading the kernels".to_owned(),
        reason: reason.to_string(),
    }
}

/// Returns the PTX target that is closest to an architecture.
fn ptx_target(architecture: u32) -> Result<String, DeviceError> {
    let target = compile::target(architecture)
        .or_else(|_| compile::target(architecture.max(OLDEST_IN_NVRTC_13)))?;
    Ok(target.replace("sm_", "compute_"))
}

fn module_slot(path: &Path) -> ModuleSlot {
    static SLOTS: Mutex<BTreeMap<PathBuf, ModuleSlot>> = Mutex::new(BTreeMap::new());
    let mut slots = SLOTS.lock().unwrap_or_else(PoisonError::into_inner);
    if slots.len() >= MAX_RETAINED_MODULES && !slots.contains_key(path) {
        slots.pop_first();
    }
    slots.entry(path.to_owned()).or_default().clone()
}

/// Loads the PTX at `path`, which is first compiled if it is missing or damaged.
fn load(path: &Path, text: &str, target: &str) -> Result<Module, DeviceError> {
    // NVRTC ends its output with a NUL, so a file without one is incomplete.
    if let Ok(ptx) = std::fs::read_to_string(path)
        && ptx.ends_with('\0')
        && let Ok(module) = Module::parse(&ptx)
    {
        return Ok(module);
    }
    let image = compile::compile(text, target)?;
    let file_error =
        |error: &dyn std::fmt::Display| load_error(format!("{}: {error}", path.display()));
    std::fs::create_dir_all(path.parent().unwrap_or(path)).map_err(|error| file_error(&error))?;
    obelysk_files::replace(path, &image.bytes, obelysk_files::Access::Umask)
        .map_err(|error| file_error(&error))?;
    Module::parse(&String::from_utf8_lossy(&image.bytes)).map_err(|error| file_error(&error))
}

impl Kernels {
    /// Compiles the source `text` for an architecture into `folder`, unless it is cached there.
    pub(crate) fn compile(
        folder: &Path,
        text: &str,
        architecture: u32,
    ) -> Result<Self, DeviceError> {
        let target = ptx_target(architecture)?;
        let key = format!(
            "{:?} {:?}\n{text}",
            compile::options(&target),
            compile::version()?
        );
        let digest = hex::encode(&Blake2s::hash(0, key.as_bytes())[..12]);
        let path = folder.join(format!("obelysk-kernels-{digest}.ptx"));
        let slot = module_slot(&path);
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        let module = match slot.clone() {
            Some(module) => module,
            None => slot.insert(Arc::new(load(&path, text, &target)?)).clone(),
        };
        Ok(Self {
            module,
            text: text.to_owned(),
            path,
        })
    }

    /// Interprets a launch.
    pub(crate) fn run(
        &self,
        memory: &mut Memory,
        kernel: &str,
        launch: &Launch,
        args: &[Arg],
    ) -> Result<Counts, DeviceError> {
        let code = self
            .module
            .kernel(kernel)
            .ok_or_else(|| DeviceError::Kernel {
                kernel: kernel.to_owned(),
                reason: "no kernel has this name".to_owned(),
            })?;
        let arguments: Vec<&[u8]> = args.iter().map(arg_bytes).collect();
        memory
            .launch(code, launch, &arguments)
            .map_err(|fault| DeviceError::Failed {
                at: kernel.to_owned(),
                reason: self.describe(&fault),
            })
    }

    /// Describes a fault with its source line, whose number counts through all concatenated files.
    fn describe(&self, fault: &Fault) -> String {
        let quote = |line: u32| {
            Some(
                self.text
                    .lines()
                    .nth((line as usize).checked_sub(1)?)?
                    .trim(),
            )
        };
        let Some(site) = fault.site() else {
            return fault.to_string();
        };
        match (quote(site.line), quote(site.call_line)) {
            (Some(line), Some(call)) if site.line != site.call_line => {
                format!("{fault}: `{line}` in `{call}`")
            }
            (Some(line), _) => format!("{fault}: `{line}`"),
            (None, _) => fault.to_string(),
        }
    }
}

/// Returns the interpreter's description of a launch.
pub fn launch_of(shape: LaunchShape) -> Launch {
    Launch::new(shape.blocks, shape.threads, shape.shared)
}

fn arg_bytes(arg: &Arg) -> &[u8] {
    match arg {
        Arg::Address(value) | Arg::U64(value) => bytemuck::bytes_of(value),
        Arg::U32(value) => bytemuck::bytes_of(value),
        Arg::Ext(value) => bytemuck::bytes_of(value),
    }
}
