//! Tests `model register --device` on a pretended machine, and the options that give a registration
//! or a node its GPUs.

use crate::stand_in::stand_in;
use crate::toy::{TestHome, folder_contents};
use obelysk_test_driver::Setting;

/// A GPU index that does not exist.
const MISSING_GPU: &str = "cuda:4095";
const FALLBACK_NOTE: &str = "encoding and hashing weights on the CPU";
/// The first kernel that reads weights. The self-test does not run it. When it is faulty, only
/// the first word of each vector store is wrong, which a check of single leaves would often miss.
const WEIGHT_KERNEL: &str = "encode_int8_first";

fn register_args<'a>(name: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    let command = ["model", "register", "source", "--groups", "3"];
    [&command[..], &["--name", name], more].concat()
}

#[test]
#[ignore = "slow"]
fn a_gpu_registers_the_files_of_the_cpu_and_a_faulty_one_is_caught() {
    let Some(healthy) = stand_in() else { return };
    let home = TestHome::empty();
    home.save_integer_toy("source", 5);
    let files = |name: &str| folder_contents(&home.path(&format!("home/models/{name}")));
    home.run(&register_args("cpu", &[])).expect(0);
    let gpu_only = ["--device", "cuda:0", "--gpu-only"];

    let (output, counts) = home.run_counted(&healthy, &register_args("gpu", &gpu_only));
    let notes = output.expect(0).stderr;
    assert!(files("gpu") == files("cpu"));
    assert!(notes.contains("encoded and hashed 3 of 3"), "{notes}");
    assert!(counts.get(&format!("kernel {WEIGHT_KERNEL}")) > 0);

    let faulty = healthy.with(Setting::WrongKernel, WEIGHT_KERNEL);
    let refused = home.run_on(&faulty, &register_args("other", &gpu_only));
    let error = refused.expect(4).stderr;
    assert!(error.contains("differently from the CPU"), "{error}");
    assert!(!home.path("home/models/other").exists());

    let output = home.run_on(&faulty, &register_args("other", &gpu_only[..2]));
    let notes = output.expect(0).stderr;
    assert!(files("other") == files("cpu"));
    assert!(
        notes.matches(FALLBACK_NOTE).count() == 1 && notes.contains("hashed 0 of 3"),
        "{notes}"
    );
}

#[test]
fn unusable_device_options_are_refused_before_any_work() {
    let home = TestHome::with_toy();
    home.write("node.toml", b"split = 2");
    let register = ["model", "register", "pocket", "--device"];
    let cases: [(&[&str], &[&str], &str); 6] = [
        (&register, &[MISSING_GPU], "--device"),
        (&register, &["cpu", "--gpu-only"], "needs a GPU"),
        (
            &register,
            &["cuda:0", "--coordinator", "x"],
            "cannot be used with",
        ),
        (
            &["model", "renew", "toy"],
            &["--out", "link", "--device", MISSING_GPU],
            "--device",
        ),
        (&["node", "join"], &["--split", "2"], "needs that many GPUs"),
        (
            &["node", "join"],
            &["--config", "node.toml"],
            "needs that many GPUs",
        ),
    ];
    for (command, options, cause) in cases {
        let error = home.run(&[command, options].concat()).expect(2).stderr;
        assert!(error.contains(cause), "{command:?} {options:?}: {error}");
    }
    assert!(!home.path("home/cache/pocket").exists());
}
