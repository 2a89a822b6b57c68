//! Runs the binary on the stand-in driver of `tests/driver`, which plays one or several GPUs.

use crate::toy::{RunOutput, TestHome};
use obelysk_cuda::gpu::compile;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_test_driver::{Counts, StandIn};

/// Returns a machine with one healthy GPU. Without NVRTC, it prints a skip notice and returns
/// `None`, or panics if `REQUIRE_KERNELS` is `1`.
pub fn stand_in() -> Option<StandIn> {
    if let Err(error) = compile::version() {
        let is_required = std::env::var("REQUIRE_KERNELS").is_ok_and(|value| value == "1");
        assert!(!is_required, "REQUIRE_KERNELS=1, and {error}");
        println!("SKIPPED, no kernel was run: {error}");
        return None;
    }
    Some(StandIn::default())
}

impl TestHome {
    /// Like [`Self::run`], on a pretended machine. Panics if a kernel or a driver call has a fault.
    #[track_caller]
    pub fn run_on(&self, machine: &StandIn, args: &[&str]) -> RunOutput {
        self.run_counted(machine, args).0
    }

    /// Like [`Self::run_on`], and also returns the numbers of calls and launches.
    #[track_caller]
    pub fn run_counted(&self, machine: &StandIn, args: &[&str]) -> (RunOutput, Counts) {
        self.share_kernel_cache();
        let (output, counts) = machine.run(&mut self.command(args));
        (output.into(), counts)
    }

    /// Trades a registered model's grinding for more queries, which changes its id. The standard
    /// grinding takes seconds for each segment on the stand-in.
    pub fn reduce_grinding(&self, model: &str) {
        let file = format!("home/models/{model}/registered.obr");
        let mut registered = Registered::read(&self.read(&file)).expect("a registration");
        // This is the least grinding that runs on the GPU.
        registered.security.g_query = 9;
        registered.security.queries += 20;
        self.write(&file, &registered.write());
    }

    /// Makes this home folder use the kernels that other tests have compiled.
    pub fn share_kernel_cache(&self) {
        let cache = self.path("home/cache/cuda");
        if !cache.exists() {
            std::fs::create_dir_all(self.path("home/cache")).expect("a folder");
            std::os::unix::fs::symlink(env!("CARGO_TARGET_TMPDIR"), cache).expect("a link");
        }
    }
}
