//! Verifies a proof of a gate circuit. The prover has the same steps:
//!
//! 1. Absorb the key, the output and the root of the witness, and grind.
//! 2. Reduce the bus and the constraints to one value for each column.
//! 3. Open the witness columns against that root, and the fixed columns against the key's.

use crate::circuit::{GateCircuit, MAX_LEAVES_LOG, Shape, words_of};
use crate::gate::Gate;
use obelysk_protocol::circuit::segment::{Circuit, log2_ceil};
use obelysk_protocol::field::Element;
use obelysk_protocol::transcript::{Digest, HashSuite, Machine, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::bytes::{BytesError, Reader};
use obelysk_protocol::verifier::final_sumcheck::{RowShape, stack_value_at, value_rows};
use obelysk_protocol::verifier::opening::{
    Claim, CombinedProof, OpeningError, OpeningParams, OpeningProof, OpeningShape, OracleClaim,
    OracleClaimOn, QueryMachine, verify_combined, verify_row_step,
};
use obelysk_protocol::verifier::proof::read_claims;
use obelysk_protocol::verifier::segment::{self, Boundary, ClaimsProof, SegmentInput};
use obelysk_protocol::verifier::statement_data::{InCircuit, StatementData};

/// The version of the gates' equations, which the fixed columns do not show.
pub const VERSION: u64 = 1;
/// Grinding bits before the challenges of the bus, whose error grows with its leaves.
pub const BUS_GRINDING_BITS: u32 = 16;
/// log2 of the number of committed rows that a circuit should not exceed. Each adds 480 bytes to a
/// proof, whereas longer rows take longer to open.
const ROWS_LOG: usize = 7;
/// log2 of the length of the longest committed row.
const MAX_ROW_LOG: usize = 22;
/// Precedes a stored shape that also counts the gates for sampling. No gate has this many rows.
const WITH_SAMPLING: u32 = u32::MAX;

/// The reason why a gate circuit cannot be proved, or why its proof is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GateError {
    /// The computation has too many gates.
    #[error("the gates need more than 2^{MAX_LEAVES_LOG} lookups: prove fewer at once")]
    TooLarge,
    /// A word of another tape names a wire whose range no gate checks.
    #[error("the computation uses a word of another tape: record all of it on one")]
    ForeignWord,
    /// The verifier cannot be recorded for this model or statement.
    #[error("such a proof cannot be compressed: {0}")]
    Unsupported(&'static str),
    /// The hints fail a check of the computation.
    #[error("the computation's inputs do not satisfy a gate of kind {0:?}")]
    Unsatisfied(Gate),
    /// The proof is truncated, or not canonical.
    #[error(transparent)]
    Bytes(#[from] BytesError),
    /// The proof is too long.
    #[error("{0} bytes follow the end of the proof")]
    TrailingBytes(usize),
    /// The bus or a constraint fails.
    #[error(transparent)]
    Circuit(#[from] VerifyError),
    /// The columns are not the committed ones.
    #[error(transparent)]
    Opening(#[from] OpeningError),
}

/// Identifies a computation: its gates, their wiring and its constants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    shape: Shape,
    fixed_root: Digest,
}

impl Key {
    /// Creates the key of the fixed columns with this Merkle root.
    #[must_use]
    pub const fn new(shape: Shape, fixed_root: Digest) -> Self {
        Self { shape, fixed_root }
    }

    /// Returns the number of rows of each gate.
    #[must_use]
    pub const fn shape(&self) -> Shape {
        self.shape
    }

    /// Returns the Merkle root of the fixed columns.
    #[must_use]
    pub const fn fixed_root(&self) -> &Digest {
        &self.fixed_root
    }

    /// Starts a proof's transcript. The grinding nonce comes next. Shared with the prover.
    #[must_use]
    pub fn transcript<S: HashSuite>(
        &self,
        output: &[u32; 8],
        witness_root: &Digest,
    ) -> Transcript<S> {
        start_transcript::<S>(self.shape, &self.fixed_root, output, witness_root)
    }

    /// Appends the shape and the root.
    pub fn write(&self, out: &mut Vec<u8>) {
        let mut rows = self.shape.rows().to_vec();
        if rows.len() > Gate::FROZEN {
            rows.insert(0, WITH_SAMPLING);
        }
        out.extend(rows.into_iter().flat_map(u32::to_le_bytes));
        out.extend(self.fixed_root);
    }

    /// Reads the bytes of [`Self::write`].
    ///
    /// # Errors
    /// [`GateError`] if they are truncated, or the shape is too large.
    pub fn read(reader: &mut Reader<'_>) -> Result<Self, GateError> {
        let mut rows = [0; Gate::ALL.len()];
        let first = reader.u32()?;
        let unread = if first == WITH_SAMPLING {
            &mut rows[..]
        } else {
            rows[0] = first as usize;
            &mut rows[1..Gate::FROZEN]
        };
        for count in unread {
            *count = reader.u32()? as usize;
        }
        Ok(Self::new(Shape::holding(rows)?, reader.digest()?))
    }
}

fn start_transcript<M: Machine>(
    shape: Shape,
    fixed_root: &M::Digest,
    output: &[M::Word; 8],
    witness_root: &M::Digest,
) -> Transcript<M> {
    let mut transcript = Transcript::on(M::holding(witness_root), "obelysk gates");
    transcript.absorb_u64("version", VERSION);
    transcript.absorb_u32s("shape", shape.rows());
    transcript.absorb_digest("fixed", fixed_root);
    transcript.absorb_words("output", output);
    transcript.absorb_digest("witness", witness_root);
    transcript
}

impl GateCircuit {
    /// Returns the parameters of both commitments. They give every shape more than 101 bits.
    #[must_use]
    pub fn params(&self) -> OpeningParams {
        let (_, cells) = self.whole().placement();
        let cells_log = cells.next_power_of_two().ilog2() as usize;
        OpeningParams {
            h: (cells_log - ROWS_LOG).min(MAX_ROW_LOG) as u32,
            blowup_log: 2,
            tail: 0,
            salt: 0,
            queries: 120,
            g_fold: 8,
            g_query: 20,
        }
    }

    /// Returns the input of step 2.
    #[must_use]
    pub fn segment_input<E: Element>(&self) -> SegmentInput<'_, E, E> {
        let params = self.params();
        SegmentInput {
            circuit: self.whole(),
            boundary_in: Boundary::EMPTY,
            boundary_out: Boundary::EMPTY,
            output: &[],
            shape: RowShape {
                h: params.h as usize,
                g_fold: params.g_fold,
            },
        }
    }

    /// Combines the columns' values at `r` into one claim on each of [`Self::stacks`], which have
    /// these roots. A stack is no larger than both together, so a prefix of `r` serves it.
    ///
    /// # Errors
    /// [`VerifyError`] unless step 2 of this circuit gave `r` and the values.
    pub fn stack_claims<E: Element, D>(
        &self,
        roots: [D; 2],
        r: &[E],
        mut values: &[E],
    ) -> Result<Vec<OracleClaim<E, E, D>>, VerifyError> {
        let row_log = self.params().h as usize;
        let claim = |(stack, root): (&Circuit, D)| {
            let rows = value_rows(stack, row_log);
            let r: Vec<E> = r.iter().take(row_log + log2_ceil(rows)).copied().collect();
            let own_values = values.split_off(..stack.columns.len()).unwrap_or_default();
            let value = stack_value_at(stack, &r, own_values)?;
            let claim = Claim::Point { r, value };
            Ok(OracleClaim { root, rows, claim })
        };
        self.stacks().iter().zip(roots).map(claim).collect()
    }
}

/// Verifies that some hints satisfy the computation of `key`, and give this output.
///
/// # Errors
/// [`GateError`] from the first step that fails.
///
/// # Soundness
/// The key must have been derived from a [`Tape`](crate::Tape) by somebody that the caller trusts.
/// Other fixed columns could give a wire two writers, or have a false byte table.
pub fn verify<S: HashSuite>(key: &Key, output: &Digest, proof: &[u8]) -> Result<(), GateError> {
    reduce::<S>(key, output, proof)?.open()
}

/// Reads a whole proof, and runs the steps before its opening. Nothing is proved until that is verified.
///
/// # Errors
/// As [`verify`].
pub fn reduce<S: HashSuite>(
    key: &Key,
    output: &Digest,
    proof: &[u8],
) -> Result<Reduction<S>, GateError> {
    let circuit = &GateCircuit::new(key.shape, output);
    let reader = &mut Reader::new(proof);
    let reduction = reduce_on::<S>(
        circuit,
        key.fixed_root,
        &words_of(output),
        &InCircuit,
        reader,
    )?;
    match reader.remaining() {
        0 => Ok(reduction),
        count => Err(GateError::TrailingBytes(count)),
    }
}

/// A proof whose bus and constraints are reduced to one claim on each stack.
#[non_exhaustive]
pub struct Reduction<M: Machine> {
    /// The transcript, which has not absorbed those claims yet.
    pub transcript: Transcript<M>,
    /// The parameters of the opening.
    pub params: OpeningParams,
    /// The grinding nonce before the challenges of the bus.
    pub bus_nonce: u64,
    /// The sumchecks and the columns' values.
    pub claims: ClaimsProof,
    /// The claims on the witness and on the fixed columns.
    pub oracles: Vec<OracleClaimOn<M>>,
    /// The proof of those claims.
    pub opening: CombinedProof,
}

/// Like [`reduce`], on any machine, for the proof that comes next in `reader`. Either `circuit` or
/// `public_wires` must hold `output`.
pub(crate) fn reduce_on<M: Machine>(
    circuit: &GateCircuit,
    fixed_root: M::Digest,
    output: &[M::Word; 8],
    public_wires: &dyn StatementData<M::Element>,
    reader: &mut Reader<'_>,
) -> Result<Reduction<M>, GateError> {
    let machine = M::holding(&fixed_root);
    let params = circuit.params();

    // Step 1. Every cell is fixed before the bus draws its challenges.
    let witness_root = machine.hint_digest(&reader.digest()?);
    let mut transcript = start_transcript::<M>(circuit.shape(), &fixed_root, output, &witness_root);
    let bus_nonce = reader.u64()?;
    if !transcript.accept_pow(BUS_GRINDING_BITS, bus_nonce) {
        return Err(VerifyError::Grinding("the challenges of the bus").into());
    }

    // Step 2. Its own claim is on one stack of all columns, which nobody has committed to.
    let claims = read_claims(reader, circuit.whole(), params.h as usize)?;
    let hints = claims.map(|value| machine.hint(value));
    let input = circuit.segment_input();
    let (r, _) = segment::verify_with(&mut transcript, &input, &hints, public_wires)?.values;

    // A false value of any column makes the claim on its stack false.
    let oracles = circuit.stack_claims([witness_root, fixed_root], &r, &hints.last.columns)?;
    let rows = OpeningShape::of(&params, &oracles)?.row_counts();
    Ok(Reduction {
        transcript,
        params,
        bus_nonce,
        claims,
        oracles,
        opening: CombinedProof::read(reader, &params, &rows)?,
    })
}

impl<M: QueryMachine> Reduction<M> {
    /// Runs step 3.
    pub(crate) fn open(mut self) -> Result<(), GateError> {
        let (transcript, params) = (&mut self.transcript, &self.params);
        // A claim at one point needs no rounds to combine its rows.
        let no_rounds = OpeningProof {
            rows: vec![Vec::new(); self.oracles.len()],
            combined: None,
        };
        let reduced = verify_row_step(transcript, params, &self.oracles, &no_rounds)?;
        Ok(verify_combined(
            transcript,
            params,
            &reduced,
            &self.opening,
        )?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::circuit::table::MAX_TUPLE;
    use obelysk_protocol::field::P;
    use obelysk_protocol::transcript::Blake2s;
    use obelysk_protocol::verifier::opening::{Form, OracleShape, combined_bits, row_bits};

    #[test]
    fn the_challenges_depend_on_the_key_the_output_and_the_witness() {
        let digest = |[gates, fixed, output, witness]: [u8; 4]| {
            let key = Key::new(Shape::holding([gates.into(); _]).unwrap(), [fixed; 32]);
            key.transcript::<Blake2s>(&[output.into(); 8], &[witness; 32])
                .digest()
        };
        for changed in [[1, 0, 0, 0], [0, 1, 0, 0], [0, 0, 1, 0], [0, 0, 0, 1]] {
            assert_ne!(digest(changed), digest([0; 4]), "{changed:?}");
        }
    }

    #[test]
    fn a_key_is_read_back_with_or_without_sampling_gates() {
        for (gates, length) in [
            ([9, 8, 7, 6, 5, 4, 0, 0], 56),
            ([9, 8, 7, 6, 5, 4, 3, 0], 68),
        ] {
            let key = Key::new(
                Shape::holding(gates.map(|count| count * 16)).unwrap(),
                [7; 32],
            );
            let mut bytes = Vec::new();
            key.write(&mut bytes);
            assert_eq!(bytes.len(), length);
            assert_eq!(Key::read(&mut Reader::new(&bytes)).unwrap(), key);
        }
    }

    #[test]
    fn the_largest_circuit_has_101_bits() {
        let field_bits = 4.0 * f64::from(P).log2();
        let bus_bits = field_bits - MAX_LEAVES_LOG as f64 - (MAX_TUPLE as f64 + 1.0).log2();
        assert!(bus_bits + f64::from(BUS_GRINDING_BITS) > 107.0);

        let shape = Shape::holding([7 << 25, 0, 0, 0, 0, 0, 0, 0]).unwrap();
        let params = GateCircuit::new(shape, &Digest::default()).params();
        assert_eq!(params.h as usize, MAX_ROW_LOG);
        let oracles = vec![OracleShape {
            rows: 2,
            form: Form::Point,
        }];
        // Both stacks combine their rows with the same challenges, which doubles that error.
        for (name, bits, grinding) in row_bits(&OpeningShape { params, oracles }) {
            assert!(bits - 1.0 + f64::from(grinding) > 106.0, "{name}");
        }
        for (name, bits, grinding) in combined_bits(&params, 2) {
            assert!(bits + f64::from(grinding) > 101.0, "{name}");
        }
    }
}
