//! Repeats single steps of the verifier, so that tests can measure the gas cost of each step.
//!
//! Every entry point runs one kind of step in a loop, so two calls with different lengths differ
//! only in the number of these steps.

#[starknet::interface]
pub trait IPrices<T> {
    /// Receives calldata and does nothing with it.
    fn nothing(self: @T, data: Span<felt252>);
    /// Unpacks felts into two extension elements each.
    fn unpack(self: @T, data: Span<felt252>);
    /// Hashes felts as one list.
    fn hash(self: @T, data: Span<felt252>);
    /// Multiplies extension elements.
    fn products(self: @T, n: u32);
    /// Absorbs a felt into a transcript `n` times.
    fn absorbs(self: @T, n: u32);
    /// Draws challenges.
    fn draws(self: @T, n: u32);
    /// Checks grinding nonces.
    fn grinds(self: @T, n: u32);
    /// Runs sumcheck rounds of degree 2, which take one felt each.
    fn rounds_two(self: @T, data: Span<felt252>);
    /// Runs sumcheck rounds of degree 3, which take three elements each.
    fn rounds_three(self: @T, data: Span<felt252>);
    /// Opens two leaves, the first and the last, in a tree of this depth.
    fn paths(self: @T, root: felt252, depth: u32, nodes: Span<felt252>);
    /// Opens all leaves of a tree with `symbols` symbols per leaf, and combines the symbols.
    fn leaves(self: @T, root: felt252, depth: u32, symbols: u32, data: Span<felt252>);
    /// Folds blocks of eight adjacent symbols.
    fn folds(self: @T, n: u32);
}

#[starknet::contract]
mod Prices {
    use core::poseidon::poseidon_hash_span;
    use obelysk_bounded::{Counting, range};
    use obelysk_verifier::field::{QM31, one, unpack2};
    use obelysk_verifier::merkle;
    use obelysk_verifier::opening::code::fold_blocks;
    use obelysk_verifier::opening::packed::{pack_words, unpack_many};
    use obelysk_verifier::opening::rows::rounds;
    use obelysk_verifier::opening::shape::row_vars;
    use obelysk_verifier::opening::state::Opening;
    use obelysk_verifier::opening::trees::tree;
    use obelysk_verifier::stream::StreamTrait;
    use obelysk_verifier::sumcheck::rounds3;
    use obelysk_verifier::transcript::{TranscriptTrait, pack, power};

    #[storage]
    struct Storage {}

    #[abi(embed_v0)]
    impl PricesImpl of super::IPrices<ContractState> {
        fn nothing(self: @ContractState, data: Span<felt252>) {}

        fn unpack(self: @ContractState, data: Span<felt252>) {
            unpack_many(data, 2 * data.len());
        }

        fn hash(self: @ContractState, data: Span<felt252>) {
            poseidon_hash_span(data);
        }

        fn products(self: @ContractState, n: u32) {
            let (a, mut b) = (element(), element());
            let mut turns = range(0, n);
            while let Some(_) = turns.step() {
                b = a * b;
            }
        }

        fn absorbs(self: @ContractState, n: u32) {
            let mut t = TranscriptTrait::new('prices');
            let mut turns = range(0, n);
            while let Some(_) = turns.step() {
                t.absorb_one('absorb', 2, 1);
            }
        }

        fn draws(self: @ContractState, n: u32) {
            let mut t = TranscriptTrait::new('prices');
            let mut turns = range(0, n);
            while let Some(_) = turns.step() {
                t.draw('draw');
            }
        }

        fn grinds(self: @ContractState, n: u32) {
            let mut t = TranscriptTrait::new('prices');
            let mut turns = range(0, n);
            while let Some(_) = turns.step() {
                t.accept_pow(0, 1);
            }
        }

        fn rounds_two(self: @ContractState, data: Span<felt252>) {
            let (mut t, mut point, mut rest) = (TranscriptTrait::new('prices'), array![], data);
            rounds(ref t, one(), data.len(), None, 'absorb', 'draw', ref rest, ref point);
        }

        fn rounds_three(self: @ContractState, data: Span<felt252>) {
            let (mut t, mut stream) = (TranscriptTrait::new('prices'), StreamTrait::new(data));
            rounds3(ref t, 'round', ref stream, 2 * data.len() / 3, one());
        }

        fn paths(self: @ContractState, root: felt252, depth: u32, nodes: Span<felt252>) {
            let mut nodes = nodes;
            merkle::verify(root, depth, [0, power(depth) - 1].span(), [1, 1].span(), ref nodes);
        }

        fn leaves(self: @ContractState, root: felt252, depth: u32, symbols: u32, data: Span<felt252>) {
            let (mut positions, mut values, mut shares) = (array![], array![], array![]);
            let mut each_position = range(0, power(depth));
            while let Some(position) = each_position.step() {
                positions.append(position);
                values.append(element());
            }
            // Encode one tree for the opening's state: its root, its numbers of rows, oracles and
            // opened positions, and then `shares`, which is the oracle's weight followed by its row
            // challenges.
            let mut turns = range(0, row_vars(symbols) + 1);
            while let Some(_) = turns.step() {
                shares.append(element());
            }
            let mut trees = array![root];
            pack_words(ref trees, [symbols, 1, 0].span());
            trees.append_span(pack(shares.span()).span());
            let mut data = data;
            let mut o = Opening {
                log_n: depth,
                layer: 0,
                positions: positions.span(),
                symbols: values.span(),
                roots: [].span(),
                alphas: [].span(),
                message: [].span(),
                n_trees: 1,
                trees: trees.span(),
            };
            tree(ref o, 0, ref data);
        }

        fn folds(self: @ContractState, n: u32) {
            let (mut blocks, mut values) = (array![], array![]);
            let mut each_block = range(0, n);
            while let Some(block) = each_block.step() {
                blocks.append(block);
                let mut turns = range(0, 8);
                while let Some(_) = turns.step() {
                    values.append(element());
                }
            }
            // Fold a codeword of `2^20` symbols, starting after its first three folds.
            fold_blocks(20, 3, blocks.span(), values.span(), [element(), element(), element()].span());
        }
    }

    /// Returns an element whose four coordinates are all non-zero.
    fn element() -> QM31 {
        let (element, _) = unpack2(0x1c0000001000000018000000010);
        element
    }
}
