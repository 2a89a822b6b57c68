//! Builds and encodes one part of a divided segment. Its *directions* say which step it performs,
//! and which claims it reads from which *pages* of the segment's calldata.

use super::super::calldata::ClaimsShape;
use super::super::cost::{self, Load};
use super::super::felts::{WORDS, extension_felts};
use super::super::words::WordWriter;
use super::super::{Felt, Program, ProgramError};
use super::items::{ItemRun, List};
use std::ops::Range;

/// Number of felts in a page. Every call repeats a hash for each page, and a part that needs one
/// claim of a page sends all of it.
pub(in crate::chain) const PAGE_FELTS: usize = 16;
const PAGE_ELEMENTS: usize = 2 * PAGE_FELTS;
/// Felts of a part in a call besides directions, program and data: a hash and three lengths.
const PART_NUMBERS: usize = 4;

/// The step that a part performs. The numbers are those in its directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::chain) enum PartKind {
    /// LogUp and the rounds of the product sumcheck.
    ProductRounds = 0,
    /// The rounds of the final sumcheck.
    FinalRounds = 1,
    /// A run of the items in both sumchecks' last equations.
    Items = 2,
    /// The row step.
    Rows = 3,
}

/// One part of a divided segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::chain) struct Part {
    kind: PartKind,
    directions: Vec<u64>,
    program: Program,
    program_felts: usize,
    /// The pages that it reads, ascending.
    pages: Vec<usize>,
    /// The nonces or row rounds that it reads, as a range of the segment's calldata.
    rest: Range<usize>,
    /// Estimated gas of its step, without that of receiving its felts.
    step_gas: u64,
}

/// Returns the number of pages of a segment's claims.
pub(in crate::chain) fn page_count(program: &Program, h: usize) -> usize {
    ClaimsShape::of(program, h)
        .layout()
        .columns
        .end
        .div_ceil(PAGE_ELEMENTS)
}

impl Part {
    pub(super) fn product_rounds(whole: &Program, h: usize) -> Result<Self, ProgramError> {
        let shape = ClaimsShape::of(whole, h);
        let pages = 0..shape.layout().weights.end.div_ceil(PAGE_ELEMENTS);
        let mut arguments = WordWriter::default();
        arguments.write_word("products", shape.products as u64)?;
        Ok(Self {
            step_gas: cost::product_rounds_gas(&shape),
            ..Self::new(
                PartKind::ProductRounds,
                with_oracles(whole),
                pages.collect(),
                arguments,
            )?
        })
    }

    pub(super) fn final_rounds(whole: &Program, h: usize) -> Result<Self, ProgramError> {
        let shape = ClaimsShape::of(whole, h);
        let layout = shape.layout();
        let end = layout.columns.end;
        let padding = end..end.next_multiple_of(PAGE_ELEMENTS);
        let lists = [layout.final_rounds, layout.columns, padding].map(Vec::from_iter);
        let program = Program {
            sizes: whole.sizes,
            stack: whole.stack.clone(),
            ..Program::default()
        };
        Ok(Self {
            rest: extension_felts(end)..shape.felts(),
            step_gas: cost::final_rounds_gas(&shape),
            ..Self::reading(
                PartKind::FinalRounds,
                program,
                WordWriter::default(),
                &lists,
            )?
        })
    }

    pub(super) fn items(
        whole: &Program,
        h: usize,
        items: Range<usize>,
    ) -> Result<Self, ProgramError> {
        let run = ItemRun::new(whole, items)?;
        let layout = ClaimsShape::of(whole, h).layout();
        let positions = |list, all: Range<usize>| -> Vec<usize> {
            run.references(list)
                .iter()
                .map(|index| all.start + index)
                .collect()
        };
        let lists = [
            positions(List::Functions, layout.tables),
            positions(List::Accumulators, layout.accumulators),
            positions(List::Claims, layout.claims),
            positions(List::Matrices, layout.weights),
            positions(List::Columns, layout.columns),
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

    pub(super) fn rows(whole: &Program, h: usize) -> Result<Self, ProgramError> {
        let shape = ClaimsShape::of(whole, h);
        let layout = shape.layout();
        let lists = [layout.tables, layout.weights].map(Vec::from_iter);
        Ok(Self {
            rest: shape.felts()..cost::data_felts(whole, h),
            step_gas: cost::rows_gas(whole, h),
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
            kind,
            directions: directions.words,
            program_felts: program.felts()?,
            program,
            pages,
            rest: 0..0,
            step_gas: 0,
        })
    }

    pub const fn kind(&self) -> PartKind {
        self.kind
    }

    /// Returns the size of the directions and the program.
    pub fn code_felts(&self) -> usize {
        WORDS.felts(self.directions.len()) + self.program_felts
    }

    /// Returns the size of the pages, nonces and row rounds.
    pub fn data_felts(&self) -> usize {
        self.pages.len() * PAGE_FELTS + self.rest.len()
    }

    /// Returns what the part adds to a call.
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

    /// Returns the part's data, given all pages and the calldata of the whole segment.
    pub fn data(&self, pages: &[Felt], whole: &[Felt]) -> Option<Vec<Felt>> {
        let mut out = Vec::new();
        for &page in &self.pages {
            out.extend(pages.chunks(PAGE_FELTS).nth(page)?);
        }
        out.extend(whole.get(self.rest.clone())?);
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
