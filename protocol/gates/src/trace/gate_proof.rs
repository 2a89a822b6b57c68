//! Records the verification of one proof of gates, and the circuits that consist of nothing else.

use super::{Traced, TracedDigest, Tracer};
use crate::circuit::{GateCircuit, OUTPUT_ADDRESS, PUBLIC_WIRES, Shape};
use crate::tape::Division;
use crate::verifier::reduce_on;
use crate::{GateError, Key, Recording, Tape};
use obelysk_protocol::field::Element;
use obelysk_protocol::field::mle::{eq_vector, identity_mle, inner};
use obelysk_protocol::transcript::{Blake2s, Digest, Machine, domain};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::statement_data::StatementData;
use std::ops::Range;

/// The zeros that stand for a proof while a key is derived. No group of a step has more bytes, and
/// pages that are not read take no memory.
const BLANK_PROOF_BYTES: usize = 1 << 28;

/// Records a step that verifies a proof under a constant key, and has the same output.
pub(crate) fn record_shrink(
    key: &Key,
    output: &Digest,
    proof: Option<&[u8]>,
) -> Result<Recording, GateError> {
    Tracer::record(Tape::default(), |tracer| {
        let output = tracer.hint_digest(output);
        let root = tracer.constant_digest(key.fixed_root());
        tracer.verify_gates(key.shape(), root, output, proof)?;
        Ok(output)
    })
}

/// Consecutive sections, the key of their step, and its proof. There is none while a key is derived.
type ProvedSections<'a> = (Range<usize>, &'a Key, Option<&'a [u8]>);

/// Records a step that verifies the proofs of two neighbouring runs of sections, each under a constant key.
///
/// # Errors
/// [`GateError`] if a proof is malformed.
pub fn record_join_of_sections(
    tape: Tape,
    division: &Division,
    children: [ProvedSections<'_>; 2],
) -> Result<Recording, GateError> {
    Tracer::record(tape, |tracer| {
        let sections = children.each_ref().map(|(sections, ..)| sections);
        let [outputs @ .., both] = division.record_outputs(&mut tracer.tape(), sections);
        for ((_, key, proof), output) in children.into_iter().zip(outputs) {
            let root = tracer.constant_digest(key.fixed_root());
            tracer.verify_gates(key.shape(), root, tracer.digest(output), proof)?;
        }
        Ok(tracer.digest(both))
    })
}

/// Records the wrap, which verifies a proof of the standard shape. The root of its key is a hint too, so
/// one circuit serves all models. The output names that root and the claim.
pub(crate) fn record_wrap(
    tape: Tape,
    root: &Digest,
    claim: &Digest,
    proof: Option<&[u8]>,
) -> Result<Recording, GateError> {
    Tracer::record(tape, |tracer| {
        let [root, claim] = [root, claim].map(|digest| tracer.hint_digest(digest));
        tracer.verify_gates(Shape::STANDARD, root, claim, proof)?;
        let words = [root.words, claim.words];
        Ok(tracer.hash(Blake2s::personal(domain::WRAP), words.as_flattened()))
    })
}

impl<'t> Tracer<'t> {
    /// Requires that `proof` gives `output` under the key with this shape and root.
    pub(super) fn verify_gates(
        self,
        shape: Shape,
        fixed_root: TracedDigest<'t>,
        output: TracedDigest<'t>,
        proof: Option<&[u8]>,
    ) -> Result<(), GateError> {
        let circuit = &GateCircuit::new(shape, &Digest::default());
        let table = &OutputTable(self, output);
        with_reader(proof, |reader| {
            reduce_on::<Self>(circuit, fixed_root, &output.words, table, reader)?.open()
        })
    }
}

/// Lets `verify` read all of some bytes, or zeros if there are none.
pub(super) fn with_reader<T>(
    bytes: Option<&[u8]>,
    verify: impl FnOnce(&mut Reader<'_>) -> Result<T, GateError>,
) -> Result<T, GateError> {
    let Some(bytes) = bytes else {
        return verify(&mut Reader::new(&vec![0; BLANK_PROOF_BYTES]));
    };
    let reader = &mut Reader::new(bytes);
    let result = verify(reader)?;
    match reader.remaining() {
        0 => Ok(result),
        count => Err(GateError::TrailingBytes(count)),
    }
}

/// The table of public wires of a gate circuit whose output is on wires.
struct OutputTable<'t>(Tracer<'t>, TracedDigest<'t>);

impl<'t> StatementData<Traced<'t>> for OutputTable<'t> {
    fn table(&self, _: usize, z: &[Traced<'t>]) -> Option<Vec<Traced<'t>>> {
        let Self(tracer, output) = *self;
        // A row has its address and its wire's coordinates. Only wire 1 and the output are not 0.
        let mut rows = [[Traced::ZERO; 4]; PUBLIC_WIRES as usize];
        rows[1][0] = Traced::ONE;
        for (row, word) in rows[OUTPUT_ADDRESS as usize..].iter_mut().zip(output.words) {
            *row = tracer.coordinates(tracer.limbs(word));
        }
        let weights = eq_vector(z);
        let coordinates = (0..4).map(|k| inner(&weights, &rows.map(|row| row[k])));
        Some([identity_mle(z)].into_iter().chain(coordinates).collect())
    }
}
