//! Checks the test vector, and that neither server nor client can influence a derived seed.

use super::*;
use std::collections::BTreeSet;

const MODEL_ID: Digest = [7; 32];
const PROMPT: [u32; 3] = [1, 2, 70_000];
const NONCE: &str = "0123456789abcdef";

fn signer() -> SeedSecret {
    SeedSecret::from_bytes(&std::array::from_fn(|i| i as u8))
}

/// Derives the seed of the second answer of a response. `temperature` is in thousandths.
fn derive_second_answer(
    signer: &SeedSecret,
    model_id: Digest,
    temperature: u32,
    nonce: &str,
    prompt: &[u32],
) -> Derivation {
    signer
        .derive(
            &model_id,
            temperature,
            &nonce.parse().unwrap(),
            &[prompt.to_vec(), prompt.to_vec()],
        )
        .remove(1)
}

fn honest_derivation() -> Derivation {
    derive_second_answer(&signer(), MODEL_ID, 700, NONCE, &PROMPT)
}

/// Verifies as the client of the honest request does, for an answer that was sampled with this
/// signature's seed.
fn verify_as_client(signature: SeedSignature) -> Result<(), SeedError> {
    Derivation {
        signature,
        ..honest_derivation()
    }
    .verify(
        &MODEL_ID,
        Sampling {
            temperature: 700,
            seed: signature.seed(),
        },
        &PROMPT,
    )
}

/// The values were computed from the specification with the JavaScript library noble-curves.
#[test]
fn the_test_vector_matches_an_independent_implementation() {
    let derivation = honest_derivation();
    let key = "b87be0e3ff6e01045186e770ff1fbcffebe84b418b16435a3b7af94bd10d4888c64e8d3d645283fd7a0d14c5d2d0c63c\
        17128144df0202d28c6014a01584a39fcb1ecae7a151a5d7607fccc64d29f210907f123be7d624c44adf6fd58a31f79c";
    let signature = "a7e91ba82ea6f85a7505ff3cc59eeff6d3a0f63ba2eaabaa5b8a46f45e51f770a7fc09a4c4c6b0c0c3a897749d9401b2";
    assert_eq!(derivation.key.to_string(), key);
    assert_eq!(derivation.signature.to_string(), signature);
    assert_eq!(derivation.signature.seed(), 5_471_859_705_898_547);
    assert_eq!(verify_as_client(derivation.signature), Ok(()));
    assert!(include_str!("../../../../docs/specification/seeds.md").contains(signature));
}

/// Changes one input at a time. The signature must then fail for the original request, so a server
/// cannot pick another seed, and the seed must differ, so a client cannot reuse a known one.
#[test]
fn every_input_changes_the_seed_and_invalidates_the_signature() {
    let signer = signer();
    let first_answer = signer
        .derive(&MODEL_ID, 700, &NONCE.parse().unwrap(), &[PROMPT.to_vec()])
        .remove(0);
    let variations = [
        derive_second_answer(
            &SeedSecret::from_bytes(&[9; 64]),
            MODEL_ID,
            700,
            NONCE,
            &PROMPT,
        ),
        derive_second_answer(&signer, [8; 32], 700, NONCE, &PROMPT),
        derive_second_answer(&signer, MODEL_ID, 701, NONCE, &PROMPT),
        derive_second_answer(&signer, MODEL_ID, 700, "0123456789abcdeg", &PROMPT),
        derive_second_answer(&signer, MODEL_ID, 700, NONCE, &[1, 2, 70_001]),
        derive_second_answer(&signer, MODEL_ID, 700, NONCE, &[1, 2, 70_000, 0]),
        first_answer,
    ];
    let mut seeds = BTreeSet::from([honest_derivation().signature.seed()]);
    for variation in variations {
        assert_eq!(
            verify_as_client(variation.signature),
            Err(SeedError::InvalidSignature),
            "{variation:?}"
        );
        assert!(seeds.insert(variation.signature.seed()));
    }
    // Bytes cannot move between nonce and prompt.
    let longer_nonce = derive_second_answer(&signer, MODEL_ID, 700, "0123456789abcdefAAAA", &[1]);
    let longer_prompt = derive_second_answer(&signer, MODEL_ID, 700, NONCE, &[0x4141_4141, 1]);
    assert_ne!(longer_nonce.signature, longer_prompt.signature);
}

#[test]
fn a_valid_signature_does_not_cover_another_seed() {
    let sampling = Sampling {
        temperature: 700,
        seed: honest_derivation().signature.seed() + 1,
    };
    assert_eq!(
        honest_derivation().verify(&MODEL_ID, sampling, &PROMPT),
        Err(SeedError::OtherSeed)
    );
}

#[test]
fn the_identity_is_not_a_key() {
    let key = SeedKey(G2Affine::identity().to_compressed());
    let signature = SeedSignature(G1Affine::identity().to_compressed());
    let sampling = Sampling {
        temperature: 700,
        seed: signature.seed(),
    };
    assert_eq!(
        Derivation {
            key,
            signature,
            ..honest_derivation()
        }
        .verify(&MODEL_ID, sampling, &PROMPT),
        Err(SeedError::InvalidKey)
    );
}

/// Adding a point whose order divides the cofactor would give a server further signatures that
/// satisfy the pairing equation.
#[test]
fn a_signature_outside_the_subgroup_is_refused() {
    // Decodes the point with this x coordinate, if there is one. `0x80` marks a compressed
    // encoding.
    let on_curve = |x: u8| {
        let mut bytes = [0; 48];
        bytes[0] = 0x80;
        bytes[47] = x;
        Option::<G1Affine>::from(G1Affine::from_compressed_unchecked(&bytes))
    };
    let point = (1..=u8::MAX).find_map(on_curve).unwrap();
    // The point times the subgroup's order.
    let low_order_point = point * -bls12_381::Scalar::one() + point;
    assert!(!bool::from(low_order_point.is_identity()));
    let signature = G1Affine::from_compressed(&honest_derivation().signature.0).unwrap();
    let forged_signature = G1Affine::from(low_order_point + signature);
    assert_eq!(
        pairing(&forged_signature, &G2Affine::generator()),
        pairing(&signature, &G2Affine::generator())
    );
    assert_eq!(
        verify_as_client(SeedSignature(forged_signature.to_compressed())),
        Err(SeedError::InvalidSignature)
    );
}

#[test]
fn malformed_values_are_refused() {
    for nonce in [
        "",
        "42",
        "0123456789abcde",
        "0123456789 abcdef",
        "0123456789abcdeé",
        &"a".repeat(129),
    ] {
        assert_eq!(
            nonce.parse::<Nonce>(),
            Err(SeedError::NonceFormat),
            "{nonce}"
        );
    }
    let key = honest_derivation().key;
    assert_eq!(
        format!(" {}\r\n", key.to_string().to_uppercase()).parse(),
        Ok(key)
    );
    assert_eq!(
        key.to_string().parse::<SeedSignature>(),
        Err(SeedError::SignatureFormat)
    );
    assert_eq!(
        honest_derivation().signature.to_string().parse::<SeedKey>(),
        Err(SeedError::KeyFormat)
    );
}
