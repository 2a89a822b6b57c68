//! Sizes of sweeps. `cargo test` runs a seeded sample of each, and `.ci/long`, which sets
//! `OBELYSK_LONG=1`, runs all cases.

use crate::SplitMix64;

/// Returns `long` in `.ci/long`, and otherwise `quick`.
pub fn quick_or_long<T>(quick: T, long: T) -> T {
    let is_long = std::env::var_os("OBELYSK_LONG").is_some_and(|value| value == "1");
    if is_long { long } else { quick }
}

/// Returns all cases in `.ci/long`, and otherwise `count` of them, the same in every run.
pub fn sample<T>(count: usize, cases: impl IntoIterator<Item = T>) -> Vec<T> {
    choose(
        quick_or_long(count, usize::MAX),
        cases.into_iter().collect(),
    )
}

/// Divides the cases into `count` runs, and keeps a random one of each. Sweeps are ordered, for
/// example by offset in a proof, so this reaches every part of them.
fn choose<T>(count: usize, mut cases: Vec<T>) -> Vec<T> {
    let total = cases.len();
    if count >= total {
        return cases;
    }
    let mut random = SplitMix64::new(total as u64);
    let mut is_chosen = vec![false; total];
    for run in 0..count {
        let start = run * total / count;
        let end = (run + 1) * total / count;
        is_chosen[start + random.below((end - start) as u64) as usize] = true;
    }
    let mut is_chosen = is_chosen.into_iter();
    cases.retain(|_| is_chosen.next() == Some(true));
    cases
}

#[test]
fn a_sample_has_one_case_of_each_run() {
    let tens: Vec<u32> = choose(5, (0..50).collect())
        .iter()
        .map(|case: &u32| case / 10)
        .collect();
    assert_eq!(tens, [0, 1, 2, 3, 4]);
    assert_eq!(choose(usize::MAX, vec![7, 8]), [7, 8]);
}
