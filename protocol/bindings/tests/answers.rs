//! Tests that the C ABI returns the verifier's verdict for every golden proof, both intact and
//! damaged.

use obelysk_protocol::verifier::aggregate::verify_registered;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_verify::{
    obelysk_allocate, obelysk_cache_free, obelysk_cache_new, obelysk_free, obelysk_inspect,
    obelysk_model, obelysk_verify, obelysk_verify_with_cache, verify_with_options,
};

/// Copies a response into a string and frees it.
fn take_response(response: *mut u8) -> String {
    // SAFETY: a response is a length prefix followed by that many bytes, and it is freed only here.
    unsafe {
        let length = u32::from_le_bytes(response.cast::<[u8; 4]>().read()) as usize;
        let text = String::from_utf8(std::slice::from_raw_parts(response.add(4), length).to_vec())
            .expect("UTF-8");
        obelysk_free(response, 4 + length);
        text
    }
}

fn verify_via_ffi(registration: &[u8], proof: &[u8]) -> String {
    // SAFETY: both pointers and lengths come from slices.
    take_response(unsafe {
        obelysk_verify(
            registration.as_ptr(),
            registration.len(),
            proof.as_ptr(),
            proof.len(),
        )
    })
}

macro_rules! golden {
    ($model:literal, $proof:literal) => {
        (
            include_bytes!(concat!(
                "../../../tests/golden/b880065/home/models/",
                $model,
                "/registered.obr"
            ))
            .as_slice(),
            include_bytes!(concat!(
                "../../../tests/golden/b880065/proofs/",
                $proof,
                ".obk"
            ))
            .as_slice(),
        )
    };
}

/// Registrations and proofs of each kind of model, and of both hash suites.
const GOLDEN: [(&[u8], &[u8]); 3] = [
    golden!("decoder", "decoder-1"),
    golden!("encoder", "encoder-1"),
    golden!("contract", "contract-2"),
];

#[test]
fn a_cache_changes_no_response() {
    let cache = obelysk_cache_new(1 << 24);
    for (registration, proof) in GOLDEN {
        let mut damaged = proof.to_vec();
        damaged[proof.len() / 2] ^= 1;
        for proof in [&damaged, proof] {
            // SAFETY: the cache is live, and the other pointers come from slices or are null.
            let response = take_response(unsafe {
                obelysk_verify_with_cache(
                    cache,
                    registration.as_ptr(),
                    registration.len(),
                    proof.as_ptr(),
                    proof.len(),
                    std::ptr::null(),
                    0,
                )
            });
            assert_eq!(response, verify_via_ffi(registration, proof));
        }
    }
    // SAFETY: the cache is live until it is freed here.
    unsafe {
        assert!((*cache).bytes() > 0);
        obelysk_cache_free(cache);
    }
}

#[test]
fn ffi_verdicts_match_the_verifier() {
    for (registration, proof) in GOLDEN {
        let model = Registered::read(registration).expect("a registration");
        let accepted = verify_registered(&model, proof).expect("accepted");
        let digest = hex::encode(accepted.digest);
        let refused = verify_via_ffi(registration, proof);
        assert!(refused.starts_with("{\"reason\":"), "{refused}");
        let response = verify_with_options(registration, proof, "allow=unchecked_weights");
        assert!(
            response.contains(&format!("\"ids\":{:?}", accepted.ids).replace(' ', "")),
            "{response}"
        );
        assert!(
            response.ends_with(&format!("\"digest\":\"{digest}\"}}")),
            "{response}"
        );
        assert!(
            response.contains("\"warnings\":[\"this registration may admit several answers"),
            "{response}"
        );
        let mut damaged = proof.to_vec();
        damaged[proof.len() / 2] ^= 1;
        let reason = verify_registered(&model, &damaged)
            .expect_err("refused")
            .to_string();
        assert_eq!(
            verify_via_ffi(registration, &damaged),
            format!("{{\"reason\":\"{reason}\"}}")
        );
    }
}

#[test]
fn empty_and_null_inputs_are_handled() {
    assert!(verify_via_ffi(&[], &[]).starts_with("{\"unusable\":\"registration file: "));
    // SAFETY: a null pointer means empty input, and blocks are freed with their requested length.
    unsafe {
        assert!(take_response(obelysk_inspect(std::ptr::null(), 0)).starts_with("{\"reason\":"));
        assert!(take_response(obelysk_model(std::ptr::null(), 0)).starts_with("{\"unusable\":"));
        for len in [0, 1, 1 << 20] {
            let block = obelysk_allocate(len);
            assert!(!block.is_null());
            obelysk_free(block, len);
        }
        assert!(obelysk_allocate(usize::MAX).is_null());
        obelysk_free(std::ptr::null_mut(), 7);
    }
}

#[test]
fn packages_have_the_version_of_the_workspace() {
    let package = include_str!("../npm/package.json");
    assert!(
        package.contains(concat!("\"version\": \"", env!("CARGO_PKG_VERSION"), "\"")),
        "npm/package.json has another version"
    );
}
