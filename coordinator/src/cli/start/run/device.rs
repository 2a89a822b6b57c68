//! Resolves the options of `run` that select a device.

use super::args::RunArgs;
use super::legacy::GpuSelection;
use crate::cli::args::DeviceArgs;
use crate::cli::cluster::node::doctor;
use crate::cli::common::exit::Failure;
use crate::cli::model::register::{self, RegisterOptions};

impl RunArgs {
    /// Returns the device requested with `--device` or with the legacy GPU flags.
    pub(super) fn requested_device(&self) -> Result<Option<String>, Failure> {
        let legacy_gpus = self.older.gpus;
        if self.device.is_some() && legacy_gpus != GpuSelection::Unspecified {
            return Err(Failure::input(
                "--device already selects the device: remove --gpu, --multi-gpu and --no-gpu",
            ));
        }
        if self.gpu_only && legacy_gpus == GpuSelection::None {
            return Err(Failure::input(
                "--gpu-only needs a GPU: remove it, or remove --no-gpu",
            ));
        }
        Ok(match (&self.device, legacy_gpus) {
            (Some(device), _) => Some(device.clone()),
            (None, GpuSelection::All) => Some("cuda:all".to_owned()),
            (None, GpuSelection::One) if self.gpu_only || doctor::has_gpu() => {
                Some("cuda:0".to_owned())
            }
            (None, GpuSelection::Unspecified) if self.gpu_only => Some("cuda:0".to_owned()),
            (None, _) => None,
        })
    }

    /// Returns the options that register a model on the requested device.
    pub(super) fn register_options(&self) -> Result<RegisterOptions, Failure> {
        register::options_on(&DeviceArgs {
            gpu_only: self.gpu_only,
            device: self.requested_device()?,
        })
    }
}
