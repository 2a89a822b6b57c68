//! The library class that verifies openings from step 2 on: the joint sumcheck, the folds and the
//! Merkle trees. It uses no storage. The caller keeps an opening's state between calls, and must
//! pass only a state that the previous call returned.

use crate::opening::joint::Roots;
use crate::soundness::Security;

/// An opening whose query positions have been drawn.
#[derive(Copy, Drop, Serde)]
pub struct Started {
    /// The final digest of the opening's transcript.
    pub digest: felt252,
    /// The encoded state, with every tree still to be opened.
    pub state: Span<felt252>,
}

#[starknet::interface]
pub trait IOpenings<T> {
    /// Starts an opening of separate trees from the front of `data`, in the transcript with the
    /// state `transcript`. `reduced` holds each segment's reduced claims. With `combined`, that is
    /// the main transcript, which has absorbed all closing digests. Also returns the number of
    /// unread felts.
    fn start(
        self: @T, transcript: felt252, combined: bool, security: Security, reduced: Span<Span<felt252>>, data: Span<felt252>,
    ) -> (Started, u32);
    /// Starts an opening of joint trees in the main transcript, which has absorbed the closing
    /// digests of the `summaries`. Also returns the hash of the packed point zeta.
    fn start_joint(
        self: @T, transcript: felt252, security: Security, roots: Roots, summaries: Span<Span<felt252>>, head: Span<felt252>,
    ) -> (Started, felt252);
    /// Verifies `steps` trees and fold layers, then `run` positions of one more tree. Returns the
    /// next state, which is empty once the whole opening is verified.
    fn advance(self: @T, state: Span<felt252>, steps: u32, run: u32, data: Span<felt252>) -> Span<felt252>;
    /// Verifies the whole rest of an opening from the front of `data`, and returns the number of
    /// unread felts.
    fn finish(self: @T, state: Span<felt252>, data: Span<felt252>) -> u32;
}

#[starknet::contract]
pub mod Openings {
    use core::poseidon::poseidon_hash_span;
    use obelysk_bounded::{Counting, range};
    use crate::opening::joint::Roots;
    use crate::opening::shape::{absorb_all, read_numbered};
    use crate::opening::state::{read_opening, write_opening};
    use crate::opening::{combined, joint};
    use crate::soundness::Security;
    use crate::transcript::{Transcript, TranscriptTrait, pack};
    use crate::verdict::{advance, finished, next_tree, opening_params};
    use super::Started;

    #[storage]
    struct Storage {}

    #[abi(embed_v0)]
    impl Library of super::IOpenings<ContractState> {
        fn start(
            self: @ContractState,
            transcript: felt252,
            combined: bool,
            security: Security,
            reduced: Span<Span<felt252>>,
            data: Span<felt252>,
        ) -> (Started, u32) {
            let mut oracles = array![];
            for felts in reduced {
                oracles.append_span(read_numbered(*felts));
            }
            let params = opening_params(security);
            let mut t = Transcript { state: transcript };
            if combined {
                absorb_all(ref t, @params, oracles.len());
            }
            let mut data = data;
            let o = combined::join(ref t, @params, oracles.span(), ref data);
            (Started { digest: t.digest(), state: write_opening(@o).span() }, data.len())
        }

        fn start_joint(
            self: @ContractState,
            transcript: felt252,
            security: Security,
            roots: Roots,
            summaries: Span<Span<felt252>>,
            head: Span<felt252>,
        ) -> (Started, felt252) {
            let mut t = Transcript { state: transcript };
            let (o, zeta) = joint::start(ref t, @opening_params(security), roots, summaries, head);
            (Started { digest: t.digest(), state: write_opening(@o).span() }, poseidon_hash_span(pack(zeta).span()))
        }

        fn advance(self: @ContractState, state: Span<felt252>, steps: u32, run: u32, data: Span<felt252>) -> Span<felt252> {
            let mut o = read_opening(state);
            let mut data = data;
            let mut turns = range(0, steps);
            while let Some(_) = turns.step() {
                advance(ref o, ref data);
            }
            if run != 0 {
                next_tree(ref o, run, ref data);
            }
            assert(data.is_empty(), 'opening: surplus');
            if finished(@o) {
                array![].span()
            } else {
                write_opening(@o).span()
            }
        }

        fn finish(self: @ContractState, state: Span<felt252>, data: Span<felt252>) -> u32 {
            let mut o = read_opening(state);
            let mut data = data;
            while !finished(@o) {
                advance(ref o, ref data);
            }
            data.len()
        }
    }
}
