//! The errors of loading PTX and of running it.

use std::fmt;

/// PTX that is malformed, or that uses something the interpreter does not support.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} of the PTX: {reason}")]
#[non_exhaustive]
pub struct ParseError {
    /// Line of the PTX text, counted from 1.
    pub line: u32,
    /// What is wrong there.
    pub reason: String,
}

/// The check that a kernel or a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FaultKind {
    /// An access outside every allocation, or outside shared or local memory.
    OutOfBounds,
    /// An access to an allocation that has been freed.
    UseAfterFree,
    /// A kernel accessed the memory of another device.
    OtherDevice,
    /// An address is not a multiple of the size of the access.
    Misaligned,
    /// A read of memory that nothing has written.
    Unwritten,
    /// Two threads accessed the same memory in no defined order, and one of them wrote.
    Race,
    /// Not all threads reached a barrier, shuffle, vote or matrix product that needs them.
    Divergence,
    /// The kernel executed `trap`.
    Trap,
    /// A warp exceeded the launch's limit on instructions.
    Endless,
    /// The shape or the arguments of a launch do not fit the kernel.
    InvalidLaunch,
    /// An allocation is too large, or there are too many.
    OutOfMemory,
}

/// The instruction and the thread at which a kernel failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Site {
    /// Name of the kernel.
    pub kernel: String,
    /// Line of the CUDA source; 0 if the PTX has no line information.
    pub line: u32,
    /// Line of the outermost call, if the instruction comes from an inlined function. Otherwise it
    /// equals `line`.
    pub call_line: u32,
    /// Index of the block.
    pub block: u32,
    /// Index of the thread in its block.
    pub thread: u32,
}

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault(Box<Details>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Details {
    kind: FaultKind,
    description: String,
    site: Option<Site>,
}

impl Fault {
    #[cold]
    pub(crate) fn new(kind: FaultKind, description: impl Into<String>) -> Self {
        Self(Box::new(Details {
            kind,
            description: description.into(),
            site: None,
        }))
    }

    pub(crate) fn at(mut self, site: Site) -> Self {
        self.0.site = Some(site);
        self
    }

    /// Returns the check that failed.
    #[must_use]
    pub fn kind(&self) -> FaultKind {
        self.0.kind
    }

    /// Returns where a kernel failed, or `None` if a call from the host failed.
    #[must_use]
    pub fn site(&self) -> Option<&Site> {
        self.0.site.as_ref()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.description)?;
        let Some(site) = self.site() else {
            return Ok(());
        };
        write!(f, ", in kernel {}, line {}", site.kernel, site.line)?;
        if site.call_line != site.line {
            write!(f, " (called from line {})", site.call_line)?;
        }
        write!(f, ", block {}, thread {}", site.block, site.thread)
    }
}

impl std::error::Error for Fault {}

/// A fault of one lane, before the block and the source line are known.
pub(crate) struct LaneFault {
    pub(crate) lane: usize,
    pub(crate) fault: Fault,
}

impl Fault {
    pub(crate) fn in_lane(self, lane: usize) -> LaneFault {
        LaneFault { lane, fault: self }
    }
}
