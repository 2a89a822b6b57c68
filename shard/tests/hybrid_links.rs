//! Proves toy hybrids in continued proofs, whose links start and end at slots.

use crate::continued::{
    GOLDEN, links, prove, prove_on, random_ids, register, sampled, state_of, toy, verdict,
};
use crate::joint::JointModel;
use obelysk_model::cuts::{LinkLimits, LinkModel, plan_links};
use obelysk_model::toy::{
    HYBRID_SLICES, Int16Toy, delta_rule, hybrid, hybrid_features, int16_with_features,
};
use obelysk_model::validate::internal::Step;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::continued::Answer;
use obelysk_protocol::circuit::descriptor::HeadOrder;
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::Checkpoint;
use obelysk_shard::continued::TextState;
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_test_support::sample;
use std::fs;
use std::path::Path;

/// Returns a delta slice and an attention slice in one span. The second group has only the head.
pub fn two_slices(blowup_log: u8) -> JointModel {
    let toy = Int16Toy {
        layers: 2,
        ..toy(0)
    };
    let rule = delta_rule(HeadOrder {
        heads: 4,
        kv_heads: 2,
        head_dim: 8,
    });
    let [delta, _, attention, _] = hybrid_features(&toy, rule);
    register(
        int16_with_features(&toy, &[delta, attention]),
        &[3, 1],
        blowup_log,
    )
}

/// Returns a hybrid whose first group has only slots, and whose second has only pages.
fn separate_groups() -> JointModel {
    let toy = Int16Toy {
        layers: HYBRID_SLICES,
        ..toy(0)
    };
    register(hybrid(&toy), &[3, 3], 1)
}

fn restore(model: &JointModel, checkpoint: &Checkpoint) -> TextState {
    TextState::restore(&Simd::default(), &model.load::<Blake2s, _>(), checkpoint).unwrap()
}

#[test]
#[ignore = "slow"]
fn cuts_change_no_checkpoint_and_a_forward_pass_restores_it() {
    let model = separate_groups();
    let answer = sampled(&model, &random_ids(140, 1), 60);
    // The links end within the prompt, start the answer and resume it.
    let cut = prove(&model, &answer, None, &[0, 128, 192]);
    let checkpoint = cut.state.checkpoint();
    assert_eq!(checkpoint.slots(), Some([128, 192]));
    for starts in sample(1, [&[0][..], &[0, 64], &[0, 64, 192]]) {
        assert_eq!(
            prove(&model, &answer, None, starts).state.checkpoint(),
            checkpoint
        );
    }
    assert_eq!(restore(&model, checkpoint).checkpoint(), checkpoint);
}

#[test]
fn a_step_inherits_either_slot_of_a_long_history() {
    let model = two_slices(1);
    // A forward pass takes the history in two parts, and its slots lie on both sides of their border.
    let history = random_ids(1030, 1);
    let parent = state_of(&model, &history);
    assert_eq!(parent.checkpoint().slots(), Some([960, 1024]));
    for (common, new, inherited) in [(1000, 30, 960), (1030, 3, 1024)] {
        let prompt = [&history[..common], &random_ids(new, 2)].concat();
        assert_eq!(parent.checkpoint().inheritable(&prompt), inherited);
        let proved = prove(
            &model,
            &sampled(&model, &prompt, 3),
            Some(&parent),
            &[inherited],
        );
        // This fails unless the forward pass gives the same roots.
        restore(&model, proved.state.checkpoint());
    }
}

#[test]
fn a_prover_refuses_cuts_and_parents_without_a_slot() {
    let model = two_slices(1);
    let answer = sampled(&model, &random_ids(200, 1), 2);
    let parent = state_of(&model, answer.prompt());
    for (parent, starts, reason) in [
        (Some(&parent), &[64][..], "do not cover"),
        (Some(&parent), &[192], "do not cover"),
        (None, &[0, 100], "its parent's slots"),
        (None, &[0, 192], "its own prompt slot"),
    ] {
        let error = prove_on(&[Simd::default()], &model, &answer, parent, starts).err();
        let error = error.unwrap().to_string();
        assert!(error.contains(reason), "{starts:?}: {error}");
    }
    let checkpoint = parent.checkpoint();
    for slot in [None, Some(64), Some(192)] {
        let (ids, roots) = (checkpoint.ids(), checkpoint.state_roots());
        let claimed = Checkpoint::claimed(*checkpoint.model_id(), ids, roots, slot);
        let outcome = TextState::restore(&Simd::default(), &model.load::<Blake2s, _>(), &claimed);
        assert!(outcome.is_err(), "{slot:?}");
    }
}

#[test]
fn planned_links_are_valid_for_any_limits_and_any_end_of_the_prompt() {
    let model = two_slices(1);
    let link_model = LinkModel::new(&model.registered).unwrap();
    let limits = [(u64::MAX, 1), (u64::MAX, 100), (u64::MAX, 4096), (0, 4096)];
    for (memory_bytes, max_rows) in limits {
        let limits = LinkLimits {
            memory_bytes,
            max_rows,
        };
        for prompt in [1, 64, 65, 128, 129, 136, 137, 192] {
            for (completion, inherited_tokens) in [(1, 0), (70, prompt - 1), (130, 0)] {
                let sequence = Sequence::greedy(prompt as u32, completion);
                let step = Step {
                    sequence,
                    inherited_tokens,
                };
                // This checks each link's statement against its parent.
                for link in step.links(&model.registered, limits).unwrap() {
                    let is_limited = memory_bytes == 0 || max_rows <= 128;
                    assert!(link.input.tokens() <= 128 || !is_limited, "{step:?}");
                }
            }
        }
    }
    let answer = Answer::new(&[1; 4100], &[2; 99], None, SequenceLists::default()).unwrap();
    let limits = LinkLimits {
        memory_bytes: u64::MAX,
        max_rows: usize::MAX,
    };
    // The prompt's slot is at 4,032, so no link may start at 4,096.
    let planned = plan_links(link_model, &answer, 0, limits);
    assert!(planned[0].end <= 4032);
    assert_eq!(planned, links(&answer, &[0, planned[0].end]));
}

/// Returns the name and the bytes of each test vector.
fn files() -> [(&'static str, Vec<u8>); 4] {
    let model = two_slices(4);
    let history = random_ids(130, 1);
    let parent = state_of(&model, &history);
    let answer = sampled(&model, &[&history[..100], &random_ids(27, 2)].concat(), 4);
    let step = prove(&model, &answer, Some(&parent), &[64, 128]);
    let verdict = verdict(&model, &step.proof, Some(parent.checkpoint())).unwrap();
    [
        ("registered.obr", model.registered.write()),
        ("parent.obc", parent.checkpoint().write()),
        ("step.obc", verdict.checkpoint().unwrap().write()),
        ("step.obk", step.proof),
    ]
}

#[test]
fn the_prover_gives_the_golden_links_of_a_hybrid() {
    for (name, bytes) in files() {
        let golden = fs::read(format!("{GOLDEN}/hybrid-links-1/{name}")).unwrap();
        assert!(bytes == golden, "{name}");
        if name.ends_with(".obc") {
            assert!(Checkpoint::read(&golden).unwrap().write() == golden);
        }
    }
}

#[test]
#[ignore = "long: the reference kernels are slow"]
fn the_reference_kernels_give_the_same_link() {
    let model = two_slices(1);
    let parent = state_of(&model, &random_ids(130, 1));
    let answer = sampled(&model, &random_ids(127, 1), 4);
    let reference = prove_on(&[Reference], &model, &answer, Some(&parent), &[64]).unwrap();
    assert!(reference.proof == prove(&model, &answer, Some(&parent), &[64]).proof);
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_links_of_a_hybrid() {
    let folder = Path::new(GOLDEN).join("new/hybrid-links-1");
    fs::create_dir_all(&folder).unwrap();
    for (name, bytes) in files() {
        fs::write(folder.join(name), bytes).unwrap();
    }
}
