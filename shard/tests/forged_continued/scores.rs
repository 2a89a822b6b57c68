//! Forges the weights of indexed scores, their histogram and their trees.

use super::fixture::{MODEL, error, verdict};
use super::forger::{ForgedLink, Parent, ScoreCheat, Witness};
use super::states::parent_of;
use crate::continued::{prove, random_ids, state_of};
use obelysk_protocol::circuit::continued::{Answer, PAGE_TOKENS};
use obelysk_protocol::circuit::int16::{EXP_LOG, MASKED_INDEX, Mass};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::circuit::segment::Coord;
use obelysk_protocol::field::{FieldExpOps, M31, ONE, QM31, ZERO, signed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::opening::OpeningError;
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::kernels::indices::IndexKernels;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::simd::{Column, Fractions, Simd, SimdExt};
use std::cell::{Cell, RefCell};
use std::sync::LazyLock;

/// With two heads, a step has just enough scores. Its last inherited page is partly masked.
const INHERITED: usize = 3900;
const NEW: usize = 256;
const QUERIES: usize = 64;
/// The scores of the first queries and the first page, which follows the four own blocks.
const FIRST_PAGE: &str = "score.0.4.0.index";
const FINAL_SUMCHECK: VerifyError = VerifyError::FinalClaim("constraints, lookups and relations");
const WEIGHTS: VerifyError = VerifyError::FinalClaim("attention weights");

static HISTORY: LazyLock<Vec<u32>> = LazyLock::new(|| random_ids(INHERITED, 1));
static PARENT: LazyLock<Parent> = LazyLock::new(|| parent_of(&MODEL, &HISTORY));
static WITNESS: LazyLock<Witness> = LazyLock::new(|| {
    let prompt = [HISTORY.clone(), random_ids(NEW, 2)].concat();
    let answer = Answer::new(&prompt, &[0], None, SequenceLists::default()).unwrap();
    Witness::generating(answer.link(INHERITED..prompt.len()), &PARENT.layers)
});

/// Returns the error for which the first layer's span rejects a link.
#[track_caller]
fn error_in_first_layer(link: &ForgedLink) -> VerifyError {
    match error(&link.bytes, &[&PARENT.checkpoint]) {
        VerifyError::Segment { index: 1, source } => *source,
        other => panic!("{other}"),
    }
}

/// Returns the first page's indices, and a copy in which one query's weights for two keys of the same
/// token are exchanged. Those have the same values in the first layer, so every equation of the circuit
/// holds for the copy's weights too.
fn exchanged_weights() -> [Vec<M31>; 2] {
    let honest = WITNESS.clone().column(0, FIRST_PAGE).to_vec();
    let [weights, _] = Mass::Standard.exponentials();
    let weight = |cell: usize| weights.get(honest[cell].0 as usize).copied().unwrap_or(0);
    let heaviest = (0..honest.len()).max_by_key(|&cell| weight(cell)).unwrap();
    let twins = (0..PAGE_TOKENS).filter(|&key| HISTORY[key] == HISTORY[heaviest / QUERIES]);
    let mut twins = twins.map(|key| key * QUERIES + heaviest % QUERIES);
    let lighter = twins.find(|&cell| weight(cell) < weight(heaviest)).unwrap();
    let mut forged = honest.clone();
    forged.swap(heaviest, lighter);
    [honest, forged]
}

/// The last step in which a forger goes along with its false weights.
#[derive(Clone, Copy, PartialEq)]
enum Lie {
    Claims,
    /// The claim on one entry: 0 for `E(index)`, and 1 for `E(index - 1)`.
    Entry(usize),
    /// Two blocks of the same queries have opposite errors, so their sum is true.
    OppositeClaims,
    Histogram,
    /// The histogram and the trees of scores.
    Trees,
    /// It commits to the true histogram, and changes a numerator of its tree so that the sums agree.
    TableNumerator,
    /// Likewise for a denominator.
    TableDenominator,
    /// Its weights are true, but it gives the histogram too few rows.
    ShortHistogram,
    /// Its weights are true, and the histogram has twice the rows that they need.
    LongHistogram,
    /// Its weights are true, but each tree lacks its last block.
    MissingBlock,
}

/// Kernels that read a forged copy in place of one column.
struct LyingKernels {
    simd: Simd,
    lie: Lie,
    honest: Vec<M31>,
    forged: Column,
    /// The histogram of the forged copy.
    forged_histogram: RefCell<Vec<QM31>>,
    beta: Cell<QM31>,
}

impl LyingKernels {
    fn forge(lie: Lie) -> ForgedLink {
        let simd = Simd::default();
        let [honest, forged] = exchanged_weights();
        let kernels = Self {
            forged: simd.column(&forged),
            simd,
            lie,
            honest,
            forged_histogram: RefCell::default(),
            beta: Cell::new(ZERO),
        };
        let cheat = ScoreCheat {
            kernels: &kernels,
            ..ScoreCheat::default()
        };
        WITNESS.prove_with(Some(&PARENT), cheat)
    }

    fn columns<'a>(&'a self, columns: &[&'a Column], is_forged: bool) -> Vec<&'a Column> {
        let is_replaced = |it: &Column| is_forged && self.simd.in_memory(it) == Some(&self.honest);
        let read = |&column: &&'a Column| {
            if is_replaced(column) {
                &self.forged
            } else {
                column
            }
        };
        columns.iter().map(read).collect()
    }
}

impl IndexKernels<Simd> for LyingKernels {
    fn largest_index(&self, columns: &[&Column]) -> u32 {
        let largest = self.simd.largest_index(columns);
        match self.lie {
            Lie::ShortHistogram => largest / 2,
            Lie::LongHistogram => largest * 2,
            _ => largest,
        }
    }

    fn entry_vectors(
        &self,
        columns: &[&Column],
        mass: Mass,
        point: &[Coord],
        points: &Points,
    ) -> Result<Vec<[SimdExt; 2]>, VerifyError> {
        let vectors = |is_forged| {
            (self.simd).entry_vectors(&self.columns(columns, is_forged), mass, point, points)
        };
        let mut blocks = vectors(false)?;
        match self.lie {
            Lie::ShortHistogram | Lie::LongHistogram | Lie::MissingBlock => {}
            Lie::Entry(entry) => {
                for (block, mut forged) in blocks.iter_mut().zip(vectors(true)?) {
                    std::mem::swap(&mut block[entry], &mut forged[entry]);
                }
            }
            Lie::OppositeClaims => {
                for (block, error) in blocks.iter_mut().zip([ONE, -ONE]) {
                    let mut before = self.simd.to_host(&block[1]);
                    before[0] += error;
                    block[1] = self.simd.ext(before);
                }
            }
            _ => blocks = vectors(true)?,
        }
        Ok(blocks)
    }

    fn add_to_histogram(
        &self,
        columns: &[&Column],
        point: &[QM31],
        factor: QM31,
        out: &mut [QM31],
    ) {
        let forged = &mut *self.forged_histogram.borrow_mut();
        forged.resize(out.len(), ZERO);
        let is_forged = matches!(self.lie, Lie::Histogram | Lie::Trees);
        for (is_forged, rows) in [(true, &mut forged[..]), (is_forged, out)] {
            (self.simd).add_to_histogram(&self.columns(columns, is_forged), point, factor, rows);
        }
    }

    fn weighted_tree(&self, columns: &[&Column], beta: QM31, weights: &[QM31]) -> Vec<Fractions> {
        self.beta.set(beta);
        let mut columns = self.columns(columns, self.lie == Lie::Trees);
        columns.truncate(columns.len() - usize::from(self.lie == Lie::MissingBlock));
        self.simd.weighted_tree(&columns, beta, weights)
    }

    fn fractions(&self, numerators: &[QM31], denominators: &[QM31]) -> Fractions {
        // The false claims add this much to the side of the scores.
        let forged = self.forged_histogram.borrow();
        let changed = (0..numerators.len()).filter(|&x| forged[x] != numerators[x]);
        let excess = changed.fold(ZERO, |sum, x| {
            let pole = self.beta.get() - signed(x as i64);
            sum + (forged[x] - numerators[x]) * (denominators[x].inverse() - pole.inverse())
        });
        let (mut numerators, mut denominators) = (numerators.to_vec(), denominators.to_vec());
        let row = MASKED_INDEX as usize;
        let (numerator, denominator) = (numerators[row], denominators[row]);
        match self.lie {
            Lie::TableNumerator => numerators[row] += excess * denominator,
            Lie::TableDenominator => {
                denominators[row] = numerator / (numerator / denominator + excess)
            }
            _ => {}
        }
        self.simd.fractions(&numerators, &denominators)
    }
}

#[test]
fn a_forger_that_does_not_cheat_writes_the_provers_bytes() {
    let honest = WITNESS.prove(Some(&PARENT));
    let verdict = verdict(&honest.bytes, &[&PARENT.checkpoint]).unwrap();
    let (prompt, completion) = verdict.accepted().ids.split_at(INHERITED + NEW);
    let answer = Answer::new(prompt, completion, None, SequenceLists::default()).unwrap();
    let parent = state_of(&MODEL, &HISTORY);
    assert!(prove(&MODEL, &answer, Some(&parent), &[INHERITED]).proof == honest.bytes);
}

#[test]
fn false_weights_contradict_the_histogram_or_the_indices() {
    for (lie, expected) in [
        (Lie::Claims, WEIGHTS),
        (Lie::Entry(0), WEIGHTS),
        (Lie::Entry(1), WEIGHTS),
        (Lie::OppositeClaims, WEIGHTS),
        (Lie::Histogram, WEIGHTS),
        (Lie::Trees, FINAL_SUMCHECK),
    ] {
        assert_eq!(error_in_first_layer(&LyingKernels::forge(lie)), expected);
    }
}

#[test]
fn the_histograms_tree_must_have_the_committed_rows_and_the_public_denominators() {
    let forged = LyingKernels::forge(Lie::TableNumerator);
    let expected = VerifyError::Opening(OpeningError::Joint.to_string());
    assert_eq!(error(&forged.bytes, &[&PARENT.checkpoint]), expected);
    let expected = VerifyError::FinalClaim("denominators of the histogram");
    assert_eq!(
        error_in_first_layer(&LyingKernels::forge(Lie::TableDenominator)),
        expected
    );
}

#[test]
fn every_index_must_be_a_leaf_and_a_row_of_the_histogram() {
    assert_eq!(
        error_in_first_layer(&LyingKernels::forge(Lie::ShortHistogram)),
        WEIGHTS
    );
    let expected = VerifyError::FinalClaim("numerators of the scores");
    assert_eq!(
        error_in_first_layer(&LyingKernels::forge(Lie::MissingBlock)),
        expected
    );
}

#[test]
fn a_longer_histogram_changes_only_the_bytes() {
    let [honest, longer] = [
        WITNESS.prove(Some(&PARENT)),
        LyingKernels::forge(Lie::LongHistogram),
    ];
    assert!(honest.bytes != longer.bytes);
    let verdict = verdict(&longer.bytes, &[&PARENT.checkpoint]).unwrap();
    assert_eq!(
        verdict.checkpoint().unwrap().id(),
        honest.state.checkpoint.id()
    );
}

#[test]
fn an_index_must_not_wrap_around_the_field() {
    // The toy's score shift is 9, and 2^31 is 1. So this lowers the remainder by 1, and passes the range
    // check. A near key would lose its weight that way. A far one keeps every equation true.
    let mut witness = WITNESS.clone();
    let indices = witness.column(0, FIRST_PAGE);
    let far = indices.iter_mut().find(|index| index.0 > 1 << EXP_LOG);
    *far.unwrap() += signed(1 << (31 - 9));
    assert_eq!(error_in_first_layer(&witness.prove(Some(&PARENT))), WEIGHTS);
}

#[test]
fn the_trees_must_have_their_depths_and_true_sums() {
    let tampered = |tamper| {
        let cheat = ScoreCheat {
            tamper,
            ..ScoreCheat::default()
        };
        error_in_first_layer(&WITNESS.prove_with(Some(&PARENT), cheat))
    };
    let too_short = tampered(|proof| {
        proof.oracle.index_log = EXP_LOG as u8 - 1;
        proof.trees.last_mut().unwrap().truncate(EXP_LOG - 1);
    });
    assert!(
        too_short.to_string().contains("invalid size"),
        "{too_short}"
    );
    // A root of 0/0 would equal every sum.
    let no_root = tampered(|proof| proof.trees[0][0].mask = [ZERO; 4]);
    let expected = VerifyError::FinalClaim("fractions of the scores");
    assert_eq!(no_root, expected);
    let false_sum = tampered(|proof| proof.trees[0][0].mask[1] += ONE);
    assert_eq!(false_sum, expected);
}

#[test]
fn the_histogram_must_be_committed_and_ground_before_its_challenges() {
    let lazy = ScoreCheat {
        grinds: false,
        ..ScoreCheat::default()
    };
    let expected = VerifyError::Grinding("the histogram's challenges");
    assert_eq!(
        error_in_first_layer(&WITNESS.prove_with(Some(&PARENT), lazy)),
        expected
    );

    // Another tree's root does not make the histogram a part of that tree.
    let root = PARENT.checkpoint.state_roots()[0];
    let uncommitted = ScoreCheat {
        root: Some(root),
        ..ScoreCheat::default()
    };
    let forged = WITNESS.prove_with(Some(&PARENT), uncommitted);
    // Two oracles of the embedding, and the layer's weights, values and two states precede it.
    let rejection = error(&forged.bytes, &[&PARENT.checkpoint]);
    assert!(
        matches!(&rejection, VerifyError::Opening(it) if it.starts_with("oracle 6")),
        "{rejection}"
    );

    // The nonce is for one root. The histogram's size directly precedes it, and the toy's score shift is 9.
    let root_at = forged
        .bytes
        .windows(32)
        .position(|bytes| bytes == root)
        .unwrap();
    let mut chosen_later = forged.bytes.clone();
    chosen_later[root_at] ^= 1;
    let rejection = error(&chosen_later, &[&PARENT.checkpoint]);
    assert!(
        rejection.to_string().contains("the histogram's challenges"),
        "{rejection}"
    );
    let mut oversized = forged.bytes;
    oversized[root_at - 4] = 29 - 9 + 1;
    let rejection = error(&oversized, &[&PARENT.checkpoint]);
    assert!(
        rejection
            .to_string()
            .contains("count 21 exceeds the bound 20"),
        "{rejection}"
    );
}

#[test]
fn an_index_must_follow_from_its_score() {
    // A far key keeps the weight 0, so only its range check fails.
    for block in [FIRST_PAGE, "score.0.0.0.index"] {
        let mut witness = WITNESS.counted();
        let indices = witness.column(0, block);
        let far = indices.iter_mut().find(|index| index.0 > 1 << EXP_LOG);
        *far.unwrap() -= signed(1);
        let rejection = error_in_first_layer(&witness.prove(Some(&PARENT)));
        assert_eq!(rejection, VerifyError::Lookups, "{block}");
    }
}

#[test]
fn a_masked_index_and_both_slacks_have_one_value() {
    let masked_key = INHERITED % PAGE_TOKENS;
    for (name, cell) in [
        ("score.0.11.0.index", masked_key * QUERIES),
        ("mass.0.below", 0),
        ("mass.0.above", 0),
    ] {
        let mut witness = WITNESS.clone();
        witness.column(0, name)[cell] += signed(1);
        assert_eq!(
            error_in_first_layer(&witness.prove(Some(&PARENT))),
            FINAL_SUMCHECK,
            "{name}"
        );
    }
}
