//! Provides the model under attack, and the verdicts on its proofs.

use crate::continued::{register, toy};
use crate::fine_attention::with_fine_attention;
use crate::joint::JointModel;
use obelysk_model::toy::{Int16Toy, int16, int16_with_features};
use obelysk_protocol::circuit::descriptor::LayerFeatures;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::continued::{LinkHeader, check_link};
use obelysk_protocol::verifier::{
    Checkpoint, Rejection, Verdict, VerifyError, VerifyOptions, verify,
};
use std::sync::LazyLock;

pub const VOCAB: u32 = 70;
/// The layers share one span, so their states share its oracles.
pub const LAYERS: usize = 2;

pub static MODEL: LazyLock<JointModel> = LazyLock::new(|| model(0));

/// Registers a toy whose second group has only the head, and so no state.
pub fn model(seed: u64) -> JointModel {
    register(int16(&shape(seed)), &[LAYERS + 1, 1], 1)
}

/// Like [`MODEL`], with fine attention.
pub static FINE_MODEL: LazyLock<JointModel> = LazyLock::new(|| {
    let model = int16_with_features(&shape(0), &vec![LayerFeatures::default(); LAYERS]);
    register(with_fine_attention(model), &[LAYERS + 1, 1], 1)
});

fn shape(seed: u64) -> Int16Toy {
    Int16Toy {
        seed,
        layers: LAYERS,
        vocab: VOCAB,
        ..toy(0)
    }
}

/// Returns the verdict of a caller that trusts these checkpoints, and accepts any decoding and masks.
pub fn verdict(proof: &[u8], checkpoints: &[&Checkpoint]) -> Result<Verdict, Rejection> {
    let options = VerifyOptions::any_statement()
        .any_decoding(true)
        .any_masks(true);
    let checkpoints = checkpoints.iter().copied();
    let options = checkpoints.fold(options, VerifyOptions::checkpoint);
    verify(&MODEL.registered, proof, &options)
}

/// Returns the error for which a proof is invalid.
#[track_caller]
pub fn error(proof: &[u8], checkpoints: &[&Checkpoint]) -> VerifyError {
    match verdict(proof, checkpoints) {
        Err(Rejection::Proof(error)) => error,
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("the forgery was accepted"),
    }
}

/// Asserts that a check of the statement rejects the proof, with these words.
#[track_caller]
pub fn assert_refused(proof: &[u8], checkpoints: &[&Checkpoint], words: &str) {
    let error = error(proof, checkpoints);
    let is_expected = matches!(&error, VerifyError::Input(reason) if reason.contains(words));
    assert!(is_expected, "expected {words:?}: {error}");
}

/// Asserts that a link is valid by itself, so that only a rule of chains can reject it.
#[track_caller]
pub fn assert_valid_alone(link: &[u8], parent: &Checkpoint) {
    let reader = &mut Reader::new(link);
    let header = LinkHeader::read(reader).unwrap();
    let model = &MODEL.registered;
    check_link(model, &header, reader, Some(parent), None).unwrap();
}

/// Returns the proof with another header in its first link.
pub fn with_header(proof: &[u8], change: impl FnOnce(&mut LinkHeader)) -> Vec<u8> {
    let reader = &mut Reader::new(proof);
    let mut header = LinkHeader::read(reader).unwrap();
    change(&mut header);
    let mut bytes = Vec::new();
    header.write(&mut bytes);
    bytes.extend(reader.rest());
    bytes
}
