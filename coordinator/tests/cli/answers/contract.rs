//! Tests that `Answers` finds exactly the verdicts that the Rust code names.

use super::{StandIn, ids};
use obelysk_starknet::Felt;

#[test]
#[ignore = "slow"]
fn an_answer_is_found_only_with_its_own_prompt_lengths_and_choices() {
    let Some(chain) = StandIn::start("an_answer_is_found_only_with_its_own_prompt") else {
        return;
    };
    let (network, answers) = (&chain.network, &chain.answers);
    let key = chain.list.model_key();
    let has_answer = |prompt: &[u32], answer: &[u32], choices: &[Vec<u32>]| {
        network.call(&format!(
            "{answers} has_answer {key} {prompt:?} {answer:?} {choices:?}"
        )) == [Felt::ONE]
    };
    let (prompt, answer) = (ids("Is it so? "), ids("Yes"));
    let choices = [ids("YN"), Vec::new(), ids("sat")];
    chain.record(&prompt, &answer, &choices);
    assert!(
        !has_answer(&prompt, &answer, &choices),
        "the list is not registered"
    );

    let report = chain.register_list();
    assert_eq!(report["model_key"], key.to_string());
    assert_eq!(chain.register_list()["sent"], false);
    let words = chain.list.words();
    let stored = network.call(&format!("{answers} key_list {key}"));
    assert!(
        stored[1..]
            .iter()
            .copied()
            .eq(words.iter().copied().map(Felt::from))
    );
    let cut = format!("{answers} register {:?}", &words[1..]);
    network.assert_refused(&network.stranger, &cut, "not a key list");

    assert!(has_answer(&prompt, &answer, &choices));
    assert!(has_answer(
        &prompt,
        &answer,
        &[ids("NYN"), Vec::new(), ids("tsa"), Vec::new()]
    ));
    for (prompt, answer, choices) in [
        ("Is it so?", " Yes", &choices[..]),
        ("Is it so? Y", "es", &choices),
        ("Is it so! ", "Yes", &choices),
        ("Is it so? ", "Yet", &choices),
        ("Is it so? ", "Ye", &choices),
        ("Is it so? ", "", &choices),
        ("", "Is it so? Yes", &choices),
        ("Is it so? ", "Yes", &[]),
        ("Is it so? ", "Yes", &choices[..1]),
        ("Is it so? ", "Yes", &[ids("YNU"), Vec::new(), ids("sat")]),
        ("Is it so? ", "Yes", &[ids("YN"), ids("sat")]),
    ] {
        assert!(
            !has_answer(&ids(prompt), &ids(answer), choices),
            "{prompt:?} {answer:?} {choices:?}"
        );
    }

    // The toy's classes have 64 or 127 rows, and check 8, 64 or 127. These lengths are on both sides of their limits.
    for (prompt, answer) in [
        (57, 8),
        (58, 8),
        (56, 9),
        (1, 64),
        (2, 64),
        (63, 65),
        (127, 1),
    ] {
        let (prompt, answer) = (vec![40; prompt], vec![41; answer]);
        chain.record(&prompt, &answer, &[]);
        assert!(
            has_answer(&prompt, &answer, &[]),
            "{} and {}",
            prompt.len(),
            answer.len()
        );
    }
    assert!(!has_answer(&[40; 128], &[41], &[]));
}
