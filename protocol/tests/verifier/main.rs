//! Tests the verifier's public Rust API on the golden proofs: files that earlier releases wrote,
//! stored in `tests/golden`.

mod extremes;
mod joint;
mod registration;
mod size;
mod verdicts;

use obelysk_protocol::verifier::registered::Registered;

/// A registration and a proof under it.
#[derive(Clone, Copy)]
struct Golden {
    registration: &'static [u8],
    proof: &'static [u8],
}

impl Golden {
    fn model(self) -> Registered {
        Registered::read(self.registration).unwrap()
    }
}

macro_rules! golden {
    ($registration:literal, $proof:literal) => {
        Golden {
            registration: include_bytes!(concat!(
                "../../../tests/golden/",
                $registration,
                "/registered.obr"
            )),
            proof: include_bytes!(concat!("../../../tests/golden/", $proof, ".obk")),
        }
    };
}
use golden;

const ENCODER: Golden = golden!("b880065/home/models/encoder", "b880065/proofs/encoder-1");
const INT8: Golden = golden!("b880065/home/models/decoder", "b880065/proofs/decoder-1");
/// Registered in the earlier form that predates sampling support.
const INT16: Golden = golden!("f0d951a/home/models/decoder", "f0d951a/proofs/decoder-1");
/// Sampled at temperature 0.8 with seed 5.
const SAMPLED: Golden = golden!("74861ab/home/models/drawn", "74861ab/proofs/drawn-1");
const HIDDEN_WEIGHTS: Golden = golden!("3c5471d/home/models/hidden", "3c5471d/proofs/hidden-1");
const HIDDEN_TEXT: Golden = golden!("d021971/home/models/hidden", "d021971/proofs/hidden-1");
const JOINT: Golden = golden!("joint-1/home/models/joint", "joint-1/proofs/joint-2");
const JOINT_CONTRACT: Golden = golden!("joint-1/home/models/contract", "joint-1/proofs/contract-2");
const GROUPS: Golden = golden!("groups-1/proofs", "groups-1/proofs/features-2");
/// Two valid proofs of different completions for the same prompt and registration.
const TWO_ANSWERS: [Golden; 2] = [
    golden!("two-answers", "two-answers/first"),
    golden!("two-answers", "two-answers/second"),
];
/// Registered with only 8 queries, far below the minimum security level.
const WEAK: Golden = golden!("weak", "weak/proof");
