//! Detects the CPU's SIMD instruction sets at run time, so that one binary runs at full speed on
//! every CPU.

use std::sync::OnceLock;

/// A SIMD instruction set that this CPU is known to support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registers(Kind);

/// The SIMD instruction sets, fastest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// AVX-512, as supported by server CPUs since 2017.
    #[cfg(target_arch = "x86_64")]
    Avx512,
    /// AVX2.
    #[cfg(target_arch = "x86_64")]
    Avx2,
    /// NEON.
    #[cfg(target_arch = "aarch64")]
    Neon,
    /// Plain Rust.
    Plain,
}

impl Registers {
    /// Returns all instruction sets that this CPU supports, fastest first.
    pub(crate) fn all() -> Vec<Self> {
        let mut supported = Vec::new();
        #[cfg(target_arch = "x86_64")]
        {
            // These must match the target features that each `Unit::run` enables.
            let has_avx512_base =
                is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512bw");
            if has_avx512_base
                && is_x86_feature_detected!("avx512dq")
                && is_x86_feature_detected!("avx512vl")
            {
                supported.push(Self(Kind::Avx512));
            }
            if is_x86_feature_detected!("avx2") {
                supported.push(Self(Kind::Avx2));
            }
        }
        supported.extend([
            // Every 64-bit Arm CPU supports NEON.
            #[cfg(target_arch = "aarch64")]
            Self(Kind::Neon),
            Self(Kind::Plain),
        ]);
        supported
    }

    /// Returns the fastest supported instruction set.
    pub(crate) fn best() -> Self {
        static BEST: OnceLock<Registers> = OnceLock::new();
        *BEST.get_or_init(|| Self::all()[0])
    }

    pub fn kind(self) -> Kind {
        self.0
    }
}

impl Default for Registers {
    fn default() -> Self {
        Self::best()
    }
}

/// `enabled!(U => work)` evaluates `work` with the target features of register type `U` enabled.
macro_rules! enabled {
    ($unit:ty => $work:expr) => {
        <$unit as $crate::packed::Unit>::run(
            #[inline(always)]
            || $work,
        )
    };
}

/// `vectorised!(registers, U => work)` evaluates `work` with the given instruction set enabled and
/// `U` defined as its register type.
macro_rules! vectorised {
    ($registers:expr, $unit:ident => $work:expr) => {
        match $crate::packed::Registers::kind($registers) {
            #[cfg(target_arch = "x86_64")]
            $crate::packed::Kind::Avx512 => {
                type $unit = $crate::packed::Avx512;
                $crate::packed::enabled!($unit => $work)
            }
            #[cfg(target_arch = "x86_64")]
            $crate::packed::Kind::Avx2 => {
                type $unit = $crate::packed::Avx2;
                $crate::packed::enabled!($unit => $work)
            }
            #[cfg(target_arch = "aarch64")]
            $crate::packed::Kind::Neon => {
                type $unit = $crate::packed::Neon;
                $crate::packed::enabled!($unit => $work)
            }
            $crate::packed::Kind::Plain => {
                type $unit = $crate::packed::Plain;
                $crate::packed::enabled!($unit => $work)
            }
        }
    };
}

pub(crate) use {enabled, vectorised};
