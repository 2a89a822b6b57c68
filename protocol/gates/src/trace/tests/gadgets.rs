//! Records the gadgets whose hints are not values of a proof. If `EXPORT_GADGETS` names a file, their
//! gates are written there for `tests/smt/recorded.py`, as the fixed columns of a key have them.

use super::{CLASSIFIER, LLAMA, stored};
use crate::blake2s::BLOCK_WORDS;
use crate::gate::Role;
use crate::trace::padded::PaddedWires;
use crate::trace::statement::StatementWires;
use crate::trace::variable::{below, shift_down, shift_up};
use crate::trace::{Traced, Tracer};
use crate::{Recording, Tape, Word};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::padded::Class;
use obelysk_protocol::field::{Element, M31};
use obelysk_protocol::transcript::Machine;
use std::array::from_fn;
use std::fmt::Write;

/// Returns each gate as JSON: its kind, its coefficient, and each port's address and whether it writes.
fn gates(recording: &Recording) -> Vec<String> {
    let mut gates = Vec::new();
    for block in recording.shape().blocks() {
        let row = block.gate.row();
        let columns = recording.fixed_columns(&block);
        for index in 0..block.rows.len() {
            let mut cells = columns.iter().map(|column| column[index].0);
            let coefficient = row.has_coefficient.then(|| cells.next().unwrap());
            let mut address = 0;
            let mut writes = false;
            let port = |role: Role| {
                if role == Role::Following {
                    address += 1;
                } else {
                    address = cells.next().unwrap();
                    writes = role == Role::ReadOrWrite && cells.next() != Some(1);
                }
                format!("[{address}, {writes}]")
            };
            let ports: Vec<_> = row.ports.iter().map(|port| port.role).map(port).collect();
            let (kind, coefficient) = (block.gate, coefficient.unwrap_or(0));
            gates.push(format!(
                r#"["{kind:?}", {coefficient}, [{}]]"#,
                ports.join(", ")
            ));
        }
    }
    gates
}

/// Returns one line of JSON for a gadget, which relates some words to some elements. `sizes` are the constants
/// that its claim needs.
fn export(
    name: &str,
    sizes: &[usize],
    gadget: impl for<'t> FnOnce(Tracer<'t>) -> (Vec<Word>, Vec<Traced<'t>>),
) -> String {
    let mut line = format!(r#"{{"name": "{name}", "sizes": {sizes:?}, "#);
    let recording = Tracer::record(Tape::default(), |tracer| {
        let (words, elements) = gadget(tracer);
        let words = Vec::from_iter(words.iter().map(|word| word.wire().address()));
        let elements = Vec::from_iter(elements.iter().map(|&it| tracer.wire(it).address()));
        write!(line, r#""words": {words:?}, "elements": {elements:?}, "#).unwrap();
        Ok(tracer.constant_digest(&[0; 32]))
    });
    let recording = recording.unwrap();
    assert_eq!(recording.failed_gate(), None, "{name}");
    assert_eq!(recording.unchecked_hints(), 0, "{name}");
    format!("{line}\"gates\": [{}]}}\n", gates(&recording).join(", "))
}

/// Returns hints of these elements of M31.
fn hints<'t>(tracer: Tracer<'t>, values: impl IntoIterator<Item = u32>) -> Vec<Traced<'t>> {
    let hint = |value| tracer.hint_base(M31::from(value)).0;
    values.into_iter().map(hint).collect()
}

/// Exports an operation on a list and the bits of an offset. The elements are the offset, the list and the results.
fn export_with_offset(
    name: &str,
    list_length: usize,
    operation: impl for<'t> FnOnce(&[Traced<'t>], &[Traced<'t>]) -> Vec<Traced<'t>>,
) -> String {
    const OFFSET_BITS: usize = 3;
    export(name, &[OFFSET_BITS, list_length], |tracer| {
        let mut elements = hints(tracer, (1..).take(1 + list_length));
        let bits = tracer.bits_below(elements[0], OFFSET_BITS);
        elements.extend(operation(&elements[1..], &bits));
        (Vec::new(), elements)
    })
}

/// The words are the first block and the digest. The elements are the length and the rest of the message.
fn export_hash() -> String {
    // The last block is partial, and the bits of a length could name a fourth.
    const REST_WORDS: u32 = 2 * BLOCK_WORDS as u32 + 3;
    export("hash_up_to", &[], |tracer| {
        let first = from_fn(|i| tracer.tape().hint_word(i as u32));
        let elements = hints(tracer, (0..=REST_WORDS).rev());
        let digest = tracer.hash_up_to(*b"personal", &first, &elements[1..], elements[0]);
        ([&first[..], &digest.words].concat(), elements)
    })
}

/// The words are the lengths of the prompt and of the answer.
fn export_lengths() -> String {
    // The most rows give the widest range checks. Constant ids and no slots for choices keep the other gates few.
    let class = Class::new(4096, 8);
    let mut input = class.blank().input();
    input.output.truncate(3);
    let descriptor = stored(LLAMA).registered.descriptor;
    let sizes = [class.rows, class.checked].map(|size| size as usize);
    export("lengths", &sizes, |tracer| {
        let ids = vec![Traced::ZERO; input.ids.len()];
        let wires = PaddedWires::new(tracer, descriptor.int16().unwrap(), class, &input, ids);
        wires.answer();
        (wires.words[..2].to_vec(), Vec::new())
    })
}

#[test]
fn every_gadget_reads_all_its_hints() {
    let descriptor = stored(CLASSIFIER).registered.descriptor;
    let vocab = descriptor.vocab() as usize;
    let output = PublicInput {
        output: vec![-5],
        ..PublicInput::default()
    };
    let lines = [
        export("draw", &[], |tracer| {
            let words = [1, 2, 3, 4, 5].map(|word| tracer.tape().hint_word(word));
            (words.to_vec(), tracer.skip_p(&words))
        }),
        export("bits", &[], |tracer| {
            let word = tracer.tape().hint_word(6);
            (vec![word], tracer.bits(word))
        }),
        export("token", &[vocab], |tracer| {
            let wires = StatementWires::new(tracer, &descriptor, &PublicInput::text(vec![1]));
            (wires.id_words, Vec::new())
        }),
        export("output", &[], |tracer| {
            let wires = StatementWires::new(tracer, &descriptor, &output);
            (wires.output_words, wires.output)
        }),
        // Each has results beyond the list, or beyond the largest offset.
        export_with_offset("below", 0, |_, bits| below(bits, 10)),
        export_with_offset("shift_down", 9, |list, bits| shift_down(list, bits, 4)),
        export_with_offset("shift_up", 4, |list, bits| shift_up(list, bits, 9)),
        export_hash(),
        export_lengths(),
    ];
    if let Some(path) = std::env::var_os("EXPORT_GADGETS") {
        std::fs::write(path, lines.concat()).unwrap();
    }
}
