//! Defines the options that select the device of a command that only generates, and opens it.
//! Also defines the options of generation on a cluster.

use super::device;
use super::exit::Failure;
use super::home::Home;
use super::output::Out;
use crate::cli::args::DeviceArgs;
use crate::cli::model::register::{self, RegisterOptions};
use clap::Args;
use obelysk_net::service::generate::DraftSource;
use obelysk_runtime::inference::generation_devices::GenerationDevices;

/// Options of speculative decoding.
#[derive(Debug, Args)]
pub(crate) struct DraftArgs {
    /// Drafts for speculative decoding on the cluster's nodes: prompt, none, or a smaller published
    /// model with the same tokenizer. The tokens are the same with each.
    #[arg(
        long = "draft",
        id = "draft",
        value_name = "SOURCE",
        default_value = "prompt",
        requires = "coordinator"
    )]
    pub source: DraftSource,
}

/// Options that select the device that generates tokens.
#[derive(Debug, Args)]
pub(crate) struct GenerationDeviceArgs {
    /// Device to generate on: cpu, cuda for all GPUs, cuda:N for GPU N, or a list such as cuda:0,1.
    /// Only int16 decoders use a GPU, and the tokens are the same everywhere [default: cpu].
    #[arg(long, value_name = "DEVICE")]
    pub device: Option<String>,
    /// Fail instead of generating on the CPU when a GPU fails.
    #[arg(long, requires = "device")]
    pub gpu_only: bool,
}

impl GenerationDeviceArgs {
    /// Opens and prints the selected GPUs, if any.
    pub(crate) fn open(&self, out: &Out, home: &Home) -> Result<GenerationDevices, Failure> {
        let choice = device::parse_choice(&self.selection())?;
        let mut gpus = device::open(home, &choice)?;
        device::print_gpus(out, &gpus);
        device::connect_gpus(out, &mut gpus);
        Ok(GenerationDevices::dedicated(gpus, self.gpu_only))
    }

    /// Returns the options that register a model on the selected device, for its first use.
    pub(crate) fn register_options(&self) -> Result<RegisterOptions, Failure> {
        register::options_on(&self.selection())
    }

    /// Returns the same selection in the form that commands that prove have.
    pub(crate) fn selection(&self) -> DeviceArgs {
        DeviceArgs {
            device: self.device.clone(),
            gpu_only: self.gpu_only,
        }
    }
}
