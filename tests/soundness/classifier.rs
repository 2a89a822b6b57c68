//! Forges what distinguishes a classifier from an embedding model: the pooled row, the token types
//! and the descriptor's section.

use crate::harness::{EQUATION_ERROR, Forger, IDS, Toy, hidden_state, segment_error};
use obelysk_model::weights::EmbedAxis;
use obelysk_model::{infer, toy};
use obelysk_protocol::circuit::descriptor::SECOND_TYPE_OFFSET as SECOND;
use obelysk_protocol::circuit::encode::{decode, encode};
use obelysk_protocol::circuit::{self, PublicInput, exp_tables};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::statement::check_input;
use std::sync::OnceLock;

const PAIR: [u32; 3] = [1, 2, SECOND + 3];
const HEAD: usize = 3;

/// Returns the harness's encoder as a classifier with a second token type.
fn classifier() -> &'static Toy {
    static TOY: OnceLock<Toy> = OnceLock::new();
    TOY.get_or_init(|| {
        let mut model = toy::model(5);
        let encoder = toy::encoder_mut(&mut model);
        encoder.types = 2;
        encoder.output = Default::default();
        let axis = EmbedAxis::new(encoder);
        let table = &mut model.weights.segments[0].matrices[0].data;
        for channel in table.chunks_exact_mut(axis.rows) {
            channel[axis.types + 1] = channel[0];
        }
        Toy::new(model)
    })
}

/// Offers the classifier's witness for `run_ids` as its witness for `ids`.
fn forger(run_ids: &[u32], ids: &[u32]) -> Forger {
    let model = &classifier().model;
    let mut forger = Forger::from_model(model, run_ids, &IDS);
    forger.toy = classifier();
    forger.ids = ids.to_vec();
    let input = PublicInput::text(ids.to_vec());
    for (index, circuit) in forger.circuits.iter_mut().enumerate() {
        *circuit = circuit::build(&model.descriptor, &exp_tables(), &input, index).unwrap();
    }
    forger
}

fn verdict(forger: &Forger) -> Result<(), VerifyError> {
    verify::<Blake2s>(&classifier().registered, &forger.prove().proof).map(drop)
}

#[test]
fn only_the_state_of_the_first_token_is_accepted() {
    let trace = infer::run(&classifier().model, &PAIR).unwrap();
    let state = hidden_state(&trace, 2);
    let row = |t: usize| state.chunks(4).map(|cells| cells[t].into()).collect();
    let mut forger = forger(&PAIR, &PAIR);
    forger.output = row(0);
    assert_eq!(verdict(&forger), Ok(()));
    for output in [row(1), infer::pool(state, 3, 4)] {
        forger.output = output;
        assert_eq!(verdict(&forger), segment_error(HEAD, VerifyError::Output));
    }
    // The prover also uses the circuit that sums all rows.
    forger.circuits[HEAD].tokens = PAIR.len();
    let result = verdict(&forger);
    assert!(
        matches!(result, Err(VerifyError::Segment { index: HEAD, .. })),
        "{result:?}"
    );
}

#[test]
fn forging_a_token_type_is_rejected() {
    for (run_ids, ids) in [(IDS, PAIR), (PAIR, IDS)] {
        let forger = forger(&run_ids, &ids);
        assert_eq!(verdict(&forger), segment_error(0, EQUATION_ERROR));
    }
}

#[test]
fn an_id_selects_only_a_registered_token_and_type() {
    let accepts = |model, id| check_input(model, &PublicInput::text(vec![id])).is_ok();
    let model = &classifier().model.descriptor;
    assert!(accepts(model, SECOND + 9));
    for id in [10, SECOND - 1, SECOND + 10, 2 * SECOND, u32::MAX] {
        assert!(!accepts(model, id), "{id}");
    }
    let mut one_type = model.clone();
    one_type.encoder_mut().unwrap().types = 1;
    let mut embedder = toy::model(5).descriptor;
    embedder.encoder_mut().unwrap().types = 2;
    assert!(!accepts(&one_type, SECOND) && !accepts(&embedder, SECOND));
}

#[test]
fn the_section_can_be_neither_removed_nor_added() {
    const PLAIN: &[u8] = b"OBKD\x02\0";
    const WITH_SECTION: &[u8] = b"OBKD\x03\0\x01\x10\0\0\0\0";
    for (model, own, other) in [
        (classifier().model.clone(), WITH_SECTION, PLAIN),
        (toy::model(5), PLAIN, WITH_SECTION),
    ] {
        let bytes = encode(&model.descriptor);
        assert_eq!(decode(&bytes), Ok(model.descriptor));
        assert!(decode(&[other, bytes.strip_prefix(own).unwrap()].concat()).is_err());
    }
}
