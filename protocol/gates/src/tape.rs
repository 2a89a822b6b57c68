//! Runs a computation, and records its gates and wires.
//!
//! A wire does not show its value, and a tape records the same gates whether or not they are
//! satisfied. So a computation has one key for all hints, provided that its caller never branches on
//! them. This crate may peek at a wire, but only to choose the value of another hint.

mod sections;

pub use sections::{Division, Sections};

use crate::GateError;
use crate::circuit::{Block, OUTPUT_ADDRESS, PUBLIC_WIRES, Shape, public_values};
use crate::gate::{Gate, MAX_PORTS, Role, Value, limbs, mix, noise, noise_scale, philox, word};
use crate::table::BYTE_RELATIONS;
use obelysk_protocol::field::{M31, P, QM31, multiply, signed};
use obelysk_protocol::transcript::Digest;
use std::collections::BTreeMap;
use std::ops::Range;

/// The address that padding rows write, and that nothing reads. Gates' wires follow it.
const UNUSED: Wire = Wire(PUBLIC_WIRES + BYTE_RELATIONS as u32);
/// Marks the address of a port that writes.
const WRITE_BIT: u32 = 1 << 31;
/// The most wires on a tape, which then takes about 10 GB. A full tape records nothing more.
const MAX_WIRES: usize = 1 << 28;

/// A QM31 element on one tape.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wire(u32);

impl Wire {
    /// The constant 0.
    pub const ZERO: Self = Self(0);
    /// The constant 1.
    pub const ONE: Self = Self(1);

    /// Returns the wire's address on the bus.
    #[must_use]
    pub const fn address(self) -> u32 {
        self.0
    }
}

/// A 32-bit word on one tape. Only gates that check its range can make one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Word(Wire);

impl Word {
    /// Returns the wire, which carries the word's two limbs.
    pub(crate) const fn wire(self) -> Wire {
        self.0
    }
}

/// A computation that is being recorded.
#[derive(Debug)]
pub struct Tape {
    /// The value at each address.
    values: Vec<Value>,
    /// The number of ports that read each address.
    readers: Vec<u32>,
    /// Whether a gate has shown each address to hold a word.
    is_word: Vec<bool>,
    /// Whether another address was read as a word.
    has_foreign_word: bool,
    /// For each kind of gate, the addresses at the ports of all its rows.
    ports: [Vec<u32>; Gate::ALL.len()],
    /// The coefficient of each [`Gate::MulAdd`].
    coefficients: Vec<M31>,
    constant_words: BTreeMap<u32, Word>,
    constant_elements: BTreeMap<Value, Wire>,
    failed_gate: Option<Gate>,
    is_divisible: bool,
    /// For each hint, the addresses that its gate writes.
    hints: Vec<Range<u32>>,
    /// The errors that a cheating prover adds to the hints with these numbers.
    hint_errors: BTreeMap<usize, M31>,
}

impl Default for Tape {
    fn default() -> Self {
        let mut values = public_values(&Digest::default());
        values.resize(UNUSED.0 as usize + 1, Value::default());
        Self {
            readers: vec![0; values.len()],
            is_word: vec![false; values.len()],
            values,
            ports: Default::default(),
            coefficients: Vec::new(),
            constant_words: BTreeMap::new(),
            has_foreign_word: false,
            constant_elements: BTreeMap::new(),
            failed_gate: None,
            is_divisible: false,
            hints: Vec::new(),
            hint_errors: BTreeMap::new(),
        }
    }
}

fn value_of(element: QM31) -> Value {
    element.to_m31_array().map(|coordinate| coordinate.0 % P)
}

const fn base(coordinate: u32) -> Value {
    [coordinate, 0, 0, 0]
}

impl Tape {
    /// Returns the tape of a cheating prover, which adds errors to the hints with these numbers. It is
    /// for tests that every hint is constrained.
    #[must_use]
    pub fn with_false_hints(errors: impl IntoIterator<Item = (usize, M31)>) -> Self {
        Self {
            hint_errors: errors.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Returns a tape that may be [divided](Self::divide). Its computation should use each wire soon.
    pub(crate) fn divisible() -> Self {
        Self {
            is_divisible: true,
            ..Self::default()
        }
    }

    pub(crate) const fn is_divisible(&self) -> bool {
        self.is_divisible
    }

    /// Lists a hint whose gate writes the next `wires` addresses, and returns its error.
    fn next_hint_error(&mut self, wires: u32) -> M31 {
        let error = self.hint_errors.get(&self.hints.len()).copied();
        let first = self.values.len() as u32;
        if !self.is_full() {
            self.hints.push(first..first + wires);
        }
        error.unwrap_or_default()
    }

    /// Returns a wire's value, from which a prover derives a hint.
    pub(crate) fn peek(&self, wire: Wire) -> QM31 {
        QM31::from_m31_array(self.value(wire).map(M31::from_u32_unchecked))
    }

    /// Like [`Self::peek`], for a word.
    pub(crate) fn peek_word(&self, whole: Word) -> u32 {
        word(self.value(whole.0))
    }

    /// Returns an element of M31 that the prover chooses freely, and its word.
    pub(crate) fn hint_base(&mut self, element: M31) -> (Wire, Word) {
        let value = (element + self.next_hint_error(2)).0;
        let wire = self.write(Gate::Encode, base(value));
        (wire, self.write_word(Gate::Encode, value))
    }

    /// Returns an element that the prover chooses freely.
    pub fn hint(&mut self, element: QM31) -> Wire {
        let element = element + self.next_hint_error(5);
        let wire = self.write(Gate::Coordinates, value_of(element));
        self.write_parts(Gate::Coordinates, value_of(element));
        wire
    }

    /// Returns a word that the prover chooses freely.
    pub fn hint_word(&mut self, value: u32) -> Word {
        let value = value.wrapping_add(self.next_hint_error(5).0);
        let whole = self.write_word(Gate::Bytes, value);
        self.write_parts(Gate::Bytes, value.to_le_bytes().map(u32::from));
        whole
    }

    /// Returns a constant, which becomes part of the key.
    pub fn constant(&mut self, value: M31) -> Wire {
        self.mul_add(Wire::ZERO, Wire::ZERO, value, Wire::ONE)
    }

    /// Like [`Self::constant`], for any element.
    pub(crate) fn constant_element(&mut self, element: QM31) -> Wire {
        if let Some(&known) = self.constant_elements.get(&value_of(element)) {
            return known;
        }
        let coordinates = element.to_m31_array().map(|value| self.constant(value));
        let wire = self.join_coordinates(coordinates);
        self.constant_elements.insert(value_of(element), wire);
        wire
    }

    /// Returns a constant word.
    pub fn constant_word(&mut self, value: u32) -> Word {
        if let Some(&known) = self.constant_words.get(&value) {
            return known;
        }
        let bytes = value
            .to_le_bytes()
            .map(|byte| self.constant(signed(byte.into())));
        let word = self.join_bytes(bytes);
        self.constant_words.insert(value, word);
        word
    }

    /// Returns `a·b + coefficient·c`.
    pub fn mul_add(&mut self, a: Wire, b: Wire, coefficient: M31, c: Wire) -> Wire {
        let result = self.read_operands(a, b, coefficient, c);
        self.write(Gate::MulAdd, result)
    }

    /// Requires that `a·b = product`. With [`Wire::ONE`] as a factor, this is equality.
    pub fn check_product(&mut self, a: Wire, b: Wire, product: Wire) {
        let result = self.read_operands(a, b, signed(0), Wire::ZERO);
        self.check(Gate::MulAdd, product, result);
    }

    /// Requires that two words are equal.
    pub(crate) fn check_words(&mut self, a: Word, b: Word) {
        self.check_product(a.0, Wire::ONE, b.0);
    }

    /// Returns an element's coordinates.
    pub fn coordinates(&mut self, element: Wire) -> [Wire; 4] {
        let value = self.read(Gate::Coordinates, element);
        self.write_parts(Gate::Coordinates, value)
    }

    /// Undoes [`Self::coordinates`], and requires that each is in M31.
    pub fn join_coordinates(&mut self, coordinates: [Wire; 4]) -> Wire {
        let value = coordinates.map(|wire| self.value(wire)[0]);
        let element = self.write(Gate::Coordinates, value);
        self.check_parts(Gate::Coordinates, coordinates, value);
        element
    }

    /// Returns the word that represents an element, and requires that it is in M31.
    pub fn encode(&mut self, element: Wire) -> Word {
        let value = self.value(element)[0];
        self.check(Gate::Encode, element, base(value));
        self.write_word(Gate::Encode, value)
    }

    /// Undoes [`Self::encode`], and requires that the word is below p.
    pub fn decode(&mut self, encoded: Word) -> Wire {
        let value = word(self.value(encoded.0)) % P;
        let element = self.write(Gate::Encode, base(value));
        self.check(Gate::Encode, encoded.0, limbs(value));
        element
    }

    /// Returns a word's bytes, the lowest first.
    pub fn bytes(&mut self, whole: Word) -> [Wire; 4] {
        let value = self.read_word(Gate::Bytes, whole);
        self.write_parts(Gate::Bytes, value.to_le_bytes().map(u32::from))
    }

    /// Undoes [`Self::bytes`], and requires that each is a byte.
    pub fn join_bytes(&mut self, bytes: [Wire; 4]) -> Word {
        let values = bytes.map(|wire| self.value(wire)[0] as u8);
        let whole = self.write_word(Gate::Bytes, u32::from_le_bytes(values));
        self.check_parts(Gate::Bytes, bytes, values.map(u32::from));
        whole
    }

    /// Returns the XOR of three words.
    pub(crate) fn xor(&mut self, words: [Word; 3]) -> Word {
        let [a, b, c] = words.map(|input| self.read_word(Gate::Xor, input));
        self.write_word(Gate::Xor, a ^ b ^ c)
    }

    /// Applies G. The results share a numerator, so each must be read equally often.
    pub(crate) fn mix(&mut self, state: [Word; 4], message: [Word; 2]) -> [Word; 4] {
        let mut read = |input: Word| self.read_word(Gate::Mix, input);
        let mixed = mix(state.map(&mut read), message.map(&mut read));
        mixed.state.map(|output| self.write_word(Gate::Mix, output))
    }

    /// Returns the four words of Philox4x32-10 for a counter and a key.
    pub fn philox(&mut self, counter: [Word; 4], key: [Word; 2]) -> [Word; 4] {
        let mut read = |input: Word| self.read_word(Gate::Philox, input);
        let words = philox(counter.map(&mut read), key.map(&mut read), |_| ());
        words.map(|output| self.write_word(Gate::Philox, output))
    }

    /// Returns the noise of this scale that a uniform word adds to a logit.
    pub fn gumbel(&mut self, uniform: Word, scale: u32) -> Wire {
        let coordinates = noise_scale(scale).map(M31::from_u32_unchecked);
        let scale = self.constant_element(QM31::from_m31_array(coordinates));
        let uniform = self.read_word(Gate::Gumbel, uniform);
        let scale = self.read(Gate::Gumbel, scale);
        self.write(Gate::Gumbel, base(noise(uniform, scale)))
    }

    /// Returns an error if the tape has dropped gates.
    pub(crate) const fn check_size(&self) -> Result<(), GateError> {
        match self.is_full() {
            true => Err(GateError::Unsupported(
                "verifying one of its layer groups takes too many gates: prove a shorter text, or register the model with more --groups",
            )),
            false => Ok(()),
        }
    }

    const fn is_full(&self) -> bool {
        self.values.len() >= MAX_WIRES
    }

    /// Checks that the tape has the whole computation, and that gates have checked all its words.
    fn check_complete(&self, output: [Word; 8]) -> Result<(), GateError> {
        self.check_size()?;
        if self.has_foreign_word || output.iter().any(|it| !self.is_word[it.0.0 as usize]) {
            return Err(GateError::ForeignWord);
        }
        Ok(())
    }

    /// Ends the computation. Its public output is one digest, given as little-endian words.
    ///
    /// # Errors
    /// [`GateError::TooLarge`] if it has too many gates for one proof, and
    /// [`GateError::ForeignWord`].
    pub fn finish(mut self, output: [Word; 8]) -> Result<Recording, GateError> {
        self.check_complete(output)?;
        let mut digest = Digest::default();
        let addresses = (OUTPUT_ADDRESS..).zip(output);
        for ((address, result), bytes) in addresses.zip(digest.as_chunks_mut().0) {
            let value = self.value(result.0);
            *bytes = word(value).to_le_bytes();
            self.values[address as usize] = value;
            self.check_words(result, Word(Wire(address)));
        }
        let widths = Gate::ALL.map(|gate| gate.row().ports.len());
        let counts = std::array::from_fn(|kind| self.ports[kind].len() / widths[kind]);
        let shape = Shape::holding(counts)?;
        for (kind, gate) in Gate::ALL.into_iter().enumerate() {
            self.pad(gate, shape.rows_of(gate) as usize - counts[kind]);
        }
        Ok(Recording {
            tape: self,
            widths,
            shape,
            output: digest,
        })
    }

    /// Adds rows that read 0, and whose results nothing reads.
    fn pad(&mut self, gate: Gate, rows: usize) {
        let row = gate.row();
        for _ in 0..rows {
            self.coefficients
                .extend(row.has_coefficient.then_some(signed(0)));
            for port in &row.ports {
                if port.role == Role::Read {
                    self.read(gate, Wire::ZERO);
                } else {
                    self.ports[gate as usize].push(UNUSED.0 | WRITE_BIT);
                }
            }
        }
    }

    fn value(&self, wire: Wire) -> Value {
        self.values[wire.0 as usize]
    }

    /// Connects the gate's next port to an existing wire, and returns its value.
    fn read(&mut self, gate: Gate, wire: Wire) -> Value {
        if !self.is_full() {
            self.ports[gate as usize].push(wire.0);
            self.readers[wire.0 as usize] += 1;
        }
        self.value(wire)
    }

    /// Like [`Self::read`], where the gate is satisfied only by one value.
    fn check(&mut self, gate: Gate, wire: Wire, expected: Value) {
        if self.read(gate, wire) != expected {
            self.failed_gate.get_or_insert(gate);
        }
    }

    /// Connects the gate's next port to a new wire. No address is written twice.
    fn write(&mut self, gate: Gate, value: Value) -> Wire {
        if self.is_full() {
            return UNUSED;
        }
        let wire = self.new_wire(value, false);
        self.ports[gate as usize].push(wire.0 | WRITE_BIT);
        wire
    }

    fn new_wire(&mut self, value: Value, is_word: bool) -> Wire {
        self.values.push(value);
        self.readers.push(0);
        self.is_word.push(is_word);
        Wire(self.values.len() as u32 - 1)
    }

    fn write_word(&mut self, gate: Gate, value: u32) -> Word {
        let wire = self.write(gate, limbs(value));
        self.is_word[wire.0 as usize] = true;
        Word(wire)
    }

    fn read_word(&mut self, gate: Gate, Word(wire): Word) -> u32 {
        self.has_foreign_word |= !self.is_word[wire.0 as usize];
        word(self.read(gate, wire))
    }

    fn check_parts(&mut self, gate: Gate, wires: [Wire; 4], parts: [u32; 4]) {
        for (wire, part) in wires.into_iter().zip(parts) {
            self.check(gate, wire, base(part));
        }
    }

    fn write_parts(&mut self, gate: Gate, parts: [u32; 4]) -> [Wire; 4] {
        parts.map(|part| self.write(gate, base(part)))
    }

    /// Starts a [`Gate::MulAdd`], and returns its result.
    fn read_operands(&mut self, a: Wire, b: Wire, coefficient: M31, c: Wire) -> Value {
        let coefficient = signed(coefficient.0.into());
        if !self.is_full() {
            self.coefficients.push(coefficient);
        }
        let [a, b, c] = [a, b, c].map(|wire| {
            QM31::from_m31_array(self.read(Gate::MulAdd, wire).map(M31::from_u32_unchecked))
        });
        value_of(multiply(a, b) + c * coefficient)
    }
}

/// A finished computation, padded to its shape.
#[derive(Debug)]
pub struct Recording {
    tape: Tape,
    /// The number of ports of each kind of gate.
    widths: [usize; Gate::ALL.len()],
    shape: Shape,
    output: Digest,
}

impl Recording {
    /// Pads the computation to a larger shape. It stays as it is if it has more of any gate.
    #[must_use]
    pub(crate) fn padded_to(mut self, shape: Shape) -> Self {
        let missing =
            Gate::ALL.map(|gate| shape.rows_of(gate).checked_sub(self.shape.rows_of(gate)));
        let missing: Option<Vec<u32>> = missing.into_iter().collect();
        if let Some(missing) = missing {
            for (gate, rows) in Gate::ALL.into_iter().zip(missing) {
                self.tape.pad(gate, rows as usize);
            }
            self.shape = shape;
        }
        self
    }

    /// Returns the number of rows of each gate.
    #[must_use]
    pub const fn shape(&self) -> Shape {
        self.shape
    }

    /// Returns the public output.
    #[must_use]
    pub const fn output(&self) -> &Digest {
        &self.output
    }

    /// Returns the kind of the first gate that the hints do not satisfy.
    #[must_use]
    pub const fn failed_gate(&self) -> Option<Gate> {
        self.tape.failed_gate
    }

    /// Returns the number of hints.
    #[must_use]
    pub const fn hint_count(&self) -> usize {
        self.tape.hints.len()
    }

    /// Returns the number of hints that no gate reads, so that a prover could change them at will.
    #[must_use]
    pub fn unchecked_hints(&self) -> usize {
        let is_read = |address: u32| self.tape.readers[address as usize] > 0;
        let hints = self.tape.hints.iter().cloned();
        hints.filter(|wires| !wires.clone().any(is_read)).count()
    }

    /// Returns whether two recordings have the same gates, wiring and constants, and so the same key.
    #[must_use]
    pub fn has_same_gates(&self, other: &Self) -> bool {
        self.tape.ports == other.tape.ports && self.tape.coefficients == other.tape.coefficients
    }

    /// Returns the number of readers of each public wire.
    #[must_use]
    pub fn public_readers(&self) -> &[u32] {
        &self.tape.readers[..PUBLIC_WIRES as usize]
    }

    /// Returns the values at the ports of one gate.
    #[must_use]
    pub fn wires(&self, gate: Gate, row: usize) -> [Value; MAX_PORTS] {
        let mut values = [Value::default(); MAX_PORTS];
        for (value, port) in values.iter_mut().zip(self.ports(gate, row)) {
            *value = self.tape.value(Wire(port & !WRITE_BIT));
        }
        values
    }

    /// Returns a block's fixed columns, which depend on no wire's value.
    #[must_use]
    pub fn fixed_columns(&self, block: &Block) -> Vec<Vec<M31>> {
        let row = block.gate.row();
        let mut columns = Vec::new();
        if row.has_coefficient {
            columns.push(self.tape.coefficients[block.rows.clone()].to_vec());
        }
        let address = |port: u32| M31::from_u32_unchecked(port & !WRITE_BIT);
        let numerator = |port: u32| match port.checked_sub(WRITE_BIT) {
            None => signed(1),
            Some(written) => signed(-i64::from(self.tape.readers[written as usize])),
        };
        for (index, port) in row.ports.iter().enumerate() {
            let ports = block
                .rows
                .clone()
                .map(|row| self.ports(block.gate, row)[index]);
            if port.role != Role::Following {
                columns.push(ports.clone().map(address).collect());
            }
            if port.role == Role::ReadOrWrite {
                columns.push(ports.map(numerator).collect());
            }
        }
        columns
    }

    fn ports(&self, gate: Gate, row: usize) -> &[u32] {
        let width = self.widths[gate as usize];
        &self.tape.ports[gate as usize][row * width..][..width]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::field::ONE;

    #[test]
    fn an_unchecked_hint_cannot_pass_for_a_word() {
        let foreign = Tape::default().hint_word(1);
        let mut tape = Tape::default();
        tape.hint(ONE);
        let digest = tape.hash(&[foreign]);
        assert!(matches!(tape.finish(digest), Err(GateError::ForeignWord)));
    }
}
