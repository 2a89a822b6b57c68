//! Forges the slots that a hybrid's link inherits and leaves, and their positions.

use super::fixture::{self, LAYERS, with_header};
use super::forger::{ForgedLink, Parent, Witness};
use super::states::parent_of;
use crate::continued::{prove, random_ids, state_of, verdict};
use crate::hybrid_links::two_slices;
use crate::joint::JointModel;
use obelysk_model::infer::int16::LayerState;
use obelysk_model::toy::int16_of;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::continued::{Answer, Prefix, prompt_link};
use obelysk_protocol::circuit::int16::delta::{SlotSource, slot_block_logs};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::field::signed;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::continued::{LinkHeader, StateTree, check_link};
use obelysk_protocol::verifier::opening::OpeningError;
use obelysk_protocol::verifier::{Checkpoint, Rejection, VerifyError};
use obelysk_test_support::sample;
use std::sync::LazyLock;

/// The positions of the parent's slots.
const SLOTS: [usize; 2] = [128, 192];

static MODEL: LazyLock<JointModel> = LazyLock::new(|| two_slices(1));
static HISTORY: LazyLock<Vec<u32>> = LazyLock::new(|| random_ids(195, 1));
static PARENT: LazyLock<Parent> = LazyLock::new(|| parent_of(&MODEL, &HISTORY));
static HONEST: LazyLock<ForgedLink> =
    LazyLock::new(|| step(SLOTS[1], 10, &PARENT.layers).prove(Some(&PARENT)));

/// A cell of a slot. The toy has two sets of values, and one each of queries and keys.
#[derive(Clone, Copy, Debug)]
struct SlotCell {
    block: usize,
    index: usize,
}

const LOW_LIMB: SlotCell = SlotCell { block: 0, index: 0 };
const HIGH_LIMB: SlotCell = SlotCell { block: 3, index: 9 };
const KEY_TAIL: SlotCell = SlotCell { block: 5, index: 3 };
const VALUE_TAIL: SlotCell = SlotCell { block: 6, index: 1 };
const CLOCK: SlotCell = SlotCell { block: 7, index: 0 };
/// No equation of a later link reads the first row of the queries' tail.
const UNREAD: SlotCell = SlotCell { block: 4, index: 0 };
const CELLS: [SlotCell; 6] = [LOW_LIMB, HIGH_LIMB, KEY_TAIL, VALUE_TAIL, CLOCK, UNREAD];

impl SlotCell {
    /// Changes the cell by the smallest amount in the slots at `position`, and returns its new value.
    fn change(self, layers: &mut [LayerState], positions: [usize; 2], position: usize) -> i16 {
        let rule = &int16_of(&MODEL.model).layers[0].features.delta_rule;
        let logs = slot_block_logs(rule.as_ref().unwrap()).take(self.block);
        let index = logs.map(|log| 1 << log).sum::<usize>() + self.index;
        let slots = positions.map(|own| {
            let mut cells = layers[0].slot_at(own).unwrap().to_vec();
            cells[index] ^= i16::from(own == position);
            (own, cells.into())
        });
        layers[0] = LayerState::of_slots(slots);
        layers[0].slot_at(position).unwrap()[index]
    }

    /// Changes the cell of a link's second slot, in the state and in its column alike.
    fn change_in(self, witness: &mut Witness, positions: [usize; 2], source: SlotSource) {
        let value = self.change(&mut witness.state, positions, positions[1]);
        witness.column(0, &source.column_name(self.block))[self.index] = signed(value.into());
    }
}

/// Returns a link that inherits these rows of the history, adds `new`, and has one greedy token.
fn step(inherited: usize, new: usize, layers: &[LayerState]) -> Witness {
    let prompt = [&HISTORY[..inherited], &random_ids(new, 2)].concat();
    let answer = Answer::new(&prompt, &[0], None, SequenceLists::default()).unwrap();
    let statement = answer.link(inherited..prompt.len());
    Witness::of_model(&MODEL, statement, layers).with_own_tokens(layers)
}

/// Returns a link that resumes an answer at the parent's second slot, and checks two tokens.
fn resumed(answer_start: usize, layers: &[LayerState]) -> Witness {
    let (prompt, completion) = HISTORY.split_at(answer_start);
    let answer = Answer::new(prompt, completion, None, SequenceLists::default()).unwrap();
    let statement = answer.link(SLOTS[1]..answer.rows());
    Witness::of_model(&MODEL, statement, layers).with_own_tokens(layers)
}

/// Returns the parent's layers, with its first slot passed off as the state at another position.
fn with_first_slot_at(position: usize) -> Vec<LayerState> {
    let mut layers = PARENT.layers.clone();
    let [first, second] = SLOTS.map(|own| layers[0].slot_at(own).unwrap().clone());
    layers[0] = LayerState::of_slots([(position, first), (SLOTS[1], second)]);
    layers
}

/// Verifies one link without the rules of chains, as a coordinator does.
fn check(link: &[u8], parent: Option<&Checkpoint>) -> Result<(), VerifyError> {
    let reader = &mut Reader::new(link);
    let header = LinkHeader::read(reader).unwrap();
    let model = &MODEL.registered;
    check_link(model, &header, reader, parent, None).map(drop)
}

#[track_caller]
fn assert_refused(link: &[u8], parent: &Checkpoint, words: &str) {
    let error = check(link, Some(parent)).unwrap_err();
    let is_expected = matches!(&error, VerifyError::Input(reason) if reason.contains(words));
    assert!(is_expected, "expected {words:?}: {error}");
}

/// Asserts that all equations hold, and that the opening finds the false claim on this state.
#[track_caller]
fn assert_differs_from_its_columns(witness: &Witness, tree: StateTree) {
    let forged = witness.prove(Some(&PARENT));
    assert_eq!(forged.false_claims, [tree]);
    let expected = VerifyError::Opening(OpeningError::Joint.to_string());
    assert_eq!(
        check(&forged.bytes, Some(&PARENT.checkpoint)),
        Err(expected)
    );
}

/// Asserts that both states equal their columns, and that an equation of the layers fails.
#[track_caller]
fn assert_fails_in_layers(witness: &Witness, parent: Option<&Parent>) {
    let forged = witness.prove(parent);
    assert_eq!(forged.false_claims, []);
    let error = check(&forged.bytes, parent.map(|it| &it.checkpoint)).unwrap_err();
    assert!(
        matches!(error, VerifyError::Segment { index: 1, .. }),
        "{error}"
    );
}

#[test]
fn a_forger_that_does_not_cheat_writes_the_provers_bytes() {
    assert_eq!(int16_of(&MODEL.model).layers.len(), LAYERS);
    assert_eq!(PARENT.checkpoint.slots(), Some(SLOTS));
    let verdict = verdict(&MODEL, &HONEST.bytes, Some(&PARENT.checkpoint)).unwrap();
    let (prompt, completion) = verdict.accepted().ids.split_at(SLOTS[1] + 10);
    let answer = Answer::new(prompt, completion, None, SequenceLists::default()).unwrap();
    let parent = state_of(&MODEL, &HISTORY);
    assert!(prove(&MODEL, &answer, Some(&parent), &[SLOTS[1]]).proof == HONEST.bytes);
}

#[test]
fn a_link_must_start_from_its_parents_state_tails_and_clock() {
    for (cell, position) in sample(2, CELLS.into_iter().zip(SLOTS.into_iter().cycle())) {
        let mut copy = PARENT.layers.clone();
        cell.change(&mut copy, SLOTS, position);
        assert_differs_from_its_columns(&step(position, 10, &copy), StateTree::Parent);
    }
}

#[test]
fn a_link_cannot_start_from_its_parents_other_slot() {
    let mut swapped = PARENT.layers.clone();
    let [first, second] = SLOTS.map(|own| swapped[0].slot_at(own).unwrap().clone());
    swapped[0] = LayerState::of_slots([(SLOTS[0], second), (SLOTS[1], first)]);
    for position in sample(1, SLOTS) {
        assert_differs_from_its_columns(&step(position, 10, &swapped), StateTree::Parent);
    }
}

#[test]
fn each_committed_slot_must_equal_its_columns() {
    // The first slot is the inherited one, and the second is new.
    let honest = step(SLOTS[0], 66, &PARENT.layers);
    for (cell, position) in sample(2, CELLS.into_iter().zip(SLOTS.into_iter().cycle())) {
        let mut witness = honest.clone();
        cell.change(&mut witness.state, SLOTS, position);
        assert_differs_from_its_columns(&witness, StateTree::Own);
    }
}

#[test]
fn every_cell_of_a_new_slot_follows_from_the_links_rows() {
    let honest = step(SLOTS[0], 66, &PARENT.layers);
    for cell in sample(3, CELLS) {
        let mut witness = honest.clone();
        cell.change_in(&mut witness, SLOTS, SlotSource::Out(64));
        assert_fails_in_layers(&witness, Some(&PARENT));
    }
}

#[test]
fn a_text_starts_from_zeros() {
    let mut witness = Witness::of_model(&MODEL, prompt_link(&HISTORY, 0..3), &[]);
    UNREAD.change_in(&mut witness, [0, 0], SlotSource::In);
    let name = SlotSource::In.column_name(UNREAD.block);
    assert_eq!(witness.violated_constraints(0), [name]);
    assert_fails_in_layers(&witness, None);
}

#[test]
fn a_resumed_answer_must_hand_on_its_parents_prompt_slot() {
    let honest = resumed(140, &PARENT.layers).prove(Some(&PARENT));
    assert_eq!(check(&honest.bytes, Some(&PARENT.checkpoint)), Ok(()));
    for cell in sample(1, CELLS) {
        let mut copy = PARENT.layers.clone();
        cell.change(&mut copy, SLOTS, SLOTS[0]);
        assert_differs_from_its_columns(&resumed(140, &copy), StateTree::Parent);
    }
}

#[test]
fn a_resumed_answer_must_have_its_parents_prompt_slot() {
    let forged = resumed(100, &with_first_slot_at(64)).prove(Some(&PARENT));
    // No equation reads a slot's position, so only the comparison stops this link.
    assert_eq!(forged.false_claims, []);
    assert_refused(&forged.bytes, &PARENT.checkpoint, "another prompt slot");
}

#[test]
fn nothing_is_inherited_at_a_position_without_a_slot() {
    let forged = step(64, 10, &with_first_slot_at(64)).prove(Some(&PARENT));
    assert_eq!(forged.false_claims, []);
    assert_refused(&forged.bytes, &PARENT.checkpoint, "its parent's slots");

    let within_a_chunk = with_header(&HONEST.bytes, |header| {
        header.prefix = Prefix::new(HISTORY[..191].to_vec(), 201);
    });
    assert_refused(&within_a_chunk, &PARENT.checkpoint, "its parent's slots");
}

#[test]
fn the_link_that_starts_an_answer_must_pass_its_prompt_slot() {
    // With eight more tokens in the prompt, its slot lies a chunk before this link.
    let early_answer = with_header(&HONEST.bytes, |header| {
        header.prefix = Prefix::new(HISTORY[..SLOTS[1]].to_vec(), SLOTS[1] as u32 + 8);
        header.header.sequences = vec![Sequence::greedy(8, 3)];
    });
    assert_refused(&early_answer, &PARENT.checkpoint, "its own prompt slot");
}

#[test]
fn a_checkpoint_has_a_prompt_slot_exactly_if_its_model_is_a_hybrid() {
    let with_slot = |parent: &Checkpoint, slot| {
        Checkpoint::claimed(*parent.model_id(), parent.ids(), parent.state_roots(), slot)
    };
    let naming = |link: &[u8], parent: &Checkpoint| {
        with_header(link, |header| header.parent = Some(*parent.id()))
    };
    for slot in [None, Some(65), Some(256)] {
        let parent = with_slot(&PARENT.checkpoint, slot);
        assert_refused(&naming(&HONEST.bytes, &parent), &parent, "another model");
    }
    // The id covers the position, so a verifier's checkpoint cannot pass for one with another.
    let moved = with_slot(&PARENT.checkpoint, Some(64));
    let outcome = verdict(
        &MODEL,
        &naming(&HONEST.bytes, &moved),
        Some(&PARENT.checkpoint),
    );
    assert_eq!(
        outcome.unwrap_err(),
        Rejection::NeedsCheckpoint(*moved.id())
    );

    let mut plain = parent_of(&fixture::MODEL, &HISTORY[..64]);
    plain.checkpoint = with_slot(&plain.checkpoint, Some(0));
    let link = Witness::new(prompt_link(&HISTORY, 64..65), &plain.layers).prove(Some(&plain));
    fixture::assert_refused(&link.bytes, &[&plain.checkpoint], "another model");
}
