//! Reads from the environment which machine the stand-in pretends to be, and how it fails.

use std::str::FromStr;

/// Environment variable with the path of a file to which the counts are written at exit.
pub(crate) const COUNTS_VARIABLE: &str = "STAND_IN_COUNTS";

/// A property of the pretended machine. Launches, calls and copies are numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// `STAND_IN_DRIVER`: the driver's CUDA version, 12090 by default.
    Driver,
    /// `STAND_IN_NVRTC`: the version, encoded like the driver's, of an NVRTC that replaces the real
    /// one and cannot compile.
    Nvrtc,
    /// `STAND_IN_GPUS`: the number of GPUs, 1 by default.
    Gpus,
    /// `STAND_IN_ARCHITECTURE`: 99 by default, which gets PTX for sm_90. 79 gets PTX for sm_75,
    /// without the int8 tensor core instructions.
    Architecture,
    /// `STAND_IN_OCCUPIED_GPU`: the ordinal of a GPU that has almost no free memory.
    OccupiedGpu,
    /// `STAND_IN_MEMORY_MIB`: each GPU's memory, 8,192 by default.
    MemoryMib,
    /// `STAND_IN_FULL_FROM_LAUNCH`: allocations fail from this launch on, as if another process had
    /// taken the free memory.
    FullFromLaunch,
    /// `STAND_IN_LOST_FROM_CALL`: every call that needs a GPU fails, from this one on.
    LostFromCall,
    /// `STAND_IN_HUNG_LAUNCH`: this launch never finishes.
    HungLaunch,
    /// `STAND_IN_WRONG_FROM_LAUNCH`: kernels store wrong values from this launch on.
    WrongFromLaunch,
    /// `STAND_IN_WRONG_KERNEL`: only the kernel of this name stores wrong values.
    WrongKernel,
    /// `STAND_IN_LINK_FAULT`: a [`LinkFault`], by its name.
    LinkFault,
    /// `STAND_IN_LINK_FAULT_FROM_COPY`: the first copy between GPUs that has the fault.
    LinkFaultFromCopy,
}

impl Setting {
    /// Returns the name of the environment variable.
    #[must_use]
    pub const fn variable(self) -> &'static str {
        match self {
            Self::Driver => "STAND_IN_DRIVER",
            Self::Nvrtc => "STAND_IN_NVRTC",
            Self::Gpus => "STAND_IN_GPUS",
            Self::Architecture => "STAND_IN_ARCHITECTURE",
            Self::OccupiedGpu => "STAND_IN_OCCUPIED_GPU",
            Self::MemoryMib => "STAND_IN_MEMORY_MIB",
            Self::FullFromLaunch => "STAND_IN_FULL_FROM_LAUNCH",
            Self::LostFromCall => "STAND_IN_LOST_FROM_CALL",
            Self::HungLaunch => "STAND_IN_HUNG_LAUNCH",
            Self::WrongFromLaunch => "STAND_IN_WRONG_FROM_LAUNCH",
            Self::WrongKernel => "STAND_IN_WRONG_KERNEL",
            Self::LinkFault => "STAND_IN_LINK_FAULT",
            Self::LinkFaultFromCopy => "STAND_IN_LINK_FAULT_FROM_COPY",
        }
    }

    /// Returns the variable's value, if it is set. An invalid value is a mistake in the test, and
    /// panics.
    pub(crate) fn read<T: FromStr>(self) -> Option<T> {
        let text = std::env::var(self.variable()).ok()?;
        let value = text.parse();
        Some(value.unwrap_or_else(|_| panic!("{}={text} is invalid", self.variable())))
    }
}

/// A way in which NCCL fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault {
    /// The communicators are never created.
    HungCreation,
    /// A group never connects its two GPUs.
    HungConnection,
    /// A copy starts and never finishes.
    HungCopy,
    /// A copy moves nothing, and its communicators report an error.
    FailedCopy,
    /// A copy changes a byte.
    CorruptedCopy,
}

impl LinkFault {
    /// All faults.
    pub const ALL: [Self; 5] = [
        Self::HungCreation,
        Self::HungConnection,
        Self::HungCopy,
        Self::FailedCopy,
        Self::CorruptedCopy,
    ];
}

impl std::fmt::Display for LinkFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self:?}")
    }
}

impl FromStr for LinkFault {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let mut faults = Self::ALL.into_iter();
        faults.find(|fault| fault.to_string() == text).ok_or(())
    }
}

/// The values of the settings that the driver and NCCL read.
pub(crate) struct Scenario {
    pub driver: i32,
    pub gpus: usize,
    pub architecture: i32,
    pub occupied_gpu: Option<usize>,
    pub memory_bytes: usize,
    pub full_from_launch: u64,
    pub lost_from_call: u64,
    pub hung_launch: Option<u64>,
    wrong_from_launch: Option<u64>,
    wrong_kernel: Option<String>,
    link_fault: Option<LinkFault>,
    link_fault_from_copy: usize,
}

impl Scenario {
    pub fn from_env() -> Self {
        Self {
            driver: Setting::Driver.read().unwrap_or(12_090),
            gpus: Setting::Gpus.read().unwrap_or(1),
            architecture: Setting::Architecture.read().unwrap_or(99),
            occupied_gpu: Setting::OccupiedGpu.read(),
            memory_bytes: Setting::MemoryMib.read::<usize>().unwrap_or(8192) << 20,
            full_from_launch: Setting::FullFromLaunch.read().unwrap_or(u64::MAX),
            lost_from_call: Setting::LostFromCall.read().unwrap_or(u64::MAX),
            hung_launch: Setting::HungLaunch.read(),
            wrong_from_launch: Setting::WrongFromLaunch.read(),
            wrong_kernel: Setting::WrongKernel.read(),
            link_fault: Setting::LinkFault.read(),
            link_fault_from_copy: Setting::LinkFaultFromCopy.read().unwrap_or(0),
        }
    }

    /// Returns whether the launch with this number, of this kernel, stores wrong values.
    pub fn computes_wrongly(&self, launch: u64, kernel: &str) -> bool {
        match (&self.wrong_kernel, self.wrong_from_launch) {
            (Some(name), first) => name == kernel && launch >= first.unwrap_or(0),
            (None, first) => first.is_some_and(|first| launch >= first),
        }
    }

    /// Returns the fault of the copy between GPUs with this number.
    pub fn link_fault(&self, copy: usize) -> Option<LinkFault> {
        self.link_fault
            .filter(|_| copy >= self.link_fault_from_copy)
    }
}
