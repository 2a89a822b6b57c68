//! Exposes the pool's hash functions as entry points, to check test vectors and measure gas.

#[starknet::contract]
mod Probe {
    use obelysk_pool::digest::{pack, pack_four, unpack, unpack_four};
    use obelysk_pool::poseidon2::reduced;
    use obelysk_pool::{digest, hash, poseidon2};

    #[storage]
    struct Storage {}

    /// Applies the Poseidon2 permutation P `times` times.
    #[external(v0)]
    fn permute(self: @ContractState, left: felt252, right: felt252, mut times: felt252) -> (felt252, felt252) {
        // The state is four groups of four M31 elements. `reduced` with the offsets `none` reduces
        // a group mod p.
        let ((w, x), (y, z), none) = (unpack(left), unpack(right), (0, 0, 0, 0));
        let mut state = (w, x, y, z);
        while times != 0 {
            let (w, x, y, z) = poseidon2::permute(state);
            state = (reduced(w, none), reduced(x, none), reduced(y, none), reduced(z, none));
            times -= 1;
        }
        let (w, x, y, z) = state;
        (pack((w, x)), pack((y, z)))
    }

    #[external(v0)]
    fn compress(self: @ContractState, left: felt252, right: felt252) -> felt252 {
        pack(hash::compress(unpack(left), unpack(right)))
    }

    #[external(v0)]
    fn sponge(self: @ContractState, tag: u128, index: u128, domain: felt252, first: felt252, second: felt252) -> felt252 {
        pack(hash::hash(digest::element(tag), digest::element(index), unpack_four(domain), unpack(first), unpack(second)))
    }

    #[external(v0)]
    fn commitment(self: @ContractState, domain: felt252, inner: felt252, asset: u32, value: u128) -> felt252 {
        pack(hash::commitment(unpack_four(domain), unpack(inner), asset, value))
    }

    #[external(v0)]
    fn domain(self: @ContractState, chain_id: felt252, pool: felt252) -> felt252 {
        pack_four(hash::domain(chain_id, pool))
    }
}
