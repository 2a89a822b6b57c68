//! Forges what a link inherits, and the state that it leaves.

use super::fixture::{self, LAYERS, MODEL, VOCAB, assert_refused, error, verdict, with_header};
use super::forger::{ForgedLink, Parent, StateCell, Witness};
use crate::continued::{random_ids, state_of};
use crate::joint::JointModel;
use obelysk_model::infer::int16::LayerState;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::continued::{Answer, PAGE_TOKENS, Prefix, prompt_link};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::field::signed;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::continued::{Link, LinkHeader, StateTree};
use obelysk_protocol::verifier::opening::OpeningError;
use obelysk_protocol::verifier::{Checkpoint, Rejection, VerifyError};
use obelysk_shard::continued::prove_chain;
use obelysk_shard::group::ProofSeed;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::ProverDevice;
use obelysk_test_support::sample;
use std::sync::LazyLock;

/// A step inherits a whole page and part of the next, in which the parent has further rows.
const INHERITED: usize = 530;
/// Its three own rows are followed by one row of padding.
const END: usize = INHERITED + 3;
const PARENT_ROWS: usize = 600;
/// A token in the first page, which is whole.
const EARLY: usize = 7;

static HISTORY: LazyLock<Vec<u32>> = LazyLock::new(|| random_ids(PARENT_ROWS, 1));
static PARENT: LazyLock<Parent> = LazyLock::new(|| parent_of(&MODEL, &HISTORY));
static HONEST: LazyLock<ForgedLink> = LazyLock::new(|| honest_step().prove(Some(&PARENT)));

pub fn parent_of(model: &JointModel, ids: &[u32]) -> Parent {
    let state = state_of(model, ids);
    Parent {
        checkpoint: state.checkpoint().clone(),
        layers: (0..model.registered.descriptor.layer_count())
            .map(|layer| state.layer(layer).cloned().unwrap_or_default())
            .collect(),
    }
}

/// Returns the statement of a step that inherits these ids, adds three, and has one greedy token.
fn step_after(inherited: &[u32]) -> (PublicInput, Prefix) {
    let prompt = [inherited, &[1, 2, 3]].concat();
    let answer = Answer::new(&prompt, &[0], None, SequenceLists::default()).unwrap();
    answer.link(inherited.len()..prompt.len())
}

fn step_on(inherited: &[LayerState]) -> Witness {
    Witness::generating(step_after(&HISTORY[..INHERITED]), inherited)
}

fn honest_step() -> Witness {
    step_on(&PARENT.layers)
}

fn step_error(link: &ForgedLink) -> VerifyError {
    error(&link.bytes, &[&PARENT.checkpoint])
}

/// Asserts that all equations hold, and that the opening finds the false claim on this state.
#[track_caller]
fn assert_differs_from_its_columns(link: &ForgedLink, tree: StateTree) {
    assert_eq!(link.false_claims, [tree]);
    let expected = VerifyError::Opening(OpeningError::Joint.to_string());
    assert_eq!(step_error(link), expected);
}

/// Asserts that both states equal their columns, and returns the error in the span of the layers.
#[track_caller]
fn error_in_layers(link: &ForgedLink, parent: &Parent) -> VerifyError {
    assert_eq!(link.false_claims, []);
    match error(&link.bytes, &[&parent.checkpoint]) {
        VerifyError::Segment { index: 1, source } => *source,
        other => panic!("{other}"),
    }
}

#[test]
fn a_forger_that_does_not_cheat_writes_the_provers_bytes() {
    let verdict = verdict(&HONEST.bytes, &[&PARENT.checkpoint]).unwrap();
    let (prompt, completion) = verdict.accepted().ids.split_at(END);
    let answer = Answer::new(prompt, completion, None, SequenceLists::default()).unwrap();
    let device = ProverDevice {
        backend: &Simd::default(),
        model: &MODEL.load::<Blake2s, _>(),
    };
    let parent = state_of(&MODEL, &HISTORY);
    let links = std::slice::from_ref(&(INHERITED..END));
    let proved = prove_chain(&[device], &answer, Some(&parent), links, &|_, _, _| ());
    assert!(proved.unwrap().proof == HONEST.bytes);
}

#[test]
fn a_parent_of_another_model_is_refused() {
    let parent = parent_of(&fixture::model(1), &HISTORY);
    let forged = step_on(&parent.layers).prove(Some(&parent));
    assert_refused(&forged.bytes, &[&parent.checkpoint], "another model");

    // The right model id does not excuse a missing or an extra root.
    let true_parent = &PARENT.checkpoint;
    for groups in [0, 1, 3] {
        let mut roots = true_parent.state_roots().to_vec();
        roots.resize(groups, [0; 32]);
        let parent = Checkpoint::claimed(*true_parent.model_id(), &HISTORY, &roots, None);
        let proof = with_header(&HONEST.bytes, |header| header.parent = Some(*parent.id()));
        assert_refused(&proof, &[&parent], "another model");
    }
}

#[test]
fn only_a_prefix_of_the_parents_text_can_be_inherited() {
    let changed_at = |token: usize| {
        let mut ids = HISTORY[..INHERITED].to_vec();
        ids[token] = (ids[token] + 1) % VOCAB;
        ids
    };
    // The last text takes one more row from the parent's last page than the parent has proved.
    let beyond_the_end = [&HISTORY[..], &[0]].concat();
    for ids in sample(
        2,
        [changed_at(0), changed_at(INHERITED - 1), beyond_the_end],
    ) {
        let forged = Witness::generating(step_after(&ids), &PARENT.layers).prove(Some(&PARENT));
        // No equation reads the inherited ids, so only their comparison stops these proofs.
        assert_eq!(forged.false_claims, []);
        assert_refused(&forged.bytes, &[&PARENT.checkpoint], "not the first tokens");
    }
}

#[test]
fn the_copy_of_an_inherited_key_or_value_must_be_the_parents() {
    let tokens = [EARLY, INHERITED - 1];
    let cells = tokens.map(|token| [StateCell::key(token), StateCell::value(token)]);
    for cell in cells.into_iter().flat_map(|cells| sample(1, cells)) {
        let mut copy = PARENT.layers.clone();
        cell.change(&mut copy);
        let forged = step_on(&copy).prove(Some(&PARENT));
        assert_differs_from_its_columns(&forged, StateTree::Parent);
    }
}

#[test]
fn no_other_state_can_be_opened_under_the_parents_root() {
    let mut parent = PARENT.clone();
    StateCell::value(EARLY).change(&mut parent.layers);
    let forged = step_on(&parent.layers).prove(Some(&parent));
    assert_eq!(forged.false_claims, []);
    // The embedding has two oracles, and the parent's state is the fourth of the layers.
    let error = step_error(&forged);
    let is_merkle = matches!(&error, VerifyError::Opening(it) if it.starts_with("oracle 5:"));
    assert!(is_merkle, "{error}");
}

#[test]
fn a_committed_state_must_equal_its_columns() {
    // A whole page has no second column, so nothing else ties it to the parent's.
    let whole_page = [StateCell::key(EARLY), StateCell::value(PAGE_TOKENS - 1)];
    let new_page = [StateCell::key(PAGE_TOKENS), StateCell::value(END - 1)];
    for cell in [sample(1, whole_page), sample(1, new_page)].concat() {
        let mut witness = honest_step();
        cell.change(&mut witness.state);
        assert_differs_from_its_columns(&witness.prove(Some(&PARENT)), StateTree::Own);
    }
}

#[test]
fn the_shared_page_must_keep_every_inherited_row() {
    let cells = [StateCell::key(PAGE_TOKENS), StateCell::value(INHERITED - 1)];
    let witnesses = cells.map(|cell| {
        let mut witness = honest_step();
        witness.change_new_cell(cell);
        let expected = format!("kept.{}", cell.block);
        assert_eq!(witness.violated_constraints(cell.layer), [&expected]);
        witness
    });
    for witness in sample(1, witnesses) {
        let error = error_in_layers(&witness.prove(Some(&PARENT)), &PARENT);
        assert!(is_false_constraint(&error), "{error}");
    }
}

fn is_false_constraint(error: &VerifyError) -> bool {
    matches!(error, VerifyError::FinalClaim(step) if step.starts_with("constraints"))
}

#[test]
fn a_new_row_of_the_state_must_be_the_layers() {
    // The forger either selects the changed cell, or claims that the selection gives the true one.
    let cases = [
        (StateCell::key(INHERITED), true),
        (StateCell::value(END - 1), false),
    ];
    for (cell, is_selection_true) in cases {
        let mut witness = honest_step();
        let value = witness.change_new_cell(cell);
        let name = format!("placed.0.{}", cell.block);
        if is_selection_true {
            witness.column(cell.layer, &format!("{name}.sum"))[cell.token - INHERITED] = value;
        }
        let expected = Vec::from_iter(is_selection_true.then_some(&name));
        assert_eq!(witness.violated_constraints(cell.layer), expected);
        let error = error_in_layers(&witness.prove(Some(&PARENT)), &PARENT);
        assert!(matches!(error, VerifyError::FinalClaim(_)), "{error}");
    }
}

#[test]
fn cells_after_the_text_are_free_but_no_later_link_can_use_them() {
    // The first of them lies where the padding row would.
    let mut witness = honest_step();
    for token in [END, END + 1, 2 * PAGE_TOKENS - 1] {
        witness.change_new_cell(StateCell::key(token));
        witness.change_new_cell(StateCell::value(token));
    }
    let forged = witness.prove(Some(&PARENT));
    let accepted = verdict(&forged.bytes, &[&PARENT.checkpoint]).unwrap();
    let parent = &forged.state;
    let checkpoint = accepted.checkpoint().unwrap();
    assert_eq!(checkpoint.ids(), HONEST.state.checkpoint.ids());
    assert_ne!(checkpoint.id(), HONEST.state.checkpoint.id());

    // A child gets the answer and the state that it would get from the honest parent.
    let next = step_after(checkpoint.ids());
    let mut child = Witness::generating(next.clone(), &parent.layers);
    let honest_child = Witness::generating(next, &HONEST.state.layers);
    assert!(child.input == honest_child.input && child.state == honest_child.state);
    verdict(&child.prove(Some(parent)).bytes, &[checkpoint]).unwrap();

    // It cannot give such a key a weight. The shared page is its third block of keys.
    let weights = child.column(0, "score.0.2.0.p");
    let cells_per_key = weights.len() / PAGE_TOKENS;
    weights[END % PAGE_TOKENS * cells_per_key] = signed(1);
    assert_eq!(child.violated_constraints(0), ["score.0.2.0.masked"]);
    let error = error_in_layers(&child.prove(Some(parent)), parent);
    assert!(is_false_constraint(&error), "{error}");

    // Nor can it inherit the row, although the parent's proof states that row's id.
    let longer_child = Witness::generating(step_after(&accepted.accepted().ids), &parent.layers);
    let forged = longer_child.prove(Some(parent));
    assert_refused(&forged.bytes, &[checkpoint], "not the first tokens");
}

/// Returns the nonce with which a header of a step gives a valid seed.
fn grind_seed(header: &LinkHeader, parent: &Checkpoint) -> u64 {
    let roots = header.state_roots.clone();
    let link = Link::new(header.prefix.clone(), Some(parent.clone()), roots);
    let model = &MODEL.registered;
    let statement = LazyStatement::for_link(model, header.header.input(), link).unwrap();
    let roots = &header.header.roots;
    ProofSeed::<Blake2s>::draw(&Simd::default(), &MODEL.registered, &statement, roots).nonce()
}

#[test]
fn neither_state_can_be_chosen_after_the_seed() {
    // This parent is true too, and has the same inherited rows.
    let other = parent_of(&MODEL, &HISTORY[..PARENT_ROWS - 1]).checkpoint;
    let own_root = HONEST.state.checkpoint.state_roots()[0];
    let other_root = other.state_roots()[0];
    for (parent, root) in [(&PARENT.checkpoint, other_root), (&other, own_root)] {
        let late = with_header(&HONEST.bytes, |header| {
            header.parent = Some(*parent.id());
            header.state_roots[0] = root;
        });
        assert_eq!(error(&late, &[parent]), VerifyError::Grinding("the seed"));
        // A new nonce gives new challenges, so even the embedding fails, which opens no state.
        let ground = with_header(&late, |it| it.header.seed_nonce = grind_seed(it, parent));
        let error = error(&ground, &[parent]);
        assert!(
            matches!(error, VerifyError::Segment { index: 0, .. }),
            "{error}"
        );
    }
}

#[test]
fn a_group_without_attention_has_no_state() {
    let proof = with_header(&HONEST.bytes, |header| header.state_roots[1] = [1; 32]);
    assert_refused(&proof, &[&PARENT.checkpoint], "without attention");
}

#[test]
fn the_checkpoint_of_a_rejected_link_proves_a_false_answer_only_to_whoever_trusts_it() {
    // The first link commits to values that its last layer did not compute.
    let prompt = [&HISTORY[..4], &[1, 2, 3]].concat();
    let mut first = Witness::new(prompt_link(&prompt, 0..4), &[]);
    let true_step = Witness::generating(step_after(&prompt[..4]), &first.state);
    let true_page = first.state[LAYERS - 1].pages()[0].clone();
    let with_values = |value: i16| {
        let mut page = true_page.to_vec();
        page[true_page.len() / 2..].fill(value);
        let mut layers = first.state.clone();
        layers[LAYERS - 1] = LayerState::new(vec![page.into()]);
        let step = Witness::generating(step_after(&prompt[..4]), &layers);
        (step.input != true_step.input).then_some((layers, step))
    };
    let forgery = [i16::MAX, i16::MIN].into_iter().find_map(with_values);
    let (layers, step) = forgery.expect("the values change the answer");
    first.state = layers;
    let first = first.prove(None);
    let second = step.prove(Some(&first.state));

    let chain = [&first.bytes[..], &second.bytes].concat();
    let expected = VerifyError::Opening(OpeningError::Joint.to_string());
    assert_eq!(error(&chain, &[]), expected);
    // The true checkpoint of the same text does not stand in for the claimed one.
    let claimed = &first.state.checkpoint;
    let true_parent = parent_of(&MODEL, &prompt[..4]).checkpoint;
    let rejection = verdict(&second.bytes, &[&true_parent]).unwrap_err();
    assert_eq!(rejection, Rejection::NeedsCheckpoint(*claimed.id()));
    // This is why only a verdict hands out a checkpoint.
    let deceived = verdict(&second.bytes, &[claimed]).unwrap();
    assert_ne!(deceived.accepted().ids, true_step.text().ids());
}
