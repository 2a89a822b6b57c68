//! Checks the classes, and the encoding of padded statements and their choices.

use super::*;
use obelysk_test_support::SplitMix64;

fn ordinary(prompt: u32, answer: &[u32], masks: Vec<TokenMask>) -> PublicInput {
    PublicInput {
        ids: (0..prompt).chain(answer.iter().copied()).collect(),
        sequences: vec![Sequence::greedy(prompt, answer.len() as u32)],
        output: lists::encode(&[SequenceLists::masked(masks)]),
    }
}

/// Has the answer 7, 8, 9, and choices at its first and its last position.
fn with_choices() -> Padded {
    let masks = [&[3, 7][..], &[], &[9, 40]].map(|ids| match ids {
        [] => TokenMask::free(),
        ids => ids.iter().copied().collect(),
    });
    Padded::in_class(Class::new(64, 8), &ordinary(5, &[7, 8, 9], masks.to_vec())).unwrap()
}

#[test]
fn classes_cover_every_length_and_end_with_the_models_positions() {
    let classes = Class::up_to_positions(8192);
    assert_eq!(classes.len(), 43);
    assert_eq!(classes.iter().filter(|it| it.rows <= 1024).count(), 27);
    let first = |prompt, completion| {
        let sequence = Sequence::greedy(prompt, completion);
        let class = classes.iter().find(|class| class.holds(&sequence));
        class.map(|class| (class.rows, class.checked))
    };
    assert_eq!(first(57, 8), Some((64, 8)));
    assert_eq!(first(58, 8), Some((128, 8)));
    assert_eq!(first(1, 9), Some((64, 64)));
    assert_eq!(first(1, 65), Some((128, 128)));
    assert_eq!(first(3073, 1024), Some((4096, 1024)));
    for (prompt, completion) in [(0, 1), (1, 0), (1, 1025), (4097, 1), (u32::MAX, 2)] {
        assert_eq!(first(prompt, completion), None);
    }
    let last = Class::up_to_positions(100).pop();
    assert_eq!(last, Some(Class::new(99, 99)));
}

#[test]
fn padding_can_be_undone_in_both_forms() {
    let padded = with_choices();
    let input = padded.input();
    assert_eq!((input.tokens(), input.output.len()), (64, 131));
    assert_eq!(input.ids[8..16], input.ids[..8]);
    assert_eq!(Padded::read(&input), Ok(Some(padded.clone())));
    let claimed = padded.claimed();
    let pairs: Vec<_> = claimed.output.iter().copied().map(to_pair).collect();
    assert_eq!(pairs, [[5, 4], [0, 3], [0, 7], [2, 9], [2, 40]]);
    for form in [&input, &claimed] {
        assert!(lists::has_masks(form));
        // A reader that ignores the padding must not take the rows for a sequence.
        assert!(lists::decode(form).is_err());
        assert_eq!(*unpadded(form).unwrap(), padded.ordinary());
    }

    let plain = ordinary(5, &[7], Vec::new());
    let padded = Padded::in_class(Class::new(64, 8), &plain).unwrap();
    assert!(!lists::has_masks(&padded.input()));
    assert_eq!(
        (padded.claimed(), padded.ordinary()),
        (plain.clone(), plain)
    );
}

#[test]
fn each_rule_of_the_encoding_is_checked() {
    let changes = [
        (0, [6, 2], "does not hold"),
        (1, [0, 3], "does not hold"),
        (1, [5, 0], "does not hold"),
        (1, [5, 9], "does not hold"),
        (1, [63, 3], "does not hold"),
        (1, [u32::MAX, 3], "does not hold"),
        (1, [5, 2], "a row does not exist"),
        (1, [4, 3], "omits its served token"),
        (2, [4, 4], "another format"),
        (2, [5, 129], "too many"),
        (2, [5, 3], "not canonical"),
        (2, [5, 5], "out of order"),
        (3, [0, 7], "repeated"),
        (4, [0, 8], "omits its served token"),
        (6, [2, u32::MAX], "outside the vocabulary"),
        (130, [0, 1], "not canonical"),
    ];
    for (index, pair, reason) in changes {
        let mut input = with_choices().input();
        input.output[index] = from_pair(pair);
        let error = Padded::read(&input).unwrap_err().to_string();
        assert!(error.contains(reason), "{index}, {pair:?}: {error}");
    }
    let mut other_sequence = with_choices().input();
    other_sequence.sequences = vec![Sequence::greedy(63, 2)];
    assert!(Padded::read(&other_sequence).is_err());
}

#[test]
fn a_damaged_statement_is_refused_or_is_canonical() {
    let random = &mut SplitMix64::new(98);
    let padded = with_choices();
    for round in 0..4000 {
        let mut input = [padded.input(), padded.claimed()][round % 2].clone();
        let index = random.below(7) as usize % input.output.len();
        match random.below(4) {
            0 => input.output.truncate(index + 1),
            1 => input.ids.truncate(random.below(9) as usize),
            _ => input.output[index] ^= 1 << random.below(64),
        }
        if let Ok(Cow::Owned(plain)) = unpadded(&input) {
            let class = announced_class(&input).unwrap_or(padded.class());
            let again = Padded::in_class(class, &plain).unwrap();
            assert!(again.input().output == input.output || again.claimed() == input);
        }
    }
}

#[test]
fn only_small_and_early_masks_are_choices() {
    let mut masks = vec![TokenMask::free(); 65];
    masks[63] = (0..128).collect();
    assert_eq!(Choices::of_masks(&masks).unwrap().pairs().len(), 128);
    masks[0] = TokenMask::from_iter([1]);
    assert!(Choices::of_masks(&masks).is_err());
    masks.swap(0, 64);
    masks[63] = TokenMask::free();
    assert!(Choices::of_masks(&masks).is_err());
}
