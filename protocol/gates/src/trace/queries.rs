//! Records step 5 of an opening. `protocol/src/verifier/opening/queries.rs` sorts the positions and
//! shares the nodes of their paths, but gates cannot depend on a challenge. So each position has its own
//! symbols and its own path here, even if it occurs twice, and the prover expands the proof's
//! multiproofs into those hints. Two paths to one root cannot disagree without a collision of Blake2s.

use super::{Traced, TracedDigest, Tracer};
use crate::Word;
use obelysk_protocol::field::mle::{eq_vector, inner};
use obelysk_protocol::field::{Element, M31, QM31, signed_ext};
use obelysk_protocol::transcript::{
    Digest, JOINT_PERSONAL, LEAF_PERSONAL, Machine, NODE_PERSONAL, Transcript,
};
use obelysk_protocol::verifier::code::CodeDomain;
use obelysk_protocol::verifier::joint::{TreeLayout, is_packed};
use obelysk_protocol::verifier::merkle::proof_nodes;
use obelysk_protocol::verifier::opening::{
    OpeningError, Queries, QueryMachine, STEP, TreeOpening, label,
};
use std::collections::BTreeMap;

/// The field element 1/2.
const HALF: M31 = M31::from_u32_unchecked(1 << 30);

/// A queried leaf of a tree.
#[derive(Clone, Copy)]
struct Position<'a, 't> {
    /// The bits of its index, the lowest first.
    bits: &'a [Traced<'t>],
    /// Their value, which only chooses hints.
    index: usize,
}

impl Position<'_, '_> {
    /// Returns the position of the block of `2^levels` leaves that holds this one.
    fn above(self, levels: usize) -> Self {
        Self {
            bits: &self.bits[levels..],
            index: self.index >> levels,
        }
    }
}

/// Returns the sorted, distinct indices at which a proof opens a tree.
fn distinct_indices(positions: &[Position<'_, '_>]) -> Vec<usize> {
    let mut indices: Vec<usize> = positions.iter().map(|position| position.index).collect();
    indices.sort_unstable();
    indices.dedup();
    indices
}

/// Returns the `width` symbols that a proof has for each position. Missing ones are 0, as when a key is
/// derived without a proof.
fn opened_symbols<T: Copy + Default>(
    opening: &TreeOpening<T>,
    positions: &[Position<'_, '_>],
    width: usize,
) -> Vec<Vec<T>> {
    let indices = distinct_indices(positions);
    let symbols_at = |position: &Position<'_, '_>| {
        let first = width * indices.partition_point(|&index| index < position.index);
        let symbol = |offset| opening.symbols.get(offset).copied().unwrap_or_default();
        (first..first + width).map(symbol).collect()
    };
    positions.iter().map(symbols_at).collect()
}

impl QueryMachine for Tracer<'_> {
    fn check_queries(
        transcript: &mut Transcript<Self>,
        queries: Queries<'_, Self>,
    ) -> Result<(), OpeningError> {
        let tracer = transcript.machine();
        let params = queries.params;
        let is_supported = params.salt == 0
            && params.tail == 0
            && queries.oracles.len() == queries.trees.len()
            && queries.layers.len() == queries.folding.roots.len();
        if !is_supported {
            return Err(OpeningError::Params);
        }
        let log_n = params.log_n() as usize;
        let words = transcript.draw_seed(label::QUERY).stream(params.queries);
        let bits: Vec<_> = words.iter().map(|&word| tracer.bits(word)).collect();
        let positions: Vec<_> = (words.iter().zip(&bits))
            .map(|(&word, bits)| Position {
                bits: &bits[..log_n],
                index: tracer.tape().peek_word(word) as usize % (1 << log_n),
            })
            .collect();
        let combined = tracer.open_oracles(queries, &positions)?;
        let folds = Folds {
            log_n: params.log_n(),
            alphas: &queries.folding.alphas,
            roots: &queries.folding.roots,
            layers: queries.layers,
            message: &queries.folding.message,
        };
        tracer.check_folds(&folds, &positions, combined);
        Ok(())
    }
}

/// The parts of [`Queries`] that lead from the combined word to the message.
struct Folds<'a, 't> {
    log_n: u32,
    alphas: &'a [Traced<'t>],
    roots: &'a [TracedDigest<'t>],
    layers: &'a [TreeOpening<QM31>],
    message: &'a [Traced<'t>],
}

/// The oracles of one tree that have been read so far.
struct OpenedTree<'t> {
    root: TracedDigest<'t>,
    /// The first oracle, whose opening has the tree's multiproof.
    first: usize,
    /// For each position, the words of its leaf.
    leaves: Vec<Vec<Word>>,
}

impl<'t> Tracer<'t> {
    /// Checks every oracle's symbols against its root, and returns the combined word at each position.
    fn open_oracles(
        self,
        queries: Queries<'_, Self>,
        positions: &[Position<'_, 't>],
    ) -> Result<Vec<Traced<'t>>, OpeningError> {
        let Queries { params, layout, .. } = queries;
        // A proof of gates has a tree for each oracle, and a layer group shares two among all of its own.
        let (personal, shares_trees) = match layout {
            TreeLayout::Separate => (LEAF_PERSONAL, false),
            _ => (JOINT_PERSONAL, true),
        };
        let zero = self.tape().constant_word(0);
        let mut trees: Vec<OpenedTree<'t>> = Vec::new();
        let mut all_symbols: Vec<Vec<Vec<Traced<'t>>>> = Vec::new();
        // Enc(G)[p] = sum_o eq(θ, o) sum_i c_{o,i} Enc(row_{o,i})[p], because the code is linear.
        let mut combined = vec![Traced::ZERO; positions.len()];
        let mut add = |query: usize, oracle: usize, symbols: &[Traced<'t>]| {
            let tree = &queries.trees[oracle];
            let row = inner(tree.coefficients, symbols);
            combined[query] = combined[query].plus_product(tree.weight, row);
        };
        // A symbol that is still unused where a section ends would have to be hashed twice more. The keys of
        // undivided steps fix the other order.
        let adds_at_once = self.tape().is_divisible();
        for (oracle, (weighted, opening)) in queries.trees.iter().zip(queries.oracles).enumerate() {
            let rows = weighted.coefficients.len();
            if let Some(first) = layout.earlier_pass(oracle) {
                let has_same_rows = queries.trees[..oracle].get(first).is_some_and(|earlier| {
                    earlier.root == weighted.root && earlier.coefficients.len() == rows
                });
                if !has_same_rows {
                    return Err(OpeningError::Claim { oracle });
                }
                if adds_at_once {
                    (0..positions.len())
                        .for_each(|query| add(query, oracle, &all_symbols[first][query]));
                }
                all_symbols.push(all_symbols[first].clone());
                continue;
            }
            let is_own_tree = |tree: &OpenedTree<'t>| shares_trees && tree.root == *weighted.root;
            let tree = trees.iter().position(is_own_tree).unwrap_or_else(|| {
                trees.push(OpenedTree {
                    root: *weighted.root,
                    first: oracle,
                    leaves: vec![Vec::new(); positions.len()],
                });
                trees.len() - 1
            });
            let opened = opened_symbols(opening, positions, rows);
            let mut own_symbols = Vec::new();
            for (values, leaf) in opened.into_iter().zip(&mut trees[tree].leaves) {
                // One gate makes a symbol and its word, so the hashed symbol is the combined one.
                let (symbols, words): (Vec<_>, Vec<_>) =
                    values.into_iter().map(|v| self.hint_base(v)).unzip();
                for part in layout.part_rows(params, oracle, rows) {
                    if !shares_trees {
                        leaf.extend(&words[part]);
                    } else if is_packed(params, part.len()) {
                        let padding = std::iter::repeat(&zero);
                        leaf.extend(words[part].iter().chain(padding).take(8));
                    } else {
                        leaf.extend(self.hash(LEAF_PERSONAL, &words[part]).words);
                    }
                }
                if adds_at_once {
                    add(own_symbols.len(), oracle, &symbols);
                }
                own_symbols.push(symbols);
            }
            all_symbols.push(own_symbols);
        }
        for tree in trees {
            let leaves = tree.leaves.iter().map(|words| self.hash(personal, words));
            let nodes = &queries.oracles[tree.first].nodes;
            self.check_paths(&tree.root, positions, leaves.collect(), nodes);
        }
        for query in (0..positions.len()).filter(|_| !adds_at_once) {
            for (oracle, symbols) in all_symbols.iter().enumerate() {
                add(query, oracle, &symbols[query]);
            }
        }
        Ok(combined)
    }

    /// Requires that each leaf is at its position under `root`. `nodes` is the proof's multiproof.
    fn check_paths(
        self,
        root: &TracedDigest<'t>,
        positions: &[Position<'_, 't>],
        mut current: Vec<TracedDigest<'t>>,
        nodes: &[Digest],
    ) {
        let depth = positions.first().map_or(0, |position| position.bits.len());
        let sent = proof_nodes(depth as u32, &distinct_indices(positions));
        let mut known: BTreeMap<(u32, usize), Digest> =
            sent.into_iter().zip(nodes.iter().copied()).collect();
        for level in 0..depth {
            // The multiproof leaves out the nodes that other paths compute.
            for (position, node) in positions.iter().zip(&current) {
                known.insert((level as u32, position.index >> level), node.peek());
            }
            for (position, node) in positions.iter().zip(&mut current) {
                let [left, right] = [0, 1].map(|side| {
                    let index = (position.index >> level & !1) + side;
                    let value = known.get(&(level as u32, index)).copied();
                    self.hint_digest(&value.unwrap_or_default()).words
                });
                // Both children are hints, and the position's bit says which of them is `node`.
                for ((left, right), own) in left.into_iter().zip(right).zip(node.words) {
                    let [left, right, own] = [left, right, own].map(|word| self.limbs(word));
                    self.require_product(position.bits[level], right - left, own - left);
                }
                *node = self.hash(NODE_PERSONAL, [left, right].as_flattened());
            }
        }
        for node in current {
            for (word, expected) in node.words.into_iter().zip(root.words) {
                self.tape().check_words(word, expected);
            }
        }
    }

    /// Follows every combined symbol through the committed words down to the message.
    fn check_folds(
        self,
        folding: &Folds<'_, 't>,
        positions: &[Position<'_, 't>],
        mut symbols: Vec<Traced<'t>>,
    ) {
        const FOLDS: usize = STEP as usize;
        let domain = CodeDomain::new(folding.log_n);
        let points: Vec<_> = positions
            .iter()
            .map(|position| BlockPoints::new(self, &domain, position.bits))
            .collect();
        let layers = folding.alphas.chunks(FOLDS).zip(folding.layers);
        for (layer, ((alphas, opening), root)) in layers.zip(folding.roots).enumerate() {
            let round = layer * FOLDS;
            let blocks: Vec<_> = positions.iter().map(|p| p.above(round + FOLDS)).collect();
            let opened = opened_symbols(opening, &blocks, 1 << FOLDS);
            let mut leaves = Vec::new();
            for (query, values) in opened.into_iter().enumerate() {
                let block: Vec<_> = values.into_iter().map(|v| self.hint(v)).collect();
                // The block must have the symbol computed so far, at the position's next bits.
                let selector = eq_vector(&positions[query].bits[round..][..FOLDS]);
                self.require(inner(&block, &selector), symbols[query]);
                let words: Vec<_> = block.iter().map(|&v| self.encode_extension(v)).collect();
                leaves.push(self.hash(LEAF_PERSONAL, words.as_flattened()));
                symbols[query] = points[query].fold_block(round, block, alphas);
            }
            self.check_paths(root, &blocks, leaves, &opening.nodes);
        }
        for (point, symbol) in points.iter().zip(symbols) {
            let encoded = point.encode(folding.alphas.len(), folding.message);
            self.require(encoded, symbol);
        }
    }
}

/// The circle points of one query. A point `(x, y)` is the element `x + i·y`, so that the group's
/// addition is one product. The formulas are those of [`CodeDomain`].
struct BlockPoints<'a, 't> {
    tracer: Tracer<'t>,
    domain: &'a CodeDomain,
    lowest_bit: Traced<'t>,
    /// Entry `k` is the point at the position whose bits up to `k` are cleared.
    cleared: Vec<Traced<'t>>,
}

/// Returns what an even position adds to the domain's first point.
fn offset<'t>(domain: &CodeDomain, position: usize) -> Traced<'t> {
    let element = |(x, y): (M31, M31)| QM31::from_u32_unchecked(x.0, y.0, 0, 0);
    // The point at position 1 is the inverse of the first.
    (element(domain.point(position)) * element(domain.point(1))).into()
}

/// Applies `π(x) = 2x² - 1` several times.
fn doubled(x: Traced<'_>, times: usize) -> Traced<'_> {
    (0..times).fold(x, |x, _| (-Traced::ONE).plus_product(x * M31(2), x))
}

impl<'a, 't> BlockPoints<'a, 't> {
    fn new(tracer: Tracer<'t>, domain: &'a CodeDomain, bits: &[Traced<'t>]) -> Self {
        let (x, y) = domain.point(0);
        let mut cleared = vec![QM31::from_u32_unchecked(x.0, y.0, 0, 0).into(); bits.len()];
        for k in (1..bits.len()).rev() {
            let step = Traced::ONE.plus_product(bits[k], offset(domain, 1 << k) - Traced::ONE);
            cleared[k - 1] = cleared[k] * step;
        }
        Self {
            tracer,
            domain,
            lowest_bit: bits[0],
            cleared,
        }
    }

    /// Records [`CodeDomain::fold_block`] for the query's block.
    fn fold_block(
        &self,
        first_round: usize,
        mut block: Vec<Traced<'t>>,
        alphas: &[Traced<'t>],
    ) -> Traced<'t> {
        let first_point = self.cleared[first_round + alphas.len() - 1];
        for (round, &alpha) in (first_round..).zip(alphas) {
            let fold = |(pair, &[p, n]): (usize, &[Traced<'t>; 2])| {
                let point = first_point * offset(self.domain, pair << (round + 1));
                let [x, y, ..] = self.tracer.coordinates(point);
                let twiddle = round.checked_sub(1).map_or(y, |times| doubled(x, times));
                let odd = (p - n) * self.tracer.inverse(twiddle);
                let even = p + n;
                even.plus_product(alpha, odd - even) * HALF
            };
            block = block.as_chunks().0.iter().enumerate().map(fold).collect();
        }
        block[0]
    }

    /// Records [`CodeDomain::encode_at`] for the query's position after `round` folds.
    fn encode(&self, round: usize, message: &[Traced<'t>]) -> Traced<'t> {
        let doublings = round.saturating_sub(1);
        let [x, y, ..] = self.tracer.coordinates(self.cleared[doublings]);
        // An odd position has the conjugate point. After a fold, only x is left.
        let sign = || Traced::ONE.plus_product(self.lowest_bit, signed_ext(-2).into());
        let circle_factor = (round == 0).then(|| y * sign());
        let line_factors = (doublings..).map(|times| doubled(x, times));
        let mut factors = circle_factor.into_iter().chain(line_factors);
        let mut coefficients = message.to_vec();
        while coefficients.len() > 1
            && let Some(factor) = factors.next()
        {
            let pairs = coefficients.as_chunks().0.iter();
            coefficients = pairs
                .map(|&[even, odd]| even.plus_product(odd, factor))
                .collect();
        }
        coefficients[0]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Tape;
    use obelysk_protocol::field::{ONE, ZERO, signed};
    use obelysk_protocol::transcript::{Blake2s, HashSuite};

    #[test]
    fn a_leaf_must_be_the_child_that_its_bit_names() {
        let children = [[1; 32], [9; 32]];
        let root = Blake2s::node(&children[0], &children[1]);
        // The prover's hints are always the true children, whatever the leaf and the bit are.
        let is_satisfied = |bit: i64, false_word: Option<usize>| {
            let mut leaf = children[0];
            false_word.inspect(|word| leaf[4 * word] -= 1);
            let tape = Tape::with_false_hints(false_word.map(|word| (word, signed(1))));
            let recording = Tracer::record(tape, |tracer| {
                let [root, leaf] = [root, leaf].map(|digest| tracer.constant_digest(&digest));
                let bits = &[signed_ext(bit).into()];
                let position = Position { bits, index: 0 };
                tracer.check_paths(&root, &[position], vec![leaf], &children[1..]);
                Ok(root)
            });
            recording.unwrap().failed_gate().is_none()
        };
        assert!(is_satisfied(0, None) && !is_satisfied(1, None));
        assert!((0..8).all(|word| !is_satisfied(0, Some(word))));
    }

    /// Returns whether the gates accept one query of a word that is folded once. The arguments are errors in
    /// the queried symbol, in the message, and in one word of the root.
    fn accepts_folds(in_symbol: QM31, in_message: QM31, in_root: Option<usize>) -> bool {
        const POSITION: usize = 5;
        const LOG_N: u32 = STEP + 1;
        let element = |i: u32| QM31::from_u32_unchecked(i * i + 3, 5 * i, 77, i);
        let block: Vec<QM31> = (0..1 << STEP).map(element).collect();
        let alphas: Vec<QM31> = (20..20 + STEP).map(element).collect();
        // A message of one element is its own encoding.
        let message = CodeDomain::new(LOG_N).fold_block(0, 0, &block, &alphas);
        let symbols = Vec::from_iter(block.iter().flat_map(|value| value.to_m31_array()));
        let sibling = [9; 32];
        let mut root = Blake2s::node(&Blake2s::leaf(&symbols), &sibling);
        in_root.inspect(|word| root[4 * word] ^= 1);
        let recording = Tracer::record(Tape::default(), |tracer| {
            let root = tracer.constant_digest(&root);
            let folds = Folds {
                log_n: LOG_N,
                alphas: &Vec::from_iter(alphas.iter().map(|&alpha| tracer.hint(alpha))),
                roots: &[root],
                message: &[tracer.hint(message + in_message)],
                layers: &[TreeOpening {
                    symbols: block.clone(),
                    nodes: vec![sibling],
                }],
            };
            let position = Position {
                bits: &tracer.hint_bits(POSITION as u32, LOG_N as usize),
                index: POSITION,
            };
            let symbol = tracer.hint(block[POSITION] + in_symbol);
            tracer.check_folds(&folds, &[position], vec![symbol]);
            Ok(root)
        });
        recording.unwrap().failed_gate().is_none()
    }

    #[test]
    fn a_query_fails_for_a_false_symbol_message_or_root_alone() {
        assert!(accepts_folds(ZERO, ZERO, None));
        assert!(!accepts_folds(ONE, ZERO, None));
        assert!(!accepts_folds(ZERO, ONE, None));
        assert!((0..8).all(|word| !accepts_folds(ZERO, ZERO, Some(word))));
    }

    #[test]
    fn folds_and_encodings_equal_those_of_the_domain_at_every_position() {
        const LOG_N: usize = 8;
        let domain = CodeDomain::new(LOG_N as u32);
        let element = |i: u32| QM31::from_u32_unchecked(i * i + 3, 5 * i, 77, i);
        let values: Vec<QM31> = (0..8).map(element).collect();
        let alphas: Vec<QM31> = (20..23).map(element).collect();
        let recording = Tracer::record(Tape::default(), |tracer| {
            let hints = |values: &[QM31]| values.iter().map(|&v| tracer.hint(v)).collect();
            let (block, challenges): (Vec<_>, Vec<_>) = (hints(&values), hints(&alphas));
            for position in 0..1 << LOG_N {
                let bits = tracer.hint_bits(position as u32, LOG_N);
                let points = BlockPoints::new(tracer, &domain, &bits);
                for round in [0, 3] {
                    let folded =
                        domain.fold_block(round as u32, position >> (round + 3), &values, &alphas);
                    let recorded = points.fold_block(round, block.clone(), &challenges);
                    tracer.require(recorded, folded.into());
                    let encoded = domain.encode_at(round as u32, position >> round, &values);
                    tracer.require(points.encode(round, &block), encoded.into());
                }
            }
            Ok(tracer.constant_digest(&[0; 32]))
        });
        assert_eq!(recording.unwrap().failed_gate(), None);
    }
}
