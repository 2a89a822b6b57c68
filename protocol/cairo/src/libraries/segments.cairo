//! The library class that verifies segments, up to and including the row step of their openings,
//! and evaluates the lists that their programs refer to.

use crate::parts::{Context, Part, Progress};

/// What a segment with separate trees leaves to be opened.
#[derive(Copy, Drop, Serde)]
pub struct SegmentResult {
    /// The state of the segment's transcript after the row step.
    pub state: felt252,
    /// The number of oracles, then their reduced claims.
    pub reduced: Span<felt252>,
    /// Number of felts at the end of the data that the segment did not consume.
    pub unread: u32,
}

/// One segment of a proof with joint trees.
#[derive(Copy, Drop, Serde)]
pub struct JointSegment {
    pub index: u32,
    /// The seed or, in mode 0 after the first segment of a group, the previous segment's closing digest.
    pub start: felt252,
    /// The program, or a patch of the previous one in the same call.
    pub program: Span<felt252>,
    /// The claims and row sumchecks.
    pub data: Span<felt252>,
}

#[starknet::interface]
pub trait ISegments<T> {
    /// See `lists::evaluate`.
    fn evaluate(ref self: T, list: Span<felt252>, variables: u32, points: Span<felt252>);
    /// Verifies a segment with separate trees from the front of `data`.
    fn verify(
        self: @T,
        statement: Span<felt252>,
        seed: felt252,
        start: felt252,
        index: u32,
        program: Span<felt252>,
        data: Span<felt252>,
    ) -> SegmentResult;
    /// Verifies segments with joint trees, and returns the hash of each one's summary at the packed
    /// point `zeta`.
    fn verify_joint(
        self: @T, statement: Span<felt252>, seed: felt252, zeta: Span<felt252>, segments: Span<JointSegment>,
    ) -> Span<felt252>;
    /// See `parts::verify`.
    fn verify_parts(
        self: @T, statement: Span<felt252>, seed: felt252, context: Context, parts: Span<Part>, progress: Progress,
    ) -> (Progress, felt252);
}

#[starknet::contract]
pub mod Segments {
    use core::poseidon::poseidon_hash_span;
    use crate::lists::evaluate;
    use crate::opening::packed::unpack_many;
    use crate::opening::shape::write_numbered;
    use crate::opening::summary::{summarise, write_summary};
    use crate::parts::{Context, Part, Progress};
    use crate::program::restore;
    use crate::statement::read;
    use crate::transcript::TranscriptTrait;
    use crate::verdict::verify_segment;
    use super::{JointSegment, SegmentResult};

    #[storage]
    struct Storage {}

    #[abi(embed_v0)]
    impl Library of super::ISegments<ContractState> {
        fn evaluate(ref self: ContractState, list: Span<felt252>, variables: u32, points: Span<felt252>) {
            evaluate(list, variables, points)
        }

        fn verify(
            self: @ContractState,
            statement: Span<felt252>,
            seed: felt252,
            start: felt252,
            index: u32,
            program: Span<felt252>,
            data: Span<felt252>,
        ) -> SegmentResult {
            let mut data = data;
            let (t, reduced) = verify_segment(read(statement), seed, start, index, program, ref data);
            SegmentResult { state: t.state, reduced: write_numbered(reduced.span()).span(), unread: data.len() }
        }

        fn verify_joint(
            self: @ContractState, statement: Span<felt252>, seed: felt252, zeta: Span<felt252>, segments: Span<JointSegment>,
        ) -> Span<felt252> {
            let s = read(statement);
            let zeta = unpack_many(zeta, s.model.security.h).span();
            let mut hashes = array![];
            let mut previous = array![].span();
            for segment in segments {
                let JointSegment { index, start, program, mut data } = *segment;
                let program = restore(program, previous);
                previous = program;
                let (t, reduced) = verify_segment(s, seed, start, index, program, ref data);
                assert(data.is_empty(), 'segment: surplus');
                let mut oracles = array![];
                summarise(ref oracles, reduced.span(), s.model.tables, zeta);
                let summary = write_summary(t.digest(), oracles.span());
                hashes.append(poseidon_hash_span(summary.span()));
            }
            hashes.span()
        }

        fn verify_parts(
            self: @ContractState, statement: Span<felt252>, seed: felt252, context: Context, parts: Span<Part>, progress: Progress,
        ) -> (Progress, felt252) {
            crate::parts::verify(read(statement), seed, BoxTrait::new(context), parts, progress)
        }
    }
}
