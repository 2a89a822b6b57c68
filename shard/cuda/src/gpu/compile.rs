//! Compiles kernel source for one GPU architecture at run time with NVRTC. Needs neither a driver
//! nor a GPU.

use super::libraries::{self, Fit, Kind, LibraryFile, LoadError};
use super::probe::{self, cuda_version};
use super::symbols;
use crate::device::DeviceError;
use cudarc::nvrtc::result::{self, NvrtcError};
use cudarc::nvrtc::sys;
use libloading::Library;
use std::ffi::{CStr, CString, c_char, c_int};
use std::sync::OnceLock;

/// Oldest supported architecture (compute capability 7.0).
pub const MIN_ARCHITECTURE: u32 = 70;
/// Oldest supported major version of NVRTC.
const MIN_COMPILER_VERSION: u32 = 12;
/// Newest major version of NVRTC that is known to need a library of builtins beside it.
const MAX_VERSION_WITH_BUILTINS: u32 = 13;
/// The target that an error names if it concerns the compiler itself.
const ANY_GPU: &str = "any GPU";

/// Compiled code for a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    /// Machine code (cubin), or NUL-terminated PTX for the driver to compile.
    pub bytes: Vec<u8>,
    /// Architecture it was compiled for.
    pub architecture: u32,
}

/// Returns the compiler's major and minor version.
///
/// # Errors
/// [`DeviceError::NoCompiler`] if NVRTC is missing, [`DeviceError::OldCompiler`] if it is older
/// than 12.0, or [`DeviceError::Compile`] if the query fails.
pub fn version() -> Result<(u32, u32), DeviceError> {
    Ok(Compiler::chosen()?.version)
}

/// Rejects older compilers, which lack functions that this module calls.
fn check_version((major, minor): (u32, u32)) -> Result<(u32, u32), DeviceError> {
    if major < MIN_COMPILER_VERSION {
        Err(DeviceError::OldCompiler { major, minor })
    } else {
        Ok((major, minor))
    }
}

/// Checks that a driver, whose version is encoded as `1000 * major + 10 * minor`, can run a
/// compiler's machine code. That code runs on every driver of the same or a later major version.
///
/// # Errors
/// [`DeviceError::Driver`] if the compiler's major version is newer than the driver's.
pub(crate) fn check_driver(compiler: (u32, u32), driver: u32) -> Result<(), DeviceError> {
    if compiler.0 > cuda_version(driver).0 {
        Err(newer_than_driver(compiler, driver, "cannot run its code"))
    } else {
        Ok(())
    }
}

/// Returns the error for compiled code that a driver cannot use. `problem` says what the driver
/// does.
pub(super) fn newer_than_driver(compiler: (u32, u32), driver: u32, problem: &str) -> DeviceError {
    let (major, minor) = cuda_version(driver);
    DeviceError::Driver(format!(
        "NVRTC is version {}.{}, and the driver, which supports CUDA {major}.{minor}, {problem}; \
         install an NVRTC no newer than the driver (CUDA 12's is `pip install \
         nvidia-cuda-nvrtc-cu12`, and `==12.N.*` selects a release), or update the driver",
        compiler.0, compiler.1
    ))
}

/// Like [`target`], and checks that a driver of this version can load the result.
///
/// # Errors
/// The errors of [`target`] and `check_driver`, or [`DeviceError::Driver`] if the target is PTX
/// of a later version than the driver's own compiler reads.
pub fn target_for_driver(architecture: u32, driver: u32) -> Result<String, DeviceError> {
    Compiler::chosen()?.target_for_driver(architecture, driver)
}

fn is_ptx(target: &str) -> bool {
    !target.starts_with("sm_")
}

/// Returns the compiler options for a target. They are part of the cache key.
#[must_use]
pub fn options(target: &str) -> Vec<String> {
    vec![
        format!("--gpu-architecture={target}"),
        "--std=c++17".to_owned(),
        "--generate-line-info".to_owned(),
    ]
}

/// Selects the compilation target for a GPU architecture: native machine code if the compiler
/// supports the architecture, otherwise PTX for the newest older architecture.
///
/// # Errors
/// The errors of [`version`], or [`DeviceError::Compile`] if the compiler supports neither this
/// architecture nor an older one.
pub fn target(architecture: u32) -> Result<String, DeviceError> {
    Compiler::chosen()?.target(architecture)
}

/// Compiles the source `text` for a target returned by [`target`].
///
/// # Errors
/// The errors of [`version`], or [`DeviceError::Compile`] with the compiler's log if the source
/// does not compile.
pub fn compile(text: &str, target: &str) -> Result<Image, DeviceError> {
    let program = Program::compile(text, target, &options(target))?;
    let failed = |e: NvrtcError| compile_error(target, e);
    let architecture = target
        .trim_start_matches(|c: char| !c.is_ascii_digit())
        .parse()
        .map_err(|e| compile_error(target, e))?;
    let bytes = if is_ptx(target) {
        program.ptx().map_err(failed)?
    } else {
        program.cubin().map_err(failed)?
    };
    Ok(Image {
        bytes,
        architecture,
    })
}

/// Compiles like [`compile`], and returns the compiler's log.
pub fn log(text: &str, target: &str, options: &[String]) -> Result<String, DeviceError> {
    Ok(Program::compile(text, target, options)?.log())
}

/// The properties of one NVRTC library.
struct Compiler {
    version: (u32, u32),
    architectures: Vec<u32>,
    /// The library with its built-in headers, which it opens by name when it compiles.
    builtins: Option<Library>,
}

impl Compiler {
    /// Loads the first NVRTC that suits the driver and, if that has been started, its GPUs.
    fn load() -> Result<&'static LibraryFile, DeviceError> {
        let rate =
            |file: &LibraryFile| Self::inspect(file).map_or(Fit::Unusable, |found| found.fit());
        Kind::Compiler.load(rate).map_err(|error| match error {
            LoadError::Missing => DeviceError::NoCompiler,
            LoadError::Unbound(reason) => compile_error(ANY_GPU, reason),
        })
    }

    fn chosen() -> Result<&'static Self, DeviceError> {
        static CHOSEN: OnceLock<Result<Compiler, DeviceError>> = OnceLock::new();
        let choose = || {
            let compiler = Self::inspect(Self::load()?)?;
            if compiler.version.0 == 12 && probe::installed_version().is_none() {
                libraries::end_search_for_driver();
            }
            Ok(compiler)
        };
        CHOSEN.get_or_init(choose).as_ref().map_err(Clone::clone)
    }

    fn inspect(file: &LibraryFile) -> Result<Self, DeviceError> {
        let failed = |cause| compile_error(ANY_GPU, cause);
        let library = &file.library;
        let mut major: c_int = 0;
        let mut minor: c_int = 0;
        // SAFETY: the function takes two pointers to integers.
        unsafe {
            symbols::call(
                library,
                "nvrtcVersion",
                |version: extern "C" fn(&mut c_int, &mut c_int) -> c_int| {
                    version(&mut major, &mut minor)
                },
            )
        }
        .map_err(failed)?;
        let version = check_version((major.max(0) as u32, minor.max(0) as u32))?;
        // SAFETY: the function takes a pointer to an integer.
        let count = unsafe { symbols::query(library, "nvrtcGetNumSupportedArchs") };
        let mut architectures = vec![0; count.map_err(failed)?.max(0) as usize];
        // SAFETY: the function writes exactly the number of integers that was just reported.
        unsafe {
            symbols::call(
                library,
                "nvrtcGetSupportedArchs",
                |list: extern "C" fn(*mut u32) -> c_int| list(architectures.as_mut_ptr()),
            )
        }
        .map_err(failed)?;
        Ok(Self {
            version,
            architectures,
            builtins: file.open_companion(&builtins_name(version)),
        })
    }

    fn lacks_builtins(&self) -> bool {
        self.builtins.is_none() && self.version.0 <= MAX_VERSION_WITH_BUILTINS
    }

    fn fit(&self) -> Fit {
        if self.lacks_builtins() {
            return Fit::Unusable;
        }
        let Some(driver) = probe::installed_version() else {
            return Fit::Full;
        };
        let mut gpus = probe::known_architectures();
        gpus.retain(|&architecture| architecture >= MIN_ARCHITECTURE);
        if check_driver(self.version, driver).is_err() {
            Fit::Unusable
        } else if gpus
            .iter()
            .all(|&gpu| self.target_for_driver(gpu, driver).is_ok())
        {
            Fit::Full
        } else {
            Fit::Partial
        }
    }

    fn target(&self, architecture: u32) -> Result<String, DeviceError> {
        if self.architectures.contains(&architecture) {
            return Ok(format!("sm_{architecture}"));
        }
        if let Some(older) = self
            .architectures
            .iter()
            .filter(|&&a| a < architecture)
            .max()
        {
            return Ok(format!("compute_{older}"));
        }
        let (major, minor) = self.version;
        Err(compile_error(
            &format!("sm_{architecture}"),
            format!("NVRTC {major}.{minor} supports only newer GPUs"),
        ))
    }

    fn target_for_driver(&self, architecture: u32, driver: u32) -> Result<String, DeviceError> {
        check_driver(self.version, driver)?;
        let target = self.target(architecture)?;
        if is_ptx(&target) && self.version > cuda_version(driver) {
            let problem = format!("cannot compile its PTX, which sm_{architecture} needs");
            return Err(newer_than_driver(self.version, driver, &problem));
        }
        Ok(target)
    }

    /// Fails if the chosen NVRTC lacks its builtins, or a function whose call would then panic.
    fn require_complete() -> Result<(), DeviceError> {
        let compiler = Self::chosen()?;
        symbols::require(&Self::load()?.library, &symbols::COMPILER)
            .map_err(|cause| compile_error(ANY_GPU, cause))?;
        if compiler.lacks_builtins() {
            let name = builtins_name(compiler.version);
            return Err(compile_error(
                ANY_GPU,
                format!("{name} is missing from NVRTC's folder"),
            ));
        }
        Ok(())
    }
}

fn builtins_name((major, minor): (u32, u32)) -> String {
    format!("libnvrtc-builtins.so.{major}.{minor}")
}

fn compile_error(architecture: &str, reason: impl std::fmt::Display) -> DeviceError {
    DeviceError::Compile {
        architecture: architecture.to_owned(),
        log: reason.to_string(),
    }
}

/// An NVRTC program handle, destroyed on drop.
struct Program(sys::nvrtcProgram);

impl Program {
    fn compile(text: &str, target: &str, options: &[String]) -> Result<Self, DeviceError> {
        Compiler::require_complete()?;
        let source = CString::new(text).map_err(|e| compile_error(target, e))?;
        let program = result::create_program(&source, Some(c"obelysk.cu"))
            .map(Self)
            .map_err(|e| compile_error(target, e))?;
        // SAFETY: the program was just created and is destroyed only when it is dropped.
        if unsafe { result::compile_program(program.0, options) }.is_err() {
            return Err(compile_error(target, program.log()));
        }
        Ok(program)
    }

    fn log(&self) -> String {
        // SAFETY: the program is alive; the returned log is NUL-terminated.
        unsafe { result::get_program_log(self.0) }
            .map_or_else(|e| e.to_string(), |log| log_to_string(&log))
    }

    fn ptx(&self) -> Result<Vec<u8>, NvrtcError> {
        // SAFETY: the program is alive and compiled.
        let ptx = unsafe { result::get_ptx(self.0) }?;
        Ok(ptx.into_iter().map(|c| c as u8).collect())
    }

    fn cubin(&self) -> Result<Vec<u8>, NvrtcError> {
        let mut size = 0usize;
        // SAFETY: the program is alive and compiled; the pointer refers to an integer.
        unsafe { sys::nvrtcGetCUBINSize(self.0, &mut size) }.result()?;
        let mut out = vec![0u8; size];
        // SAFETY: the buffer has the size that the compiler just reported.
        unsafe { sys::nvrtcGetCUBIN(self.0, out.as_mut_ptr().cast::<c_char>()) }.result()?;
        Ok(out)
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // SAFETY: the compiler created the program, and it is destroyed only once. A failure is
        // ignored because there is no way to recover.
        let _ = unsafe { result::destroy_program(self.0) };
    }
}

fn log_to_string(log: &[c_char]) -> String {
    let bytes: Vec<u8> = log.iter().map(|&c| c as u8).collect();
    CStr::from_bytes_until_nul(&bytes)
        .map_or_else(|_| String::new(), |s| s.to_string_lossy().trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compiler_may_be_ahead_of_the_driver_only_in_its_minor_version() {
        assert_eq!(check_driver((12, 9), 12_000), Ok(()));
        assert_eq!(check_driver((12, 9), 13_000), Ok(()));
        let message = check_driver((13, 0), 12_090).unwrap_err().to_string();
        assert!(
            message.contains("13.0") && message.contains("CUDA 12.9"),
            "{message}"
        );
    }

    #[test]
    fn old_compiler_is_rejected_and_the_error_names_its_version() {
        assert_eq!(check_version((12, 0)), Ok((12, 0)));
        assert_eq!(check_version((13, 1)), Ok((13, 1)));
        for old in [(10, 1), (11, 8)] {
            let error = check_version(old).unwrap_err();
            assert!(
                error
                    .to_string()
                    .contains(&format!("NVRTC {}.{}", old.0, old.1)),
                "{error}"
            );
        }
    }
}
