//! The verifier contract's entry points: model registration, sessions, single-transaction
//! verification and views. The contract has no owner, and cannot be paused or upgraded.
//!
//! Every function is a thin wrapper around the other modules. The event `Verified` is emitted only
//! after a whole proof has been verified, by `close` or by one of the `verify_model_gkr` entry
//! points.
//!
//! A session verifies one proof over several transactions: `open`, then `segment` for each segment
//! and `join` and `open_trees` for each commitment opening, and finally `close`. Their arguments
//! are described in `session.cairo`. A proof with joint trees has `joint_opening` and
//! `joint_segments` in place of `join` and `segment`; see `joint_session.cairo`.
//!
//! A program is a segment's circuit, encoded for the contract. `Held` identifies an open session by
//! its salt, statement and transcript state. The arguments of the `verify_model_gkr` entry points
//! are described in `entry.cairo`.

use crate::libraries::segments::JointSegment;
use crate::parts::{Context, Part};
use crate::session::Held;

#[starknet::interface]
pub trait IObelysk<T> {
    /// Registers a model and returns its key. Any account may call this, and registering twice is
    /// not an error.
    fn register_model(ref self: T, descriptor: Span<felt252>) -> felt252;
    /// Opens a session and returns its id.
    fn open(ref self: T, salt: felt252, statement: Span<felt252>) -> felt252;
    /// Evaluates a detached list (one that a segment's program refers to only by its hash) at the
    /// given points, and stores the values. Any account may call this, and repeating a call is not
    /// an error.
    fn evaluate(ref self: T, list: Span<felt252>, variables: u32, points: Span<felt252>);
    /// Verifies a segment of a session.
    fn segment(
        ref self: T,
        held: Held,
        index: u32,
        previous: felt252,
        program: Span<felt252>,
        data: Span<felt252>,
    );
    /// Starts a commitment opening within a session.
    fn join(
        ref self: T,
        held: Held,
        index: u32,
        ends: Span<felt252>,
        reduced: Span<Span<felt252>>,
        head: Span<felt252>,
    );
    /// Starts the opening of a session with joint trees, from a summary of each segment.
    fn joint_opening(ref self: T, held: Held, summaries: Span<Span<felt252>>, head: Span<felt252>);
    /// Like `joint_opening`, for one of several layer groups.
    fn group_opening(ref self: T, held: Held, group: u32, summaries: Span<Span<felt252>>, head: Span<felt252>);
    /// Verifies the next parts of a segment that is too large for `joint_segments`.
    fn segment_parts(ref self: T, held: Held, context: Context, parts: Span<Part>);
    /// Verifies segments of a session with joint trees.
    fn joint_segments(ref self: T, held: Held, zeta: Span<felt252>, segments: Span<JointSegment>);
    /// Continues an opening: verifies `steps` oracle trees and fold layers, then `run` positions of
    /// the next tree.
    fn open_trees(
        ref self: T,
        salt: felt252,
        statement_hash: felt252,
        index: u32,
        digest: felt252,
        state: Span<felt252>,
        steps: u32,
        run: u32,
        data: Span<felt252>,
    );
    /// Closes a session whose parts are all verified, and records the proof as accepted.
    fn close(
        ref self: T, held: Held, closings: Span<felt252>, digest: felt252,
    );
    /// Verifies a whole proof of mode 0 in one transaction.
    fn verify_model_gkr(
        ref self: T,
        model_id: felt252,
        raw_io_data: Array<felt252>,
        circuit_depth: u32,
        num_layers: u32,
        matmul_dims: Array<u32>,
        dequantize_bits: Array<u64>,
        proof_data: Array<felt252>,
    );
    /// Verifies a whole proof of mode 0 or 1 in one transaction.
    fn verify_model_gkr_v2(
        ref self: T,
        model_id: felt252,
        raw_io_data: Array<felt252>,
        circuit_depth: u32,
        num_layers: u32,
        matmul_dims: Array<u32>,
        dequantize_bits: Array<u64>,
        proof_data: Array<felt252>,
        weight_binding_mode: u32,
    );
    /// Verifies a whole proof of mode 0, 1 or 2 in one transaction.
    fn verify_model_gkr_v3(
        ref self: T,
        model_id: felt252,
        raw_io_data: Array<felt252>,
        circuit_depth: u32,
        num_layers: u32,
        matmul_dims: Array<u32>,
        dequantize_bits: Array<u64>,
        proof_data: Array<felt252>,
        weight_binding_mode: u32,
        weight_binding_data: Array<felt252>,
    );
    /// Returns whether a model is registered.
    fn is_registered(self: @T, key: felt252) -> bool;
    /// Returns whether a claim about a model has been proven.
    fn is_verified(self: @T, key: felt252, claim: felt252) -> bool;
    /// Returns the stored states of a session and of its segment and opening at `index`. A state is
    /// zero if nothing is stored.
    fn session_state(self: @T, session: felt252, index: u32) -> (felt252, felt252, felt252);
}

#[starknet::contract]
pub mod Obelysk {
    use starknet::get_caller_address;
    use crate::entry::{Submission, verify};
    use crate::joint_session;
    use crate::libraries::segments::{ISegmentsDispatcherTrait, JointSegment};
    use crate::libraries::segments_library;
    use crate::parts::{Context, Part};
    use crate::registry::{model_id, register};
    use crate::session::{Caller, Held, close, join, open, open_trees, part, segment};
    use crate::soundness::MINIMUM_SECURITY_BITS;
    use crate::statement::{FORKED, SEQUENTIAL};
    use crate::store;
    use crate::verdict::{Accepted, verified};

    #[storage]
    struct Storage {}

    #[event]
    #[derive(Drop, starknet::Event)]
    pub enum Event {
        Registered: Registered,
        Verified: Verified,
    }

    /// Emitted when a model is first registered. Its proofs can be verified from then on.
    #[derive(Drop, starknet::Event)]
    pub struct Registered {
        /// The model key: the hash of the descriptor.
        #[key]
        pub key: felt252,
        /// The id by which proofs refer to the registration. It is not unique, so trust the key
        /// instead.
        #[key]
        pub model_id: felt252,
        /// Digest of the registration's bytes.
        pub registration: felt252,
    }

    /// Emitted when a proof is accepted.
    #[derive(Drop, starknet::Event)]
    pub struct Verified {
        /// The model key.
        #[key]
        pub key: felt252,
        /// The id by which proofs refer to the registration. It is not unique, so trust the key
        /// instead.
        #[key]
        pub model_id: felt252,
        /// Hash of the input and the output.
        #[key]
        pub claim: felt252,
        /// The session id, or zero if the proof was verified in one transaction.
        pub session: felt252,
        /// The account that submitted the proof.
        pub opener: felt252,
        /// Weight-binding mode.
        pub mode: u32,
        /// The digest that identifies the proof.
        pub digest: felt252,
        /// Hash of the packed token ids.
        pub ids_hash: felt252,
        /// The token ids, packed 7 per felt. Empty if the ids and the output are too long for an
        /// event.
        pub ids: Span<felt252>,
        /// The 32-bit halves of the output values, packed 7 per felt. Empty in the same case as
        /// `ids`.
        pub output: Span<felt252>,
    }

    #[abi(embed_v0)]
    impl Contract of super::IObelysk<ContractState> {
        fn register_model(ref self: ContractState, descriptor: Span<felt252>) -> felt252 {
            let (d, new) = register(descriptor, MINIMUM_SECURITY_BITS);
            if new {
                let model_id = model_id(d.registration);
                self.emit(Registered { key: d.key, model_id, registration: d.registration });
            }
            d.key
        }

        fn open(ref self: ContractState, salt: felt252, statement: Span<felt252>) -> felt252 {
            open(caller(salt), statement)
        }

        fn evaluate(ref self: ContractState, list: Span<felt252>, variables: u32, points: Span<felt252>) {
            segments_library().evaluate(list, variables, points)
        }

        fn segment(
            ref self: ContractState,
            held: Held,
            index: u32,
            previous: felt252,
            program: Span<felt252>,
            data: Span<felt252>,
        ) {
            segment(caller(held.salt), held.statement, held.carry, index, previous, program, data)
        }

        fn join(
            ref self: ContractState,
            held: Held,
            index: u32,
            ends: Span<felt252>,
            reduced: Span<Span<felt252>>,
            head: Span<felt252>,
        ) {
            join(caller(held.salt), held.statement, held.carry, index, ends, reduced, head)
        }

        fn joint_opening(ref self: ContractState, held: Held, summaries: Span<Span<felt252>>, head: Span<felt252>) {
            joint_session::join(caller(held.salt), held.statement, held.carry, 0, summaries, head)
        }

        fn group_opening(ref self: ContractState, held: Held, group: u32, summaries: Span<Span<felt252>>, head: Span<felt252>) {
            joint_session::join(caller(held.salt), held.statement, held.carry, group, summaries, head)
        }

        fn segment_parts(ref self: ContractState, held: Held, context: Context, parts: Span<Part>) {
            joint_session::parts(caller(held.salt), held.statement, held.carry, context, parts)
        }

        fn joint_segments(ref self: ContractState, held: Held, zeta: Span<felt252>, segments: Span<JointSegment>) {
            joint_session::segments(caller(held.salt), held.statement, held.carry, zeta, segments)
        }

        fn open_trees(
            ref self: ContractState,
            salt: felt252,
            statement_hash: felt252,
            index: u32,
            digest: felt252,
            state: Span<felt252>,
            steps: u32,
            run: u32,
            data: Span<felt252>,
        ) {
            open_trees(caller(salt), statement_hash, index, digest, state, steps, run, data)
        }

        fn close(
            ref self: ContractState,
            held: Held,
            closings: Span<felt252>,
            digest: felt252,
        ) {
            let (session, accepted) = close(caller(held.salt), held.statement, held.carry, closings, digest);
            self.emit(event(session, accepted));
        }

        fn verify_model_gkr(
            ref self: ContractState,
            model_id: felt252,
            raw_io_data: Array<felt252>,
            circuit_depth: u32,
            num_layers: u32,
            matmul_dims: Array<u32>,
            dequantize_bits: Array<u64>,
            proof_data: Array<felt252>,
        ) {
            submit(
                ref self,
                Submission {
                    model_id,
                    raw_io_data: raw_io_data.span(),
                    circuit_depth,
                    num_layers,
                    matmul_dims: matmul_dims.span(),
                    dequantize_bits: dequantize_bits.span(),
                    proof_data: proof_data.span(),
                    weight_binding_mode: SEQUENTIAL,
                    weight_binding_data: array![].span(),
                },
            )
        }

        fn verify_model_gkr_v2(
            ref self: ContractState,
            model_id: felt252,
            raw_io_data: Array<felt252>,
            circuit_depth: u32,
            num_layers: u32,
            matmul_dims: Array<u32>,
            dequantize_bits: Array<u64>,
            proof_data: Array<felt252>,
            weight_binding_mode: u32,
        ) {
            assert(weight_binding_mode <= FORKED, 'entry: mode');
            submit(
                ref self,
                Submission {
                    model_id,
                    raw_io_data: raw_io_data.span(),
                    circuit_depth,
                    num_layers,
                    matmul_dims: matmul_dims.span(),
                    dequantize_bits: dequantize_bits.span(),
                    proof_data: proof_data.span(),
                    weight_binding_mode,
                    weight_binding_data: array![].span(),
                },
            )
        }

        fn verify_model_gkr_v3(
            ref self: ContractState,
            model_id: felt252,
            raw_io_data: Array<felt252>,
            circuit_depth: u32,
            num_layers: u32,
            matmul_dims: Array<u32>,
            dequantize_bits: Array<u64>,
            proof_data: Array<felt252>,
            weight_binding_mode: u32,
            weight_binding_data: Array<felt252>,
        ) {
            submit(
                ref self,
                Submission {
                    model_id,
                    raw_io_data: raw_io_data.span(),
                    circuit_depth,
                    num_layers,
                    matmul_dims: matmul_dims.span(),
                    dequantize_bits: dequantize_bits.span(),
                    proof_data: proof_data.span(),
                    weight_binding_mode,
                    weight_binding_data: weight_binding_data.span(),
                },
            )
        }

        fn is_registered(self: @ContractState, key: felt252) -> bool {
            store::read(store::MODEL, key) != 0
        }

        fn is_verified(self: @ContractState, key: felt252, claim: felt252) -> bool {
            verified(key, claim) != 0
        }

        fn session_state(self: @ContractState, session: felt252, index: u32) -> (felt252, felt252, felt252) {
            let slot = part(session, index);
            (store::read(store::SESSION, session), store::read(store::SEGMENT, slot), store::read(store::OPENING, slot))
        }
    }

    /// Verifies a whole proof in this transaction and emits `Verified`.
    #[inline(never)]
    fn submit(ref self: ContractState, x: Submission) {
        let accepted = verify(BoxTrait::new(x));
        self.emit(event(0, accepted));
    }

    #[inline(never)]
    fn caller(salt: felt252) -> Caller {
        Caller { opener: get_caller_address().into(), salt }
    }

    #[inline(never)]
    fn event(session: felt252, accepted: Box<Accepted>) -> Verified {
        Verified {
            key: accepted.key,
            model_id: accepted.model_id,
            claim: accepted.claim,
            session,
            opener: get_caller_address().into(),
            mode: accepted.mode,
            digest: accepted.digest,
            ids_hash: accepted.ids_hash,
            ids: accepted.ids,
            output: accepted.output,
        }
    }
}
