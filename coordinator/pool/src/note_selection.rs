//! Selects the notes (hidden amounts in the pool) that a payment spends. A spend has only two
//! inputs, so some notes may first need a merge: a spend that combines two notes into one.
//!
//! The selection uses only each note's value and whether it was received from another party. The
//! sender of a note knows its value and could recognise it in an amount that leaves the pool.

use obelysk_notes::VALUE_BITS;

/// With at least this many notes, a spend that needs only one input also consumes the smallest
/// note. This costs nothing and saves a merge later.
const MANY_NOTES: usize = 5;

/// A received note is dust if its value is at most the fee, or at most the largest note divided by
/// this ratio.
const DUST_RATIO: u128 = 1_000_000;
/// Number of significant digits in a rounded amount. Rounding leaves less than 1 % in the wallet,
/// and a smaller addition to the amount changes at most the last digit.
const ROUNDED_DIGITS: u32 = 3;

/// A note that may be spent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub value: u128,
    /// Whether another party chose the note's value.
    pub is_received: bool,
}

impl Candidate {
    /// Creates a candidate for a change note or a deposit made by this wallet.
    pub(crate) fn own_note(value: u128) -> Self {
        Self {
            value,
            is_received: false,
        }
    }
}

/// The amount, fee and constraints that a selection must satisfy.
#[derive(Clone, Copy, Debug)]
pub struct SelectionTarget {
    /// Amount to pay; `None` means as much as possible.
    pub amount: Option<u128>,
    /// Fee per spend.
    pub fee: u128,
    /// Whether the Merkle tree is full, which rules out change and merges.
    pub is_tree_full: bool,
    /// Whether to round "as much as possible" down, because the amount will be public.
    pub should_round: bool,
    /// Whether received dust is spent like any other note.
    pub spends_dust: bool,
}

/// The next spend of a payment: the payment itself or a merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlannedSpend {
    /// Indices of the one or two input notes.
    pub inputs: Vec<usize>,
    /// Amount that the payee receives; `None` for a merge.
    pub amount: Option<u128>,
}

/// Returns the next spend of a payment, or `None` if the notes do not cover it. If `required_input`
/// is given, considers only spends that make the payment directly and use that note as their first
/// input.
///
/// Received dust is spent only if the target says so, or the payment cannot be made without it.
pub(crate) fn next_spend(
    notes: &[Candidate],
    target: SelectionTarget,
    required_input: Option<usize>,
) -> Option<PlannedSpend> {
    let values: Vec<u128> = notes.iter().map(|note| note.value).collect();
    let max_dust = target.fee.max(values.iter().max()? / DUST_RATIO);
    let is_dust =
        |index: usize| !target.spends_dust && notes[index].is_received && values[index] <= max_dust;
    let without_dust = (0..notes.len()).filter(|index| !is_dust(*index)).collect();
    next_spend_among(&values, without_dust, target, required_input)
        .or_else(|| next_spend_among(&values, (0..notes.len()).collect(), target, required_input))
}

/// Keeps the first [`ROUNDED_DIGITS`] digits of a number, and zeroes the rest.
pub(crate) fn round_down(amount: u128) -> u128 {
    let digits = amount.checked_ilog10().map_or(0, |log| log + 1);
    amount - amount % 10_u128.pow(digits.saturating_sub(ROUNDED_DIGITS))
}

/// Like [`next_spend`], but uses only `required_input` and the notes at the indices in `usable`.
fn next_spend_among(
    values: &[u128],
    usable: Vec<usize>,
    target: SelectionTarget,
    required_input: Option<usize>,
) -> Option<PlannedSpend> {
    let mut descending = usable;
    descending.sort_by_key(|index| u128::MAX - values[*index]);
    let first_input = required_input.or(descending.first().copied())?;
    let others: Vec<usize> = descending
        .iter()
        .copied()
        .filter(|index| *index != first_input)
        .collect();
    let sum = |inputs: &[usize]| inputs.iter().map(|index| values[*index]).sum::<u128>();
    // A second input is added only if the sum fits in a note's value.
    let pair = |other: Option<&usize>| match other {
        Some(other) if (values[first_input] + values[*other]) >> VALUE_BITS == 0 => {
            vec![first_input, *other]
        }
        _ => vec![first_input],
    };
    let largest_inputs = pair(others.first());
    // Merging is useful only if the third note is worth more than the fee for the merge.
    let is_merge_useful = required_input.is_none()
        && !target.is_tree_full
        && largest_inputs.len() == 2
        && others
            .get(1)
            .is_some_and(|third| values[*third] > target.fee);
    let merge = is_merge_useful.then(|| PlannedSpend {
        inputs: largest_inputs.clone(),
        amount: None,
    });
    let Some(amount) = target.amount else {
        let amount = sum(&largest_inputs)
            .checked_sub(target.fee)
            .filter(|rest| *rest > 0)?;
        let amount = if target.should_round && !target.is_tree_full {
            round_down(amount)
        } else {
            amount
        };
        return merge.or(Some(PlannedSpend {
            inputs: largest_inputs,
            amount: Some(amount),
        }));
    };
    let required_value = amount + target.fee;
    let first_choices = if required_input.is_some() {
        &[first_input][..]
    } else {
        &descending
    };
    // A full tree has no space for change, so one or two notes must add up exactly. Otherwise the
    // smallest sufficient note is used, or failing that the two largest.
    let inputs = if target.is_tree_full {
        let complement = |chosen: usize| {
            descending.iter().find(|other| {
                **other != chosen && values[chosen] + values[**other] == required_value
            })
        };
        first_choices.iter().find_map(|&chosen| {
            if values[chosen] == required_value {
                Some(vec![chosen])
            } else {
                Some(vec![chosen, *complement(chosen)?])
            }
        })
    } else if let Some(&chosen) = first_choices
        .iter()
        .rfind(|index| values[**index] >= required_value)
    {
        // The smallest other note is spent too if there are many notes or it is worth at most the
        // fee.
        let should_sweep = |other: &usize| {
            (descending.len() >= MANY_NOTES || values[*other] <= target.fee)
                && sum(&[chosen, *other]) >> VALUE_BITS == 0
        };
        Some(
            [chosen]
                .into_iter()
                .chain(
                    descending
                        .iter()
                        .copied()
                        .rfind(|other| *other != chosen)
                        .filter(should_sweep),
                )
                .collect(),
        )
    } else {
        Some(largest_inputs).filter(|both| sum(both) >= required_value)
    };
    inputs
        .map(|inputs| PlannedSpend {
            inputs,
            amount: Some(amount),
        })
        .or(merge)
}

/// Simulates a payment and updates `notes` to the result. Returns the amount that the payee
/// receives and the number of spends.
pub fn simulate(notes: &mut Vec<Candidate>, target: SelectionTarget) -> Option<(u128, usize)> {
    let mut spends = 0;
    loop {
        let step = next_spend(notes, target, None)?;
        let input_total: u128 = step
            .inputs
            .iter()
            .map(|index| std::mem::take(&mut notes[*index].value))
            .sum();
        notes.push(Candidate::own_note(
            input_total - target.fee - step.amount.unwrap_or(0),
        ));
        notes.retain(|note| note.value > 0);
        spends += 1;
        if let Some(amount) = step.amount {
            return Some((amount, spends));
        }
    }
}

/// Returns the largest amount that one payment can have, including dust and without rounding.
pub(crate) fn max_payable(notes: &[Candidate], target: SelectionTarget) -> u128 {
    simulate(
        &mut notes.to_vec(),
        SelectionTarget {
            amount: None,
            should_round: false,
            spends_dust: true,
            ..target
        },
    )
    .map_or(0, |(amount, _)| amount)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRK: u128 = 1_000_000_000_000_000_000;

    fn own_notes(values: &[u128]) -> Vec<Candidate> {
        values.iter().copied().map(Candidate::own_note).collect()
    }

    fn received(value: u128) -> Candidate {
        Candidate {
            value,
            is_received: true,
        }
    }

    fn target(amount: Option<u128>, tree_full: bool) -> SelectionTarget {
        SelectionTarget {
            amount,
            fee: 2,
            is_tree_full: tree_full,
            should_round: false,
            spends_dust: false,
        }
    }

    /// Returns the next spend's input indices, and whether it is the payment rather than a merge.
    fn inputs(
        values: &[u128],
        amount: u128,
        tree_full: bool,
        required_input: Option<usize>,
    ) -> Option<(Vec<usize>, bool)> {
        next_spend(
            &own_notes(values),
            target(Some(amount), tree_full),
            required_input,
        )
        .map(|step| (step.inputs, step.amount.is_some()))
    }

    #[test]
    fn selects_the_smallest_sufficient_note_and_sweeps_own_dust() {
        assert_eq!(
            inputs(&[50, 12, 30], 10, false, None),
            Some((vec![1], true))
        );
        assert_eq!(
            inputs(&[50, 12, 1], 11, false, None),
            Some((vec![0, 2], true))
        );
        assert_eq!(
            inputs(&[50, 12, 30], 78, false, None),
            Some((vec![0, 2], true))
        );
        assert_eq!(
            inputs(&[50, 12, 30], 79, false, None),
            Some((vec![0, 2], false))
        );
        assert_eq!(
            (
                inputs(&[50, 2, 30], 79, false, None),
                inputs(&[], 1, false, None)
            ),
            (None, None)
        );
    }

    #[test]
    fn a_retry_uses_the_required_note_or_fails() {
        assert_eq!(
            inputs(&[50, 12, 30], 10, false, Some(2)),
            Some((vec![2], true))
        );
        assert_eq!(
            inputs(&[50, 12, 30], 40, false, Some(1)),
            Some((vec![1, 0], true))
        );
        assert_eq!(inputs(&[50, 12, 30], 70, false, Some(1)), None);
    }

    #[test]
    fn a_full_tree_allows_only_spends_without_change() {
        assert_eq!(inputs(&[50, 12, 30], 28, true, None), Some((vec![2], true)));
        assert_eq!(
            inputs(&[50, 12, 30], 40, true, None),
            Some((vec![2, 1], true))
        );
        assert_eq!(inputs(&[50, 12, 30], 41, true, None), None);
        assert_eq!(
            max_payable(&own_notes(&[50, 12, 30]), target(None, true)),
            78
        );
    }

    #[test]
    fn received_dust_is_left_alone_unless_the_payment_needs_it() {
        for fee in [0, 3 * STRK] {
            let mut notes = vec![Candidate::own_note(60 * STRK), received(31_337)];
            let transfer = SelectionTarget {
                amount: Some(10 * STRK),
                fee,
                is_tree_full: false,
                should_round: false,
                spends_dust: false,
            };
            assert_eq!(simulate(&mut notes, transfer), Some((10 * STRK, 1)));
            assert_eq!(
                notes,
                [received(31_337), Candidate::own_note(50 * STRK - fee)]
            );
            let spendable_value = 50 * STRK - 2 * fee;
            assert_eq!(
                simulate(
                    &mut notes.clone(),
                    SelectionTarget {
                        amount: None,
                        ..transfer
                    }
                ),
                Some((spendable_value, 1))
            );
            assert_eq!(
                simulate(
                    &mut notes,
                    SelectionTarget {
                        amount: Some(spendable_value + 1),
                        ..transfer
                    }
                ),
                Some((spendable_value + 1, 1))
            );
        }
        let many = [own_notes(&[50, 40, 30, 20, 10]), vec![received(2)]].concat();
        assert_eq!(
            next_spend(&many, target(Some(45), false), None).map(|step| step.inputs),
            Some(vec![0, 4])
        );
    }

    #[test]
    fn an_exact_payment_of_all_empties_the_wallet() {
        let exact = SelectionTarget {
            spends_dust: true,
            ..target(None, false)
        };
        let mut notes = vec![Candidate::own_note(STRK + 9), received(31_337)];
        assert_eq!(simulate(&mut notes, exact), Some((STRK + 31_344, 1)));
        assert_eq!(notes, []);
    }

    #[test]
    fn withdrawing_all_hides_digits_chosen_by_a_payer_or_relayer() {
        let all = SelectionTarget {
            amount: None,
            fee: 3 * STRK,
            is_tree_full: false,
            should_round: true,
            spends_dust: false,
        };
        for (mut notes, remaining) in [
            (
                vec![Candidate::own_note(255 * STRK / 10), received(31_337)],
                received(31_337),
            ),
            (
                vec![
                    Candidate::own_note(205 * STRK / 10),
                    received(5 * STRK + 31_337),
                ],
                Candidate::own_note(31_337),
            ),
            (
                vec![Candidate::own_note(255 * STRK / 10 + 31_337)],
                Candidate::own_note(31_337),
            ),
        ] {
            assert_eq!(
                (simulate(&mut notes, all), notes),
                (Some((225 * STRK / 10, 1)), vec![remaining])
            );
        }
        // A full tree has no space for change, so the amount is not rounded.
        assert_eq!(
            simulate(
                &mut own_notes(&[5 * STRK + 1]),
                SelectionTarget {
                    is_tree_full: true,
                    ..all
                }
            ),
            Some((2 * STRK + 1, 1))
        );
        assert_eq!(
            [0, 7, 999, 1_009, 157_875].map(round_down),
            [0, 7, 999, 1_000, 157_000]
        );
    }

    #[test]
    fn selection_matches_brute_force_and_conserves_value() {
        // Each base-12 digit of `code` describes one of four notes: its value and whether it was
        // received.
        for code in 0..12_u128.pow(4) {
            let note = |digit: u128| Candidate {
                value: digit % 6,
                is_received: digit >= 6,
            };
            let notes: Vec<Candidate> = (0..4)
                .map(|i| note(code / 12_u128.pow(i) % 12))
                .filter(|note| note.value > 0)
                .collect();
            let values: Vec<u128> = notes.iter().map(|note| note.value).collect();
            // Spending k notes takes k − 1 spends (at least one), each with a fee of 2.
            let subset_values = |set: usize| {
                values
                    .iter()
                    .enumerate()
                    .filter(move |(index, _)| set >> index & 1 == 1)
                    .map(|(_, value)| *value)
            };
            let payable_amount = |set: usize| {
                subset_values(set)
                    .sum::<u128>()
                    .saturating_sub(2 * (subset_values(set).count().max(2) as u128 - 1))
            };
            let best = (0..16).map(payable_amount).max().unwrap();
            assert_eq!(max_payable(&notes, target(None, false)), best, "{values:?}");
            for amount in 1..=best + 1 {
                let mut remaining = notes.clone();
                let paid = simulate(&mut remaining, target(Some(amount), false));
                let consumed = values.iter().sum::<u128>()
                    - remaining.iter().map(|note| note.value).sum::<u128>();
                assert_eq!(
                    paid.map(|(paid, spends)| paid + 2 * spends as u128),
                    (amount <= best).then_some(consumed),
                    "{values:?}"
                );
            }
        }
    }
}
