//! Tests the zero-knowledge argument in section 6 of `docs/specification/pool-proof.md`: given the
//! challenges of a real proof, the verifier's view reveals nothing about the witness. Negative
//! controls confirm that the tests detect leaks.
//!
//! Three kinds of random cells hide a committed row: pads mask the values that the prover sends,
//! the tail masks the opened codeword symbols, and an extra row (the mask) hides the combined row.

use crate::golden::golden;
use crate::linear::LinearMap;
use crate::sample::{VALUES, digest, spend};
use obelysk_notes::{Statement, Witness};
use obelysk_protocol::field::{FieldExpOps as _, M31, QM31, inner};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::verifier::code::CodeDomain;
use obelysk_spend::circuit::Chip;
use obelysk_spend::circuit::columns::{LANES, LEFT};
use obelysk_spend::circuit::steps::OWNER;
use obelysk_spend::exchange::{Challenges, SpendTranscript};
use obelysk_spend::kernels::{Kernel, combined, kernels, symbol_weights};
use obelysk_spend::proof::{Head, Opening};
use obelysk_spend::shape::{
    CELLS, PAD, READINGS, ROUND_PADS, ROWS, SYMBOLS, TAIL, WORD_LOG, column, pad,
};
use obelysk_spend::verifier::{challenges, check_symbols, check_values, value_of_pads};
use obelysk_spend_prover::code::encode;
use obelysk_spend_prover::mask_key;
use obelysk_spend_prover::rows::Rows;
use obelysk_spend_prover::sumcheck::Sumcheck;
use obelysk_spend_prover::trace::Trace;
use std::ops::Range;

/// The verifier's view: the whole proof except the hash-derived parts (root, nonce and Merkle
/// nodes).
type View = (Head, Vec<[M31; SYMBOLS]>);

/// The cells that contain the pads of a row's values.
const PADS: Range<usize> = pad(0).start..pad(READINGS - 1).end;

/// An observer of proofs, with the challenges fixed to those of the golden proof.
struct Observer {
    challenges: Challenges,
    /// The linear functionals under which the prover sends each row's values.
    kernels: Vec<Kernel>,
    /// For each cell of a row, its linear contribution to that row's part of the view.
    images: Vec<Vec<M31>>,
    /// The view of the golden proof.
    golden_view: View,
}

impl Observer {
    fn new() -> Self {
        let (statement, proof) = golden();
        let mut rest = &proof[..];
        let head = Head::read(&mut rest).expect("the golden proof has a valid head");
        let challenges = challenges(
            &Statement::from_felts(&statement).expect("the golden statement is valid"),
            &head,
        )
        .expect("the golden nonce is valid");
        let leaves = Opening::read(rest, challenges.positions.len())
            .expect("the golden proof has a valid opening")
            .leaves;
        let kernels = kernels(&challenges.rho, &challenges.point);
        let mut observer = Self {
            challenges,
            kernels,
            images: Vec::new(),
            golden_view: (head, leaves),
        };
        // Compute the contributions by running the real prover's steps on rows that are unit
        // vectors.
        for first in (0..CELLS).step_by(ROWS) {
            let rows = Rows(
                (0..CELLS)
                    .map(|cell| std::array::from_fn(|row| u32::from(cell == first + row).into()))
                    .collect(),
            );
            let values = rows.values(&observer.kernels);
            let leaves = observer.opened_leaves(&rows);
            observer
                .images
                .extend((0..ROWS.min(CELLS - first)).map(|row| row_view(&values, &leaves, row)));
        }
        observer
    }

    fn opened_leaves(&self, rows: &Rows) -> Vec<[M31; SYMBOLS]> {
        let codeword = encode(&rows.0);
        self.challenges
            .positions
            .iter()
            .map(|&position| codeword[position])
            .collect()
    }

    /// Returns the view that the real prover produces from `rows`.
    fn real_view(&self, chip: &Chip, rows: &Rows) -> View {
        let Challenges {
            alpha,
            rho,
            point,
            theta,
            ..
        } = &self.challenges;
        let mut point = point.iter();
        let (rounds, _) = Sumcheck::new(chip, rows, *alpha, *rho)
            .run(|_| *point.next().expect("there is a challenge for each round"));
        let head = Head {
            root: [0; 32],
            rounds,
            values: rows.values(&self.kernels),
            message: rows.combined(theta),
            nonce: 0,
        };
        (head, self.opened_leaves(rows))
    }

    /// Simulates a view without using any witness.
    fn simulated_view(&self, chip: &Chip, seed: u8) -> View {
        let mut cells = Key::new([seed; 32])
            .symbols(Stream::Cells(0), 0, 1 << 14)
            .into_iter();
        let mut cell = || cells.next().expect("enough random cells were generated");
        let mut leaves: Vec<[M31; SYMBOLS]> = self
            .challenges
            .positions
            .iter()
            .map(|_| std::array::from_fn(|_| cell()))
            .collect();
        let mut element = || QM31::from_m31_array(std::array::from_fn(|_| cell()));
        let rounds = std::array::from_fn(|_| std::array::from_fn(|_| element()));
        let values = (0..READINGS * ROWS).map(|_| element()).collect();
        let message = (0..CELLS).map(|_| element()).collect();
        let mut head = Head {
            root: [0; 32],
            rounds,
            values,
            message,
            nonce: 0,
        };
        // Solve for the mask's values and symbols, so that the verifier's checks hold. The weights
        // of the rows come first, and `weights[ROWS]` is that of the mask.
        let weights = symbol_weights(&self.challenges.theta);
        let pads = [value_of_pads(chip, &head, &self.challenges)];
        let row_values = head.values.chunks(ROWS).chain([&pads[..]]);
        let mask_value = |(kernel, rows): (&Kernel, _)| {
            (kernel.apply(&head.message) - inner(rows, &weights)) * weights[ROWS].inverse()
        };
        let mask_values: Vec<QM31> = self
            .kernels
            .iter()
            .zip(row_values)
            .map(mask_value)
            .collect();
        head.values.extend(mask_values);
        for (leaf, &position) in leaves.iter_mut().zip(&self.challenges.positions) {
            self.fit_mask(
                leaf,
                CodeDomain::new(WORD_LOG).encode_at(0, position, &head.message),
            );
        }
        (head, leaves)
    }

    /// Sets the mask's symbols so that the combination of all symbols equals `target`.
    fn fit_mask(&self, symbols: &mut [M31; SYMBOLS], target: QM31) {
        let weights = symbol_weights(&self.challenges.theta);
        symbols[ROWS..].fill(M31::default());
        let mask = (target - combined(&weights, symbols)) * weights[ROWS].inverse();
        symbols[ROWS..].copy_from_slice(&mask.to_m31_array());
    }

    /// Returns the linear map from the given cells of a row to that row's part of the view.
    fn view_map(&self, cells: impl Iterator<Item = usize>) -> LinearMap {
        LinearMap::new(
            &cells
                .map(|cell| self.images[cell].clone())
                .collect::<Vec<_>>(),
        )
    }

    /// Finds random cells with which the prover of `trace` produces exactly `target`. Each step
    /// only adds an offset to uniform cells, so every view has the same number of preimages.
    fn rows_for_view(&self, chip: &Chip, trace: &Trace, target: &View) -> Rows {
        let mut rows = Rows::new(trace, &Key::new([3; 32]));
        let add = |rows: &mut Rows, row: usize, cells: &[usize], by: Vec<M31>| {
            cells
                .iter()
                .zip(by)
                .for_each(|(&cell, by)| rows.0[cell][row] += by);
        };
        let fit_rows = |rows: &mut Rows, cells: &[usize]| {
            let map = self.view_map(cells.iter().copied());
            let values = rows.values(&self.kernels);
            let leaves = self.opened_leaves(rows);
            for row in 0..ROWS {
                let shortfall = difference(
                    &row_view(&target.0.values, &target.1, row),
                    &row_view(&values, &leaves, row),
                );
                add(
                    rows,
                    row,
                    cells,
                    map.preimage(&shortfall).expect("the map has full rank"),
                );
            }
        };
        fit_rows(&mut rows, &(0..TAIL).chain(PADS).collect::<Vec<_>>());
        let coordinates = |head: &Head| {
            head.rounds
                .as_flattened()
                .iter()
                .flat_map(|c| c.to_m31_array())
                .collect::<Vec<_>>()
        };
        let surplus = difference(
            &coordinates(&self.real_view(chip, &rows).0),
            &coordinates(&target.0),
        );
        add(&mut rows, 0, &ROUND_PADS.collect::<Vec<_>>(), surplus);
        // Changing the round pads altered the opened symbols of their row, so fit the tails again.
        fit_rows(&mut rows, &(0..TAIL).collect::<Vec<_>>());
        rows.0
            .iter_mut()
            .zip(&target.0.message)
            .for_each(|(cell, &target)| self.fit_mask(cell, target));
        rows
    }
}

/// Returns a row's part of the view: the coordinates of its values, then its opened symbols.
fn row_view(values: &[QM31], leaves: &[[M31; SYMBOLS]], row: usize) -> Vec<M31> {
    (0..READINGS)
        .flat_map(|reading| values[reading * ROWS + row].to_m31_array())
        .chain(leaves.iter().map(|leaf| leaf[row]))
        .collect()
}

fn difference(a: &[M31], b: &[M31]) -> Vec<M31> {
    a.iter().zip(b).map(|(&a, &b)| a - b).collect()
}

fn checked_trace(statement: &Statement, witness: &Witness) -> (Chip, Trace) {
    assert_eq!(witness.check(statement), Ok(()));
    let chip = Chip::new(statement).expect("the statement's values are in range");
    let trace = Trace::from_witness(statement, witness)
        .expect("the witness's values are in range")
        .with_derived_columns(&chip);
    (chip, trace)
}

#[test]
fn a_rows_view_has_full_rank_only_with_enough_random_cells() {
    let mut observer = Observer::new();
    let opened_count = observer.challenges.positions.len();
    let full_rank = READINGS * PAD + opened_count;
    assert_eq!(
        (
            observer.images[0].len(),
            observer.view_map((0..TAIL).chain(PADS)).rank()
        ),
        (full_rank, full_rank)
    );
    // The rank drops without tails, with short tails, without pads, and with one cell of a pad
    // missing.
    assert_eq!(observer.view_map(PADS).rank(), READINGS * PAD);
    assert_eq!(
        observer.view_map((0..opened_count - 1).chain(PADS)).rank(),
        full_rank - 1
    );
    assert_eq!(observer.view_map(0..TAIL).rank(), opened_count);
    assert_eq!(
        observer.view_map((0..TAIL).chain(PADS.skip(1))).rank(),
        full_rank - 1
    );
    // Leaves need no salt: the tails hide any `TAIL - 1` positions, whether adjacent or far apart.
    let tails = |first: usize| {
        Rows(
            (0..CELLS)
                .map(|cell| std::array::from_fn(|row| u32::from(cell == first + row).into()))
                .collect(),
        )
    };
    for stride in [1, 2, 64] {
        observer.challenges.positions = (0..TAIL - 1).map(|i| i * stride).collect();
        let leaves = [0, SYMBOLS].map(|first| observer.opened_leaves(&tails(first)));
        let images: Vec<Vec<M31>> = (0..TAIL)
            .map(|cell| {
                leaves[cell / SYMBOLS]
                    .iter()
                    .map(|leaf| leaf[cell % SYMBOLS])
                    .collect()
            })
            .collect();
        assert_eq!(LinearMap::new(&images).rank(), TAIL - 1);
    }
}

#[test]
fn a_simulated_view_is_accepted_and_is_a_real_view_for_two_witnesses() {
    let observer = Observer::new();
    let (statement, witness) = spend(7, ([0, 9 << 60], [4, 5 << 60]), false);
    let mut other_trace = witness.clone();
    other_trace.inputs[0].path.siblings = std::array::from_fn(|height| digest(8, height as u64));
    let (chip, trace) = checked_trace(&statement, &witness);
    let (_, other_trace) = checked_trace(&statement, &other_trace);
    assert!(trace != other_trace);
    let view = observer.simulated_view(&chip, 1);
    assert_eq!(check_values(&chip, &view.0, &observer.challenges), Ok(()));
    assert_eq!(
        check_symbols(&view.0.message, &view.1, &observer.challenges),
        Ok(())
    );
    for trace in [&trace, &other_trace] {
        assert!(observer.real_view(&chip, &observer.rows_for_view(&chip, trace, &view)) == view);
    }
    // Negative control: a trace that violates the circuit gives a different view, in the mask's
    // last value.
    let mut invalid_trace = trace;
    invalid_trace.0[LEFT][OWNER] += M31::from(1u32);
    let (head, _) =
        observer.real_view(&chip, &observer.rows_for_view(&chip, &invalid_trace, &view));
    assert_eq!(
        head.values
            .iter()
            .zip(&view.0.values)
            .position(|(a, b)| a != b),
        Some(head.values.len() - 1)
    );
}

#[test]
fn every_random_cell_changes_with_the_key_statement_or_witness() {
    let (statement, witness) = spend(7, ([0, 9], [4, 5]), false);
    let mut other_trace = witness.clone();
    other_trace.inputs[0].path.siblings[21] = digest(8, 0);
    let trace = checked_trace(&statement, &witness).1;
    let other_trace = checked_trace(&statement, &other_trace).1;
    let transcripts = [
        statement,
        Statement {
            context: 1u8.into(),
            ..statement
        },
    ]
    .map(|statement| SpendTranscript::new(&statement));
    let keys = [
        (1, 0, &trace),
        (2, 0, &trace),
        (1, 1, &trace),
        (1, 0, &other_trace),
    ]
    .map(|(key, i, trace)| mask_key(&[key; 32], &transcripts[i], trace));
    let is_random = |cell: usize, row: usize| {
        cell < TAIL
            || PADS.contains(&cell)
            || row >= ROWS
            || (row == 0 && ROUND_PADS.contains(&cell))
    };
    let all_cells = || (0..CELLS).flat_map(|cell| (0..SYMBOLS).map(move |row| (cell, row)));
    let first = Rows::new(&trace, &keys[0]);
    for key in &keys[1..] {
        let rows = Rows::new(&trace, key);
        assert!(
            all_cells().all(
                |(cell, row)| (rows.0[cell][row] != first.0[cell][row]) == is_random(cell, row)
            )
        );
    }
    let mut random_cells: Vec<M31> = all_cells()
        .filter(|&(cell, row)| is_random(cell, row))
        .map(|(cell, row)| first.0[cell][row])
        .collect();
    let count = random_cells.len();
    random_cells.sort_unstable();
    random_cells.dedup();
    assert!(
        random_cells.len() + 2 >= count,
        "random values must not be reused"
    );
}

/// If the observer knows all other cells, each value or symbol is one linear equation in one
/// secret.
#[test]
fn the_spend_key_leaks_without_pads_or_tails_but_not_with_them() {
    let observer = Observer::new();
    let (statement, witness) = spend(1, VALUES, false);
    let (chip, trace) = checked_trace(&statement, &witness);
    let masked = Rows::new(
        &trace,
        &mask_key(&[7; 32], &SpendTranscript::new(&statement), &trace),
    );
    assert!(
        observer.real_view(&chip, &masked).1 == observer.golden_view.1,
        "the rows must match those of the golden proof"
    );
    let zeroed = |mut rows: Rows, cells: Range<usize>| {
        rows.0[cells].fill([M31::default(); SYMBOLS]);
        rows
    };
    let without_pads = zeroed(masked.clone(), PADS);
    let without_both = zeroed(zeroed(masked, PADS), 0..TAIL);
    let mut known = without_both.clone();
    let secret_cell = column(0).start + OWNER;
    known.0[secret_cell][LEFT..LEFT + LANES].fill(M31::default());
    let expected = observer.real_view(&chip, &known);
    // Counts the coordinates of the view that reveal the key, separately for values and for
    // symbols.
    let count_leaks = |view: &View| {
        let leaks = |coordinate: &usize| {
            (0..LANES).all(|lane| {
                let [observed, known] = [view, &expected]
                    .map(|(head, leaves)| row_view(&head.values, leaves, LEFT + lane)[*coordinate]);
                let slope = observer.images[secret_cell][*coordinate];
                slope.0 != 0 && (observed - known) * slope.inverse() == witness.spend_key.0[lane]
            })
        };
        [0..READINGS * PAD, READINGS * PAD..observer.images[0].len()]
            .map(|coordinates| coordinates.filter(leaks).count())
    };
    // A reading is a linear functional under which a row's value is sent. Four readings depend on
    // that step: that of its own column group, and those of the Digest, Key and Limb links (the
    // wiring between steps). Each value has `PAD` coordinates.
    assert_eq!(
        count_leaks(&observer.real_view(&chip, &without_both)),
        [4 * PAD, observer.challenges.positions.len()]
    );
    assert_eq!(
        count_leaks(&observer.real_view(&chip, &without_pads)),
        [4 * PAD, 0]
    );
    assert_eq!(count_leaks(&observer.golden_view), [0, 0]);
}
