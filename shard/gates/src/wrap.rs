//! Proves the wrap. Its fixed columns never change, so one level of their Merkle tree is stored. That
//! saves a third of the wrap's Poseidon hashes, which take most of its time.

use crate::{GateProof, prove_with_level};
use obelysk_gates::{GateError, Recording};
use obelysk_protocol::transcript::{Digest, Poseidon252};
use obelysk_shard::job::Backend;

/// The 4,096 nodes of that level. The queries hash 3 % of the leaves below them again.
const FIXED_LEVEL: &[Digest] = include_bytes!("wrap_level.bin").as_chunks().0;

/// Proves a recording of the wrap. For any other computation, the result is invalid.
///
/// # Errors
/// As [`prove`](crate::prove).
pub fn prove_wrap<B: Backend>(backend: &B, recording: Recording) -> Result<GateProof, GateError> {
    prove_with_level::<Poseidon252, B>(backend, recording, Some(FIXED_LEVEL))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Stack, columns, workload};
    use obelysk_gates::circuit::GateCircuit;
    use obelysk_gates::compressed::{CompressedProof, WRAP_KEY};
    use obelysk_gates::{Key, verify};
    use obelysk_shard::kernels::Hasher;
    use obelysk_shard::kernels::simd::Simd;
    use obelysk_shard::prover::commitment::Oracle as _;

    const GOLDEN: &str = "../../tests/golden/compressed-1/grouped";

    fn recording() -> Recording {
        let proof = std::fs::read(format!("{GOLDEN}.obk")).unwrap();
        CompressedProof::read(&proof)
            .unwrap()
            .record_wrap()
            .unwrap()
    }

    #[test]
    fn the_stored_level_has_the_root_of_the_contract() {
        let mut level = FIXED_LEVEL.to_vec();
        while level.len() > 1 {
            level = Hasher::of::<Poseidon252>().level(&level);
        }
        assert_eq!(level, [*WRAP_KEY.fixed_root()]);
    }

    #[test]
    #[ignore = "long: proves a wrap"]
    fn wrapping_gives_the_stored_bytes() {
        let wrap = prove_wrap(&Simd::default(), recording()).unwrap();
        assert!(wrap.bytes == std::fs::read(format!("{GOLDEN}.wrap")).unwrap());
    }

    /// Commits to the fixed columns, and returns their key and the level of their tree that has 4,096 nodes.
    fn key_and_level(recording: &Recording) -> (Key, Vec<Digest>) {
        let cpu = Simd::default();
        let circuit = GateCircuit::new(recording.shape(), recording.output());
        let [_, layout] = circuit.stacks();
        let fixed =
            Stack::commit::<Poseidon252>(&cpu, &circuit, &layout, columns::fixed(recording));
        let level = circuit.params().log_n() - 12;
        let ids: Vec<_> = (0..1 << 12).map(|index| (level, index)).collect();
        let key = Key::new(recording.shape(), fixed.commitment.root());
        (key, fixed.commitment.nodes(&cpu, &ids))
    }

    #[test]
    #[ignore = "slow"]
    fn a_small_circuit_is_proved_like_the_wrap() {
        let recording = workload::record(1, 1, 1).unwrap();
        let output = *recording.output();
        let (key, level) = key_and_level(&recording);
        let proof = prove_with_level::<Poseidon252, _>(&Simd::default(), recording, Some(&level));
        verify::<Poseidon252>(&key, &output, &proof.unwrap().bytes).unwrap();
    }

    #[test]
    #[ignore = "writes the stored level"]
    fn write_level() {
        let (_, level) = key_and_level(&recording());
        std::fs::write("src/wrap_level.bin", level.concat()).unwrap();
    }
}
