//! Forges the weights of indexed scores, their histogram and their trees.

use super::fixture::{FINE_MODEL, MODEL, error, verdict};
use super::forger::{ForgedLink, Parent, ScoreCheat, Witness};
use super::states::parent_of;
use crate::continued::{prove, random_ids, state_of};
use crate::joint::JointModel;
use obelysk_protocol::circuit::continued::{Answer, PAGE_TOKENS};
use obelysk_protocol::circuit::int16::{EXP_LOG, MASKED_INDEX, Mass};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::circuit::segment::Coord;
use obelysk_protocol::field::{FieldExpOps, M31, ONE, QM31, ZERO, signed};
use obelysk_protocol::verifier::opening::OpeningError;
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::{Rejection, VerifyError, VerifyOptions, verify};
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::kernels::indices::{IndexKernels, WeightedColumns};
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
const FIRST_PAGE_SCORES: &str = "score.0.4.0.sum";
/// The bits that the toy drops from a score.
const SCORE_SHIFT: u32 = 9;
const FINAL_SUMCHECK: VerifyError = VerifyError::FinalClaim("constraints, lookups and relations");
const WEIGHTS: VerifyError = VerifyError::FinalClaim("attention weights");

static HISTORY: LazyLock<Vec<u32>> = LazyLock::new(|| random_ids(INHERITED, 1));
static PARENT: LazyLock<Parent> = LazyLock::new(|| parent_of(&MODEL, &HISTORY));
static WITNESS: LazyLock<Witness> = LazyLock::new(|| step_after(&MODEL, &PARENT));

fn step_after(model: &'static JointModel, parent: &Parent) -> Witness {
    let prompt = [HISTORY.clone(), random_ids(NEW, 2)].concat();
    let answer = Answer::new(&prompt, &[0], None, SequenceLists::default()).unwrap();
    let statement = answer.link(INHERITED..prompt.len());
    Witness::of_model(model, statement, &parent.layers).with_own_tokens(&parent.layers)
}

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
    /// Both trees have errors, in every block whose number is a multiple of this. They cancel unless
    /// each tree has a weight of its own.
    OppositeTrees(usize),
    Histogram,
    /// The histogram, with a row without entries changed so that its poles are right at this beta.
    HistogramFor(QM31),
    /// Claims, histogram and trees are true sums, but with another first coordinate than the verifier's.
    OtherPoint,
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
    /// The number of trees whose claims it has made.
    claimed_trees: Cell<usize>,
}

/// Returns the coordinate that [`Lie::OtherPoint`] uses in place of `z`, and the factor that keeps the
/// weight of leaf 0.
fn other_coordinate(z: QM31) -> (QM31, QM31) {
    let other = z + ONE;
    (other, (ONE - z) / (ONE - other))
}

impl LyingKernels {
    fn new(lie: Lie, [honest, forged]: [Vec<M31>; 2]) -> Self {
        let simd = Simd::default();
        Self {
            forged: simd.column(&forged),
            simd,
            lie,
            honest,
            forged_histogram: RefCell::default(),
            beta: Cell::new(ZERO),
            claimed_trees: Cell::new(0),
        }
    }

    fn prove(&self, witness: &Witness) -> ForgedLink {
        let cheat = ScoreCheat {
            kernels: self,
            ..ScoreCheat::default()
        };
        witness.prove_with(Some(&PARENT), cheat)
    }

    fn forge(lie: Lie) -> ForgedLink {
        Self::new(lie, exchanged_weights()).prove(&WITNESS)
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
        let largest = self.simd.largest_index(&self.columns(columns, true));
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
        let tree = self.claimed_trees.replace(self.claimed_trees.get() + 1);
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
            Lie::OppositeTrees(step) => {
                // With alternating signs, each query's sum stays true, and the claim's error does not
                // depend on the number of keys.
                for block in blocks.iter_mut().step_by(step) {
                    let mut before = self.simd.to_host(&block[1]);
                    for (key, sum) in before.iter_mut().enumerate() {
                        *sum += [ONE, -ONE][(tree + key) % 2];
                    }
                    block[1] = self.simd.ext(before);
                }
            }
            Lie::OtherPoint => {
                let Coord::Rho(first) = point[0] else {
                    unreachable!("a point begins with its queries");
                };
                let mut points = points.clone();
                let (other, scale) = other_coordinate(points.rho[first]);
                points.rho[first] = other;
                blocks = self.simd.entry_vectors(columns, mass, point, &points)?;
                for vector in blocks.iter_mut().flatten() {
                    let sums = self.simd.to_host(vector).into_iter();
                    *vector = self.simd.ext(sums.map(|sum| sum * scale).collect());
                }
            }
            _ => blocks = vectors(true)?,
        }
        Ok(blocks)
    }

    fn add_to_histogram(&self, trees: &[WeightedColumns<'_, Column>], out: &mut [QM31]) {
        let add = |is_forged, rows: &mut [QM31]| {
            for tree in trees {
                let (mut point, mut factor) = (tree.point.to_vec(), tree.factor);
                if self.lie == Lie::OtherPoint {
                    let (other, scale) = other_coordinate(point[0]);
                    point[0] = other;
                    factor *= scale;
                }
                let tree = WeightedColumns {
                    columns: self.columns(&tree.columns, is_forged),
                    point: &point,
                    factor,
                };
                self.simd.add_to_histogram(&[tree], rows);
            }
        };
        let forged = &mut *self.forged_histogram.borrow_mut();
        forged.resize(out.len(), ZERO);
        add(true, forged);
        let is_forged = matches!(self.lie, Lie::Histogram | Lie::HistogramFor(_) | Lie::Trees);
        add(is_forged, out);
        if let Lie::HistogramFor(beta) = self.lie {
            let [mut true_rows, mut false_rows] = [0, 1].map(|_| vec![ZERO; out.len()]);
            add(false, &mut true_rows);
            add(true, &mut false_rows);
            let pole = |x: usize| beta - signed(x as i64);
            let last = out.len() - 1;
            for x in (0..last).filter(|&x| true_rows[x] != false_rows[x]) {
                out[last] += (true_rows[x] - false_rows[x]) * pole(last) / pole(x);
            }
        }
    }

    fn weighted_tree(&self, columns: &[&Column], beta: QM31, weights: &[QM31]) -> Vec<Fractions> {
        self.beta.set(beta);
        let mut columns = self.columns(columns, self.lie == Lie::Trees);
        columns.truncate(columns.len() - usize::from(self.lie == Lie::MissingBlock));
        let mut weights = weights.to_vec();
        if self.lie == Lie::OtherPoint {
            // An odd weight is z / (1 - z).
            let (other, _) = other_coordinate(weights[0] / (ONE + weights[0]));
            weights[0] = other / (ONE - other);
        }
        self.simd.weighted_tree(&columns, beta, &weights)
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
#[ignore = "slow"]
fn a_forger_that_does_not_cheat_writes_the_provers_bytes() {
    let honest = WITNESS.prove(Some(&PARENT));
    let verdict = verdict(&honest.bytes, &[&PARENT.checkpoint]).unwrap();
    let (prompt, completion) = verdict.accepted().ids.split_at(INHERITED + NEW);
    let answer = Answer::new(prompt, completion, None, SequenceLists::default()).unwrap();
    let parent = state_of(&MODEL, &HISTORY);
    assert!(prove(&MODEL, &answer, Some(&parent), &[INHERITED]).proof == honest.bytes);
}

#[test]
#[ignore = "slow"]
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

/// Every equation of the circuit holds, so only delta stops this forgery.
#[test]
fn errors_must_not_cancel_between_trees() {
    let [pages, own] = &WITNESS.indexed_scores().trees[..] else {
        panic!("the pages and the own blocks have one tree each");
    };
    // These blocks have the same total weight in both trees, whatever gamma is.
    let step = 1 << pages.blocks_log().min(own.blocks_log());
    let forged = LyingKernels::forge(Lie::OppositeTrees(step));
    assert_eq!(error_in_first_layer(&forged), WEIGHTS);
}

/// The second proof would be accepted if beta did not depend on the histogram.
#[test]
#[ignore = "slow"]
fn a_histogram_cannot_hide_a_false_claim_at_an_expected_beta() {
    let rehearsal = LyingKernels::new(Lie::Histogram, exchanged_weights());
    rehearsal.prove(&WITNESS);
    let forged = LyingKernels::forge(Lie::HistogramFor(rehearsal.beta.get()));
    assert_eq!(error_in_first_layer(&forged), WEIGHTS);
}

/// The sums balance, so only the leaves show which weights the tree has used.
#[test]
fn a_tree_must_have_the_verifiers_odd_weights() {
    let expected = VerifyError::FinalClaim("numerators of the scores");
    let forged = LyingKernels::forge(Lie::OtherPoint);
    assert_eq!(error_in_first_layer(&forged), expected);
}

/// The sums balance here too.
#[test]
fn a_fine_layer_must_not_have_standard_weights() {
    let parent = parent_of(&FINE_MODEL, &HISTORY);
    let cheat = ScoreCheat {
        mass: Some(Mass::Standard),
        ..ScoreCheat::default()
    };
    let forged = step_after(&FINE_MODEL, &parent).prove_with(Some(&parent), cheat);
    let options = VerifyOptions::any_statement().checkpoint(&parent.checkpoint);
    match verify(&FINE_MODEL.registered, &forged.bytes, &options).map(drop) {
        Err(Rejection::Proof(VerifyError::Segment { index: 1, source })) => {
            let expected = VerifyError::FinalClaim("denominators of the histogram");
            assert_eq!(*source, expected);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
#[ignore = "slow"]
fn an_index_outside_the_table_cannot_count_as_one_inside() {
    for (index, counted_as) in [(-1, 0), ((1 << EXP_LOG) + 5, 5)] {
        let mut witness = WITNESS.clone();
        let indices = witness.column(0, FIRST_PAGE);
        let decrease = indices[0] - signed(index);
        indices[0] = signed(index);
        let committed = indices.to_vec();
        let mut counted = committed.clone();
        counted[0] = signed(counted_as);
        // The score follows, so that the remainder passes its range check.
        witness.column(0, FIRST_PAGE_SCORES)[0] += decrease * signed(1 << SCORE_SHIFT);
        let forged = LyingKernels::new(Lie::Histogram, [committed, counted]).prove(&witness);
        assert_eq!(error_in_first_layer(&forged), WEIGHTS, "{index}");
    }
}

#[test]
#[ignore = "slow"]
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
#[ignore = "slow"]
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
    // 2^31 is 1. So this lowers the remainder by 1, and passes the range
    // check. A near key would lose its weight that way. A far one keeps every equation true.
    let mut witness = WITNESS.clone();
    let indices = witness.column(0, FIRST_PAGE);
    let far = indices.iter_mut().find(|index| index.0 > 1 << EXP_LOG);
    *far.unwrap() += signed(1 << (31 - SCORE_SHIFT));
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
#[ignore = "slow"]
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

    // The nonce is for one root. The histogram's size directly precedes it.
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
    oversized[root_at - 4] = 29 - SCORE_SHIFT as u8 + 1;
    let rejection = error(&oversized, &[&PARENT.checkpoint]);
    assert!(
        rejection
            .to_string()
            .contains("count 21 exceeds the bound 20"),
        "{rejection}"
    );
}

#[test]
#[ignore = "slow"]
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
#[ignore = "slow"]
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
