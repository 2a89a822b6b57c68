//! Divides a computation that is too large for one proof into *sections* (`docs/specification/gates.md`,
//! "Sections").
//!
//! Each gate is in one section. The wires that one section writes and a later one reads form a *link*.
//! The later one takes them as hints, and both hash them into their outputs. If the digests of every link
//! agree, each wire has one value, so the sections together satisfy the whole computation.

#[cfg(test)]
mod tests;

use super::{Recording, Tape, UNUSED, WRITE_BIT, Wire, Word};
use crate::GateError;
use crate::gate::{Gate, word};
use obelysk_protocol::transcript::{Blake2s, Digest, domain};
use obelysk_protocol::verifier::bytes::{BytesError, Reader, put_count};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// log2 of the most *slots*: the runs of equally many addresses between which a section may end.
const SLOTS_LOG: u32 = 12;
/// The most sections in a stored division. A full tape has fewer than 100.
const MAX_SECTIONS: usize = 256;

/// The sections of one computation, as the steps that join their proofs need them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Division {
    count: usize,
    /// The digest of the link between each two sections that have one. The computation's own output leads
    /// from the last section to section `count`.
    links: BTreeMap<[usize; 2], Digest>,
}

/// Returns whether a link has exactly one end in these sections.
fn is_outer([from, to]: [usize; 2], sections: &Range<usize>) -> bool {
    sections.contains(&from) != sections.contains(&to)
}

fn hash(words: impl IntoIterator<Item = u32>) -> Digest {
    let bytes: Vec<u8> = words.into_iter().flat_map(u32::to_le_bytes).collect();
    Blake2s::hash(domain::LINK, &bytes)
}

impl Division {
    /// Returns the number of sections.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.count
    }

    /// Returns the links that have exactly one end in these sections.
    fn outer_links(&self, sections: &Range<usize>) -> impl Iterator<Item = (&[usize; 2], &Digest)> {
        (self.links.iter()).filter(|(ends, _)| is_outer(**ends, sections))
    }

    /// Returns the output of some consecutive sections: the hash of their outer links. All sections
    /// together have the computation's own output.
    #[must_use]
    pub fn output(&self, sections: &Range<usize>) -> Digest {
        let digests: Vec<Digest> = self.outer_links(sections).map(|(_, it)| *it).collect();
        match digests[..] {
            [output] if sections.len() == self.count => output,
            _ => Blake2s::hash(domain::LINK, digests.as_flattened()),
        }
    }

    /// Records [`Self::output`] for two neighbouring runs of sections, and then for both together. Each link
    /// is one hint, so the runs agree about those between them.
    pub(crate) fn record_outputs(
        &self,
        tape: &mut Tape,
        [first, second]: [&Range<usize>; 2],
    ) -> [[Word; 8]; 3] {
        let mut hints = BTreeMap::new();
        [first, second, &(first.start..second.end)].map(|sections| {
            let mut digests: Vec<[Word; 8]> = Vec::new();
            for (ends, digest) in self.outer_links(sections) {
                let hint = || crate::circuit::words_of(digest).map(|word| tape.hint_word(word));
                digests.push(*hints.entry(ends).or_insert_with(hint));
            }
            match digests[..] {
                [output] if sections.len() == self.count => output,
                _ => tape.hash_link(digests.as_flattened()),
            }
        })
    }

    /// Appends the number of sections, and the links.
    pub fn write(&self, out: &mut Vec<u8>) {
        put_count(out, self.count);
        put_count(out, self.links.len());
        for (ends, digest) in &self.links {
            ends.iter().for_each(|&end| put_count(out, end));
            out.extend(digest);
        }
    }

    /// Reads the bytes of [`Self::write`].
    ///
    /// # Errors
    /// [`BytesError`] if they are truncated, or a number is too large.
    pub fn read(reader: &mut Reader<'_>) -> Result<Self, BytesError> {
        let count = reader.count(MAX_SECTIONS)?;
        let mut links = BTreeMap::new();
        for _ in 0..reader.count(count * count)? {
            links.insert(
                [reader.count(count)?, reader.count(count)?],
                reader.digest()?,
            );
        }
        Ok(Self { count, links })
    }
}

/// A whole computation, and the section of each of its gates.
#[derive(Debug)]
pub struct Sections {
    tape: Tape,
    output: [Word; 8],
    count: usize,
    /// For each address, the section of the gate that writes it.
    writers: Vec<u16>,
    /// The cached constants. Each section that reads one makes it again, which costs less than a link.
    constants: BTreeSet<u32>,
    /// The addresses in each link.
    links: BTreeMap<[usize; 2], BTreeSet<u32>>,
}

/// Returns the section of a gate with these ports: the latest in which one of its wires is written.
fn section_of(writers: &[u16], ports: &[u32]) -> usize {
    let sections = ports
        .iter()
        .map(|port| writers[(port & !WRITE_BIT) as usize]);
    sections.max().unwrap_or(0).into()
}

impl Tape {
    fn hash_link(&mut self, words: &[Word]) -> [Word; 8] {
        self.hash_bytes(Blake2s::personal(domain::LINK), words, 4 * words.len())
    }

    /// Returns the ports of each row of a gate.
    fn rows(&self, gate: Gate) -> impl Iterator<Item = &[u32]> {
        self.ports[gate as usize].chunks_exact(gate.row().ports.len())
    }

    /// Ends the computation, and divides it into sections that have at most `max_cells` cells, apart from
    /// their links and padding. The division depends on no wire's value.
    ///
    /// # Errors
    /// As [`Self::finish`].
    pub fn divide(self, output: [Word; 8], max_cells: u64) -> Result<Sections, GateError> {
        self.check_complete(output)?;
        let words = self.constant_words.values().map(|word| word.0);
        let constants = words.chain(self.constant_elements.values().copied());
        let mut sections = Sections {
            constants: constants.map(Wire::address).collect(),
            writers: self.slots(),
            tape: self,
            output,
            count: 0,
            links: BTreeMap::new(),
        };
        sections.merge_slots(max_cells);
        let mut links: BTreeMap<_, BTreeSet<u32>> = BTreeMap::new();
        sections.for_each_foreign_read(|address, from, to| {
            if !sections.constants.contains(&address) {
                links.entry([from, to]).or_default().insert(address);
            }
        });
        Ok(Sections { links, ..sections })
    }

    /// Returns the slot of each address. The wires that one gate writes are all in that of the first.
    fn slots(&self) -> Vec<u16> {
        let address_bits = self.values.len().next_power_of_two().ilog2();
        let shift = address_bits.saturating_sub(SLOTS_LOG);
        let mut slots = vec![0; self.values.len()];
        for ports in Gate::ALL.into_iter().flat_map(|gate| self.rows(gate)) {
            let mut slot = None;
            for address in ports.iter().filter_map(|port| port.checked_sub(WRITE_BIT)) {
                slots[address as usize] = *slot.get_or_insert((address >> shift) as u16);
            }
        }
        slots
    }
}

impl Sections {
    /// Visits each read of a wire that an earlier section writes, with the two sections. The last section also
    /// reads the output. The verifier writes the public wires in every section.
    fn for_each_foreign_read(&self, mut visit: impl FnMut(u32, usize, usize)) {
        let mut visit_row = |ports: &[u32], section: usize| {
            for &port in ports.iter().filter(|&&it| it > UNUSED.0 && it < WRITE_BIT) {
                let writer = usize::from(self.writers[port as usize]);
                if writer != section {
                    visit(port, writer, section);
                }
            }
        };
        for ports in Gate::ALL.into_iter().flat_map(|gate| self.tape.rows(gate)) {
            visit_row(ports, section_of(&self.writers, ports));
        }
        visit_row(&self.output.map(|word| word.0.0), self.count - 1);
    }

    /// Replaces the slots in `writers` with sections. A section ends in the last quarter of its cells, where
    /// the fewest wires are still to be read.
    fn merge_slots(&mut self, max_cells: u64) {
        self.count = usize::from(self.writers.iter().copied().max().unwrap_or(0)) + 1;
        let mut cells = vec![0; self.count];
        for gate in Gate::ALL {
            let width = gate.row().width() as u64;
            for ports in self.tape.rows(gate) {
                cells[section_of(&self.writers, ports)] += width;
            }
        }
        let live = self.live_wires();
        let mut sections: Vec<u16> = Vec::new();
        while sections.len() < self.count {
            let first = sections.len();
            let mut total = 0;
            let mut last = first;
            for (slot, &own) in cells.iter().enumerate().skip(first) {
                let is_too_small = total < max_cells - max_cells / 4;
                total += own;
                if total > max_cells {
                    break;
                }
                if is_too_small || live[slot] <= live[last] {
                    last = slot;
                }
            }
            sections.resize(last + 1, sections.last().map_or(0, |section| section + 1));
        }
        for writer in &mut self.writers {
            *writer = sections[usize::from(*writer)];
        }
        self.count = sections.last().map_or(1, |&last| usize::from(last) + 1);
    }

    /// Returns for each slot how many wires have been written by its end, and are read after it.
    fn live_wires(&self) -> Vec<i64> {
        let mut last_readers = self.writers.clone();
        self.for_each_foreign_read(|address, _, reader| {
            let last = &mut last_readers[address as usize];
            *last = (*last).max(reader as u16);
        });
        for &constant in &self.constants {
            last_readers[constant as usize] = self.writers[constant as usize];
        }
        let mut live = vec![0; self.count];
        for (&writer, &reader) in self.writers.iter().zip(&last_readers) {
            live[usize::from(writer)] += 1;
            live[usize::from(reader)] -= 1;
        }
        for slot in 1..self.count {
            live[slot] += live[slot - 1];
        }
        live
    }

    /// Returns the number of sections, and the digests of their links.
    #[must_use]
    pub fn division(&self) -> Division {
        let words_of = |&address: &u32| {
            let value = self.tape.value(Wire(address));
            match self.tape.is_word[address as usize] {
                true => vec![word(value)],
                false => value.to_vec(),
            }
        };
        let digest = |addresses: &BTreeSet<u32>| hash(addresses.iter().flat_map(words_of));
        let mut links: BTreeMap<_, _> = (self.links.iter())
            .map(|(&ends, addresses)| (ends, digest(addresses)))
            .collect();
        let output = self.output.map(|it| self.tape.peek_word(it).to_le_bytes());
        let output = std::array::from_fn(|i| output[i / 4][i % 4]);
        links.insert([self.count - 1, self.count], output);
        Division {
            count: self.count,
            links,
        }
    }

    /// Returns one section, whose output is [`Division::output`]. It keeps any failure of the whole
    /// computation.
    ///
    /// # Errors
    /// [`GateError::TooLarge`] if there is no such section, or its links make it too large.
    pub fn record(self, section: usize) -> Result<Recording, GateError> {
        match self.count {
            count if section >= count => Err(GateError::TooLarge),
            1 => self.tape.finish(self.output),
            _ => self.copy(Tape::default(), section),
        }
    }

    /// Passes on each section in turn, as [`Self::record`] returns it.
    pub(crate) fn record_each(self, mut visit: impl FnMut(&Recording)) -> Result<(), GateError> {
        let last = self.count - 1;
        for section in 0..last {
            visit(&self.copy(Tape::default(), section)?);
        }
        visit(&self.record(last)?);
        Ok(())
    }

    pub(crate) fn copy(&self, mut tape: Tape, section: usize) -> Result<Recording, GateError> {
        let whole = &self.tape;
        tape.failed_gate = whole.failed_gate;
        // The section's own wire for each address of the whole computation.
        let mut wires = vec![UNUSED; whole.values.len()];
        wires[..2].copy_from_slice(&[Wire::ZERO, Wire::ONE]);
        let links = |end: usize| (self.links.iter()).filter(move |(ends, _)| ends[end] == section);
        for &address in links(1).flat_map(|(_, addresses)| addresses) {
            wires[address as usize] = match whole.is_word[address as usize] {
                true => tape.hint_word(whole.peek_word(Word(Wire(address)))).0,
                false => tape.hint(whole.peek(Wire(address))),
            };
        }
        self.for_each_foreign_read(|address, _, reader| {
            if reader == section && wires[address as usize] == UNUSED {
                wires[address as usize] = match whole.is_word[address as usize] {
                    true => tape.constant_word(whole.peek_word(Word(Wire(address)))).0,
                    false => tape.constant_element(whole.peek(Wire(address))),
                };
            }
        });
        // The results of a mix gate stay consecutive.
        for (address, &writer) in self.writers.iter().enumerate().skip(UNUSED.0 as usize + 1) {
            if usize::from(writer) == section {
                wires[address] = tape.new_wire(whole.values[address], whole.is_word[address]);
            }
        }
        self.copy_gates(&mut tape, section, &wires);

        let mut digests = Vec::new();
        for (_, addresses) in links(1).chain(links(0)) {
            let own = addresses.iter().map(|&address| wires[address as usize]);
            let words: Vec<Word> = own.flat_map(|wire| tape.link_words(wire)).collect();
            digests.extend(tape.hash_link(&words));
        }
        if section + 1 == self.count {
            digests.extend(self.output.map(|word| Word(wires[word.0.0 as usize])));
        }
        let output = tape.hash_link(&digests);
        tape.finish(output)
    }

    fn copy_gates(&self, tape: &mut Tape, section: usize, wires: &[Wire]) {
        for gate in Gate::ALL {
            let rows = self.tape.rows(gate).enumerate();
            for (row, ports) in rows.filter(|(_, it)| section_of(&self.writers, it) == section) {
                if gate == Gate::MulAdd {
                    tape.coefficients.push(self.tape.coefficients[row]);
                }
                for &port in ports {
                    let wire = wires[(port & !WRITE_BIT) as usize];
                    match port & WRITE_BIT {
                        0 => _ = tape.read(gate, wire),
                        _ => tape.ports[gate as usize].push(wire.0 | WRITE_BIT),
                    }
                }
            }
        }
    }
}

impl Tape {
    /// Returns the words that stand for a wire in a link. They read it once, as a result of a mix gate requires.
    fn link_words(&mut self, wire: Wire) -> Vec<Word> {
        if self.is_word[wire.0 as usize] {
            let zero = self.constant_word(0);
            return vec![self.xor([Word(wire), zero, zero])];
        }
        self.coordinates(wire).map(|it| self.encode(it)).to_vec()
    }
}
