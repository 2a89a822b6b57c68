//! Which notes a payment takes, and which must be merged first: a spend has two inputs. It knows values only.

use obelysk_notes::VALUE_BITS;

/// From this many notes on, a spend that needs one takes the smallest along: that costs nothing, and saves a merge later.
const MANY_NOTES: usize = 5;

/// What is wanted of the notes.
#[derive(Clone, Copy, Debug)]
pub struct Want {
    /// `None`: as much as can be had.
    pub amount: Option<u128>,
    /// Of each spend.
    pub fee: u128,
    /// The tree has no room, so there can be no change and no merge.
    pub whole: bool,
}

/// The next spend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Places among the values, one or two.
    pub inputs: Vec<usize>,
    /// What the payee gets; `None` for a merge.
    pub amount: Option<u128>,
}

/// The next spend towards a payment, or `None` if the notes do not suffice. With `first`, only a spend that pays and begins with that note.
pub fn next(values: &[u128], want: Want, first: Option<usize>) -> Option<Step> {
    let mut falling: Vec<usize> = (0..values.len()).collect();
    falling.sort_by_key(|at| u128::MAX - values[*at]);
    let lead = first.or(falling.first().copied())?;
    let others: Vec<usize> = falling.iter().copied().filter(|at| *at != lead).collect();
    let sum = |inputs: &[usize]| inputs.iter().map(|at| values[*at]).sum::<u128>();
    let pair = |other: Option<&usize>| match other {
        Some(other) if (values[lead] + values[*other]) >> VALUE_BITS == 0 => vec![lead, *other],
        _ => vec![lead],
    };
    let largest = pair(others.first());
    // A third note is of use only if it is worth the spend that makes room for it.
    let merge =
        first.is_none() && !want.whole && largest.len() == 2 && others.get(1).is_some_and(|third| values[*third] > want.fee);
    let merge = merge.then(|| Step { inputs: largest.clone(), amount: None });
    let Some(amount) = want.amount else {
        let amount = sum(&largest).checked_sub(want.fee).filter(|rest| *rest > 0)?;
        return merge.or(Some(Step { inputs: largest, amount: Some(amount) }));
    };
    let need = amount + want.fee;
    let leads = if first.is_some() { &[lead][..] } else { &falling };
    let inputs = if want.whole {
        let rest = |one: usize| falling.iter().find(|other| **other != one && values[one] + values[**other] == need);
        leads.iter().find_map(|&one| if values[one] == need { Some(vec![one]) } else { Some(vec![one, *rest(one)?]) })
    } else if let Some(&one) = leads.iter().rfind(|at| values[**at] >= need) {
        let along =
            |other: &usize| (values.len() >= MANY_NOTES || values[*other] <= want.fee) && sum(&[one, *other]) >> VALUE_BITS == 0;
        Some([one].into_iter().chain(falling.iter().copied().rfind(|other| *other != one).filter(along)).collect())
    } else {
        Some(largest).filter(|both| sum(both) >= need)
    };
    inputs.map(|inputs| Step { inputs, amount: Some(amount) }).or(merge)
}

/// Plays a payment through and leaves the values as it would; returns what the payee gets, and the number of spends.
pub fn rehearse(values: &mut Vec<u128>, want: Want) -> Option<(u128, usize)> {
    let mut spends = 0;
    loop {
        let step = next(values, want, None)?;
        let taken: u128 = step.inputs.iter().map(|at| std::mem::take(&mut values[*at])).sum();
        values.push(taken - want.fee - step.amount.unwrap_or(0));
        values.retain(|value| *value > 0);
        spends += 1;
        if let Some(amount) = step.amount {
            return Some((amount, spends));
        }
    }
}

/// The most that one payment can be.
pub fn most(values: &[u128], want: Want) -> u128 {
    rehearse(&mut values.to_vec(), Want { amount: None, ..want }).map_or(0, |(amount, _)| amount)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inputs(values: &[u128], amount: u128, whole: bool, first: Option<usize>) -> Option<(Vec<usize>, bool)> {
        next(values, Want { amount: Some(amount), fee: 2, whole }, first).map(|step| (step.inputs, step.amount.is_some()))
    }

    #[test]
    fn the_smallest_note_that_suffices_is_taken_and_dust_with_it() {
        assert_eq!(inputs(&[50, 12, 30], 10, false, None), Some((vec![1], true)));
        assert_eq!(inputs(&[50, 12, 1], 11, false, None), Some((vec![0, 2], true)));
        assert_eq!(inputs(&[50, 12, 30], 78, false, None), Some((vec![0, 2], true)));
        assert_eq!(inputs(&[50, 12, 30], 79, false, None), Some((vec![0, 2], false)));
        assert_eq!((inputs(&[50, 2, 30], 79, false, None), inputs(&[], 1, false, None)), (None, None));
    }

    #[test]
    fn a_second_attempt_begins_with_the_note_of_the_first_or_is_none() {
        assert_eq!(inputs(&[50, 12, 30], 10, false, Some(2)), Some((vec![2], true)));
        assert_eq!(inputs(&[50, 12, 30], 40, false, Some(1)), Some((vec![1, 0], true)));
        assert_eq!(inputs(&[50, 12, 30], 70, false, Some(1)), None);
    }

    #[test]
    fn a_full_tree_lets_whole_notes_leave() {
        assert_eq!(inputs(&[50, 12, 30], 28, true, None), Some((vec![2], true)));
        assert_eq!(inputs(&[50, 12, 30], 40, true, None), Some((vec![2, 1], true)));
        assert_eq!(inputs(&[50, 12, 30], 41, true, None), None);
        assert_eq!(most(&[50, 12, 30], Want { amount: None, fee: 2, whole: true }), 78);
    }

    #[test]
    fn all_that_any_choice_of_notes_could_pay_is_paid_and_nothing_is_lost() {
        for code in 0..6_u128.pow(4) {
            let values: Vec<u128> = (0..4).map(|i| code / 6_u128.pow(i) % 6).filter(|value| *value > 0).collect();
            // Of k notes, all but the first two cost a spend each.
            let chosen =
                |set: usize| values.iter().enumerate().filter(move |(at, _)| set >> at & 1 == 1).map(|(_, value)| *value);
            let worth = |set: usize| chosen(set).sum::<u128>().saturating_sub(2 * (chosen(set).count().max(2) as u128 - 1));
            let best = (0..16).map(worth).max().unwrap();
            assert_eq!(most(&values, Want { amount: None, fee: 2, whole: false }), best, "{values:?}");
            for amount in 1..=best + 1 {
                let mut left = values.clone();
                let paid = rehearse(&mut left, Want { amount: Some(amount), fee: 2, whole: false });
                let gone = values.iter().sum::<u128>() - left.iter().sum::<u128>();
                assert_eq!(paid.map(|(paid, spends)| paid + 2 * spends as u128), (amount <= best).then_some(gone), "{values:?}");
            }
        }
    }
}
