//! A proof of format 1 as it was first made: statement, then proof, a felt in each 32 bytes, most significant first.

use obelysk_notes::{Felt, Statement};

/// Of `sample::spend(1, VALUES, false)`, under a key of sevens.
pub fn golden() -> (Vec<Felt>, Vec<Felt>) {
    let mut statement: Vec<Felt> =
        include_bytes!("../golden/spend-1.bin").as_chunks().0.iter().map(Felt::from_bytes_be).collect();
    let proof = statement.split_off(Statement::FELTS);
    (statement, proof)
}
