//! A mock verifier for tests in which real proofs are too expensive. It accepts the statement
//! itself as the "proof", so it proves nothing.

#[starknet::contract]
mod StandIn {
    use obelysk_pool::store;

    #[storage]
    struct Storage {}

    #[external(v0)]
    fn verify(ref self: ContractState, statement: Span<felt252>, proof: Span<felt252>) {
        if proof.len() == 1 {
            // Simulates a malicious verifier that tries to become the pool's owner.
            store::write(store::OWNER, *proof.at(0));
            return;
        }
        // The proof may be padded, to measure the cost of passing a real-sized proof through the
        // pool.
        assert(proof.len() >= statement.len() && proof.slice(0, statement.len()) == statement, 'stand-in: other statement');
    }
}
