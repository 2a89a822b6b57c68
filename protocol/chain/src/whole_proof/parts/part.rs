//! Builds and encodes one part of a divided segment. Its *directions* say which step it performs,
//! and which claims it reads from which *pages* of the segment's calldata.

use super::super::cost::{self, Load};
use super::super::words::WordWriter;
use super::items::{ItemRun, List, item_count, take_range};
use super::stream::{ClaimList, ClaimStream};
use crate::calldata::ClaimsShape;
use crate::felts::WORDS;
use crate::{Felt, Program, ProgramError};
use std::ops::Range;

/// Number of felts in a page. Every call repeats a hash for each page, and a part that needs one
/// claim of a page sends all of it.
pub(crate) const PAGE_FELTS: usize = 16;
const PAGE_ELEMENTS: usize = 2 * PAGE_FELTS;
/// Felts of a part in a call besides directions, program and data: a hash and three lengths.
const PART_NUMBERS: usize = 4;
/// Claims in one permutation of the hash function, between which the transcript can pause.
const UNIT_CLAIMS: usize = 4;
/// A run of tiles starts at a multiple of this number.
const UNIT_TILES: usize = 32;

/// The step that a part performs. The numbers are those in its directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PartKind {
    /// A stretch of the transcript, up to the end of the final sumcheck.
    Claims = 0,
    /// A run of the items in both sumchecks' last equations.
    Items = 1,
    /// A run of the weights' tiles in the row step.
    Tiles = 2,
    /// The rest of the row step.
    Rows = 3,
}

impl PartKind {
    /// All kinds, in the order in which they are verified.
    pub const ALL: [Self; 4] = [Self::Claims, Self::Items, Self::Tiles, Self::Rows];

    /// Returns the number of indivisible *units* in this step of a segment.
    pub fn unit_count(self, stream: &ClaimStream<'_>) -> usize {
        match self {
            Self::Claims => stream.lists.iter().map(list_units).sum(),
            Self::Items => item_count(stream.program),
            Self::Tiles => cost::weight_slots(stream.program, stream.h).div_ceil(UNIT_TILES),
            Self::Rows => 1,
        }
    }

    /// Returns the part that performs these units.
    pub fn part(self, stream: &ClaimStream<'_>, units: Range<usize>) -> Result<Part, ProgramError> {
        match self {
            Self::Claims => Part::claims(stream, units),
            Self::Items => Part::items(stream, units),
            Self::Tiles => Part::tiles(stream, units),
            Self::Rows => Part::rows(stream),
        }
    }
}

/// Even an empty list is absorbed.
fn list_units(list: &ClaimList) -> usize {
    list.values.len().div_ceil(UNIT_CLAIMS).max(1)
}

/// One part of a divided segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    directions: Vec<u64>,
    program: Program,
    program_felts: usize,
    /// The pages that it reads, ascending.
    pages: Vec<usize>,
    /// The nonces or row rounds that it reads, as a range of the felts that follow the pages.
    rest: Range<usize>,
    /// Estimated gas of its step, without that of receiving its felts.
    step_gas: u64,
}

/// Returns the number of pages of a segment's claims.
pub(crate) fn page_count(program: &Program, h: usize) -> usize {
    ClaimsShape::of(program, h)
        .layout()
        .columns
        .end
        .div_ceil(PAGE_ELEMENTS)
}

impl Part {
    fn claims(stream: &ClaimStream<'_>, mut units: Range<usize>) -> Result<Self, ProgramError> {
        let is_last = units.end == PartKind::Claims.unit_count(stream);
        let mut runs = WordWriter::default();
        let mut positions = None;
        let mut nonces = 0..0;
        let mut step_gas = 0;
        for (number, list) in stream.lists.iter().enumerate() {
            let own = take_range(&mut units, list_units(list));
            // The rounds and their nonce belong to the list's first unit.
            nonces.start += usize::from(list.has_nonce && own.start > 0);
            nonces.end += usize::from(list.has_nonce && own.end > 0);
            if own.is_empty() {
                continue;
            }
            let run = own.start * UNIT_CLAIMS..list.values.len().min(own.end * UNIT_CLAIMS);
            for word in [number, list.values.len(), run.start, run.len()] {
                runs.write_word("claims of one kind", word as u64)?;
            }
            let stack_index = list.stack_index.map(|first| first + run.start as u64);
            runs.write_u32("columns in the stack", stack_index.unwrap_or(0))?;
            let (start, rounds) = match run.start {
                0 => (list.rounds_start, list.round_count),
                first => (list.values.start + first, 0),
            };
            positions.get_or_insert(start..start).end = list.values.start + run.end;
            step_gas += cost::claims_gas(rounds, run.len(), list.multiplications);
        }
        let positions = positions.unwrap_or_default();
        let pages = positions.start / PAGE_ELEMENTS..positions.end.div_ceil(PAGE_ELEMENTS);
        let padding = usize::from(is_last) * (pages.end * PAGE_ELEMENTS - positions.end);
        let mut arguments = WordWriter::default();
        arguments.write_word("claims", (positions.start % PAGE_ELEMENTS) as u64)?;
        arguments.write_word("runs of claims", runs.words.len() as u64)?;
        arguments.words.extend(runs.words);
        arguments.write_word("claims", padding as u64)?;
        let program = Program {
            sizes: stream.program.sizes,
            ..Program::default()
        };
        Ok(Self {
            rest: nonces,
            step_gas,
            ..Self::new(PartKind::Claims, program, pages.collect(), arguments)?
        })
    }

    fn items(stream: &ClaimStream<'_>, items: Range<usize>) -> Result<Self, ProgramError> {
        let run = ItemRun::new(stream, items)?;
        let layout = &stream.layout;
        let positions = |list, all: &Range<usize>| -> Vec<usize> {
            run.references(list)
                .iter()
                .map(|index| all.start + index)
                .collect()
        };
        let lists = [
            positions(List::Functions, &layout.tables),
            positions(List::Accumulators, &layout.accumulators),
            positions(List::Claims, &layout.claims),
            positions(List::Matrices, &layout.weights),
            run.references(List::Columns).to_vec(),
        ];
        let mut arguments = WordWriter::default();
        arguments.write_u32("products", run.first_product as u64)?;
        arguments.write_u32("leaves", run.first_leaf)?;
        arguments.write_u32("constraints and relations", run.first_equation as u64)?;
        Ok(Self {
            step_gas: cost::items_gas(&run.program),
            ..Self::reading(PartKind::Items, run.program, arguments, &lists)?
        })
    }

    fn tiles(stream: &ClaimStream<'_>, units: Range<usize>) -> Result<Self, ProgramError> {
        let whole = stream.program;
        let end = cost::weight_slots(whole, stream.h).min(units.end * UNIT_TILES);
        let slots = units.start * UNIT_TILES..end;
        let mut arguments = WordWriter::default();
        arguments.write_u32("tiles", slots.start as u64)?;
        arguments.write_u32("tiles", slots.end as u64)?;
        Ok(Self {
            step_gas: cost::tile_run_gas(whole, slots),
            ..Self::new(PartKind::Tiles, with_oracles(whole), Vec::new(), arguments)?
        })
    }

    fn rows(stream: &ClaimStream<'_>) -> Result<Self, ProgramError> {
        let whole = stream.program;
        let shape = ClaimsShape::of(whole, stream.h);
        let layout = shape.layout();
        let lists = [layout.tables, layout.weights].map(Vec::from_iter);
        let round_felts = cost::data_felts(whole, stream.h) - shape.felts();
        Ok(Self {
            rest: shape.nonces..shape.nonces + round_felts,
            step_gas: cost::rows_gas(whole, stream.h),
            ..Self::reading(
                PartKind::Rows,
                with_oracles(whole),
                WordWriter::default(),
                &lists,
            )?
        })
    }

    /// Returns a part that reads lists of claims, given by their positions in the segment's stream.
    /// The positions ascend throughout all lists.
    fn reading(
        kind: PartKind,
        program: Program,
        mut arguments: WordWriter,
        lists: &[Vec<usize>],
    ) -> Result<Self, ProgramError> {
        let mut pages: Vec<usize> = lists
            .iter()
            .flatten()
            .map(|at| at / PAGE_ELEMENTS)
            .collect();
        pages.dedup();
        for list in lists {
            let runs = || list.chunk_by(|a, b| a + 1 == *b);
            arguments.write_word("runs of claims", 2 * runs().count() as u64)?;
            for run in runs() {
                let page = pages.partition_point(|&page| page < run[0] / PAGE_ELEMENTS);
                let first = page * PAGE_ELEMENTS + run[0] % PAGE_ELEMENTS;
                arguments.write_word("claims", first as u64)?;
                arguments.write_word("claims", run.len() as u64)?;
            }
        }
        Self::new(kind, program, pages, arguments)
    }

    fn new(
        kind: PartKind,
        program: Program,
        pages: Vec<usize>,
        arguments: WordWriter,
    ) -> Result<Self, ProgramError> {
        let mut directions = WordWriter::default();
        for &word in [kind as usize, pages.len()].iter().chain(&pages) {
            directions.write_word("pages", word as u64)?;
        }
        directions.words.extend(arguments.words);
        Ok(Self {
            directions: directions.words,
            program_felts: program.felts()?,
            program,
            pages,
            rest: 0..0,
            step_gas: 0,
        })
    }

    /// Returns the size of the directions and the program.
    pub(crate) fn code_felts(&self) -> usize {
        WORDS.felts(self.directions.len()) + self.program_felts
    }

    /// Returns the size of the pages, nonces and row rounds.
    pub fn data_felts(&self) -> usize {
        self.pages.len() * PAGE_FELTS + self.rest.len()
    }

    /// Returns the load that the part adds to a call.
    pub fn load(&self) -> Load {
        let felts = PART_NUMBERS + self.code_felts() + self.data_felts();
        Load {
            felts,
            gas: cost::part_gas(felts) + self.step_gas,
        }
    }

    /// Encodes the length-prefixed directions, and then the program.
    pub(super) fn write(&self) -> Result<Vec<Felt>, ProgramError> {
        let mut out = vec![Felt::from(WORDS.felts(self.directions.len()))];
        WORDS.put(&self.directions, &mut out);
        out.extend(self.program.write()?);
        Ok(out)
    }

    /// Returns the part's data, given all pages and the nonces and row rounds that follow them.
    pub fn data(&self, pages: &[Felt], rest: &[Felt]) -> Option<Vec<Felt>> {
        let mut out = Vec::new();
        for &page in &self.pages {
            out.extend(pages.chunks(PAGE_FELTS).nth(page)?);
        }
        out.extend(rest.get(self.rest.clone())?);
        Some(out)
    }
}

/// Returns a program that has only the sizes, matrices and function claims of `whole`.
fn with_oracles(whole: &Program) -> Program {
    Program {
        sizes: whole.sizes,
        matrices: whole.matrices.clone(),
        tables: whole.tables.clone(),
        ..Program::default()
    }
}
