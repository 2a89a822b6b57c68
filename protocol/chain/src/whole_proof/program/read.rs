//! Decodes a program (a segment's circuit as the verifier contract reads it) from felts, in the
//! layout given in `docs/specification/chain-format.md`, which also lists the numbers that identify
//! each kind of item.
//!
//! This module checks only the structure. [`Program::read`] then re-encodes the result and compares
//! the felts, which rejects every non-canonical encoding.

use super::{
    Entries, Group, Leaf, LeafKind, Product, Program, ProgramSelection, Public, Relation, RowBlock,
    Sizes, TableClaim, TableColumn, Term, Values,
};
use crate::felts::{Felts, WORDS};
use crate::whole_proof::words::{COEFFICIENT_BOUND, DETACHED_FLAG, INDEX_BOUND, WordReader};
use crate::{Felt, ReadError};
use obelysk_protocol::circuit::expr::{MAX_DEGREE, Source};
use obelysk_protocol::circuit::segment::{Eval, Factor, Value};
use obelysk_protocol::field::M31;

/// The list lengths that a program's header declares.
struct Counts {
    columns: usize,
    products: usize,
    matrices: usize,
    tables: usize,
    constraints: usize,
    relations: usize,
    params: usize,
    publics: usize,
    selections: usize,
    leaves: usize,
}

pub(super) fn read_program(
    felts: &mut Felts<'_>,
    lists: &[Vec<Felt>],
) -> Result<Program, ReadError> {
    let read_count = |felts: &mut Felts<'_>| {
        felts
            .number()
            .map(|n| usize::try_from(n).unwrap_or(usize::MAX))
    };
    let word_felts = read_count(felts)?;
    let coefficient_count = read_count(felts)?;
    let data_felts = read_count(felts)?;
    let per_felt = WORDS.per_felt();
    let words = felts.numbers(WORDS, word_felts.saturating_mul(per_felt))?;
    let coefficients = felts.symbols(coefficient_count)?;
    let data_start = felts.position();
    let mut reader = WordReader::new(&words, &coefficients);
    let (sizes, counts) = read_header(&mut reader)?;
    let stack = reader.read_list(|reader| {
        Ok(Group {
            log: reader.read_log()?,
            columns: reader.read_list(WordReader::read_column)?,
        })
    })?;
    let mut program = Program {
        sizes,
        stack,
        mask: read_mask(&mut reader, sizes.token_log)?,
        ..Program::default()
    };
    if program.columns() != counts.columns {
        return Err(reader.error("the stack's column count differs from the header's"));
    }
    program.column_logs()?;
    let params = reader.read_items(counts.params, |reader| {
        Ok((reader.read_log()?, reader.read_u32()?))
    })?;
    let publics = reader.read_items(counts.publics, read_public_column)?;
    program.selections = reader.read_items(counts.selections, read_selection)?;
    program.matrices = reader.read_items(counts.matrices, |reader| {
        Ok((reader.read_word()?, reader.read_word()?))
    })?;
    program.tables = reader.read_items(counts.tables, |reader| {
        Ok(TableClaim {
            first: reader.read_u32()?,
            limbs: reader.read_word()?,
            tiles_log: reader.read_log()?,
            vars: reader.read_log()?,
        })
    })?;
    program.products = reader.read_items(counts.products, read_product)?;
    program.leaves = reader.read_items(counts.leaves, read_leaf)?;
    program.constraints = reader.read_items(counts.constraints, |reader| {
        Ok((reader.read_log()?, read_expression(reader)?))
    })?;
    program.relations = reader.read_items(counts.relations, read_relation)?;
    reader.finish(per_felt)?;
    let mut lists = lists.iter();
    for (log, n) in params {
        let (values, apart) = read_value_list(felts, n, &mut lists)?;
        program.params.push(Values { log, values, apart });
    }
    for (mut public, n) in publics {
        if let Public::Table { values, apart, .. } = &mut public {
            (*values, *apart) = read_value_list(felts, n, &mut lists)?;
        }
        program.publics.push(public);
    }
    if lists.next().is_some() {
        return Err(ReadError::Program {
            at: 0,
            what: "more detached lists were given than the program has",
        });
    }
    check_sizes(&program)?;
    if felts.position() - data_start == data_felts {
        Ok(program)
    } else {
        Err(ReadError::Program {
            at: 0,
            what: "the data length differs from the declared length",
        })
    }
}

/// Reads a list of `count` values, and returns them with a flag for whether the list is detached,
/// that is, sent apart from the program. `count` then includes `DETACHED_FLAG`. The hash of a
/// detached list is skipped here, and checked when the program is re-encoded.
fn read_value_list(
    felts: &mut Felts<'_>,
    count: usize,
    lists: &mut std::slice::Iter<'_, Vec<Felt>>,
) -> Result<(Vec<M31>, bool), ReadError> {
    let Some(n) = count.checked_sub(DETACHED_FLAG as usize) else {
        return Ok((felts.symbols(count)?, false));
    };
    felts.felt()?;
    let mut list_felts = Felts::new(lists.next().ok_or(ReadError::Program {
        at: 0,
        what: "a detached list is missing",
    })?);
    let values = list_felts.symbols(n)?;
    list_felts.finish()?;
    Ok((values, true))
}

/// Checks that no parameter or public table has more values than its variables can index, and that
/// every claimed function lies within the function oracle.
fn check_sizes(program: &Program) -> Result<(), ReadError> {
    let refuse = |what| Err(ReadError::Program { at: 0, what });
    let point_count = |log: usize| 1usize.checked_shl(log as u32).unwrap_or(usize::MAX);
    if program
        .params
        .iter()
        .any(|param| param.values.len() > point_count(param.log))
    {
        return refuse("a parameter has more values than its variables can index");
    }
    let has_too_many_values = |public: &Public| match public {
        Public::Table {
            log_channels,
            values,
            ..
        } => values.len() > point_count(program.sizes.token_log + log_channels),
        Public::Below { .. } | Public::Keys { .. } => false,
    };
    if program.publics.iter().any(has_too_many_values) {
        return refuse("a public column has more values than its variables can index");
    }
    let end_tile = |claim: &TableClaim| claim.first + (claim.limbs << claim.tiles_log);
    if program
        .tables
        .iter()
        .any(|claim| end_tile(claim) > program.sizes.table_tiles)
    {
        return refuse("a function extends beyond the last tile");
    }
    Ok(())
}

fn read_header(reader: &mut WordReader<'_>) -> Result<(Sizes, Counts), ReadError> {
    let mut sizes = Sizes {
        token_log: reader.read_log()?,
        tokens: reader.read_u32()?,
        max_log: reader.read_log()?,
        tree_log: reader.read_log()?,
        rho_len: reader.read_log()?,
        product_vars: reader.read_log()?,
        point_len: reader.read_log()?,
        value_rows: reader.read_u32()?,
        weight_rows: reader.read_u32()?,
        table_tiles: reader.read_u32()?,
        tile_k_log: reader.read_log()?,
        tile_n_log: reader.read_log()?,
        table_tile_log: reader.read_log()?,
        block_heads_log: reader.read_log()?,
        boundary_in: (reader.read_log()?, reader.read_word()?),
        boundary_out: (reader.read_log()?, reader.read_word()?),
        ..Sizes::default()
    };
    let columns = reader.read_word()?;
    let products = reader.read_word()?;
    sizes.claims = reader.read_word()?;
    let counts = Counts {
        columns,
        products,
        matrices: reader.read_word()?,
        tables: reader.read_word()?,
        constraints: reader.read_word()?,
        relations: reader.read_word()?,
        params: reader.read_word()?,
        publics: reader.read_word()?,
        selections: reader.read_word()?,
        leaves: reader.read_word()?,
    };
    sizes.tuple_len = reader.read_word()?;
    // The word is the index of the pooled product plus one, or 0 if there is none.
    sizes.pooled = reader.read_word()?.checked_sub(1);
    Ok((sizes, counts))
}

fn read_mask(
    reader: &mut WordReader<'_>,
    token_log: usize,
) -> Result<Option<Vec<(u32, u32)>>, ReadError> {
    match reader.read_word()? {
        0 => Ok(None),
        1 => Ok(Some(reader.read_items(1 << token_log, read_key_range)?)),
        _ => Err(reader.error("an unknown kind of mask")),
    }
}

fn read_key_range(reader: &mut WordReader<'_>) -> Result<(u32, u32), ReadError> {
    Ok((reader.read_word()? as u32, reader.read_word()? as u32))
}

/// Reads a block of rows if the preceding kind word says that one follows, and otherwise returns
/// the default block.
fn read_row_block(reader: &mut WordReader<'_>, explicit: bool) -> Result<RowBlock, ReadError> {
    Ok(if explicit {
        RowBlock {
            first: reader.read_u32()?,
            filling: reader.read_u32()? as u32,
        }
    } else {
        RowBlock::default()
    })
}

/// Reads a public column without its values, and returns it with the number of values.
fn read_public_column(reader: &mut WordReader<'_>) -> Result<(Public, usize), ReadError> {
    match reader.read_word()? {
        0 => {
            let skip = reader.read_log()?;
            let log_channels = reader.read_log()?;
            Ok((
                Public::Table {
                    skip,
                    log_channels,
                    values: Vec::new(),
                    apart: false,
                },
                reader.read_u32()?,
            ))
        }
        kind @ (1 | 3) => Ok((
            Public::Below {
                log_channels: reader.read_log()?,
                block: reader.read_word()?,
                rows: read_row_block(reader, kind == 3)?,
            },
            0,
        )),
        2 => Ok((
            Public::Keys {
                heads_log: reader.read_log()?,
                visible: reader.read_list(read_key_range)?,
            },
            0,
        )),
        _ => Err(reader.error("an unknown kind of public column")),
    }
}

fn read_selection(reader: &mut WordReader<'_>) -> Result<ProgramSelection, ReadError> {
    let vars = reader.read_log()?;
    let read_fixed_entries = |reader: &mut WordReader<'_>| {
        reader.read_list(|reader| Ok((reader.read_word()? as u32, reader.read_u32()? as u32)))
    };
    let kind = reader.read_word()?;
    // The kind is increased by 4 if a block of rows follows.
    let rows = read_row_block(reader, kind > 3)?;
    let entries = match kind {
        0 => Entries::Fixed(read_fixed_entries(reader)?),
        1 | 5 => Entries::Ids,
        2 | 6 => Entries::Targets,
        3 => Entries::IdsAnd(read_fixed_entries(reader)?),
        _ => return Err(reader.error("an unknown kind of selection")),
    };
    Ok(ProgramSelection {
        vars,
        entries,
        rows,
    })
}

fn read_product(reader: &mut WordReader<'_>) -> Result<Product, ReadError> {
    let vars = reader.read_log()?;
    let factors = reader.read_list(|reader| {
        Ok(match reader.read_word()? {
            0 => Factor::Claim(reader.read_word()?),
            1 => Factor::Weight(reader.read_word()?),
            2 => Factor::Eq {
                offset: reader.read_word()?,
                coords: reader.read_coords()?,
            },
            3 => Factor::OneHot(reader.read_word()?),
            4 => Factor::RealTokens,
            _ => return Err(reader.error("an unknown factor")),
        })
    })?;
    Ok(Product { vars, factors })
}

fn read_leaf(reader: &mut WordReader<'_>) -> Result<Leaf, ReadError> {
    let kind = reader.read_word()?;
    let log = reader.read_log()?;
    let tag = reader.read_u32()? as u32;
    let kind = match kind {
        0 | 2 => LeafKind::Lookup {
            masked: (kind == 2).then_some(Source::Mask),
            inputs: reader.read_list(read_expression)?,
        },
        3 => LeafKind::Lookup {
            masked: Some(Source::Public(reader.read_column()?)),
            inputs: reader.read_list(read_expression)?,
        },
        1 => LeafKind::Table {
            multiplicity: reader.read_column()?,
            columns: reader.read_list(read_table_column)?,
        },
        _ => return Err(reader.error("an unknown kind of leaf")),
    };
    Ok(Leaf { log, tag, kind })
}

fn read_table_column(reader: &mut WordReader<'_>) -> Result<TableColumn, ReadError> {
    let read_shift = |reader: &mut WordReader<'_>| {
        u8::try_from(reader.read_word()?).map_err(|_| reader.error("a shift above 255"))
    };
    Ok(match reader.read_word()? {
        0 => TableColumn::Identity(reader.read_coefficient()?),
        1 => TableColumn::R1Value(read_shift(reader)?),
        2 => TableColumn::R1Saturated(read_shift(reader)?),
        3 => TableColumn::R1Clip(read_shift(reader)?),
        4 => TableColumn::LowBits,
        5 => TableColumn::TopBit,
        6 => TableColumn::HalfFunction(reader.read_word()?),
        7 => TableColumn::Function(reader.read_word()?),
        8 => {
            let offset = reader.read_coefficient()?;
            let words = reader.read_word()?;
            TableColumn::Fields(
                offset,
                reader.read_items(words / 3, |reader| {
                    Ok((
                        reader.read_log()?,
                        reader.read_log()?,
                        reader.read_coefficient()?,
                    ))
                })?,
            )
        }
        _ => return Err(reader.error("an unknown kind of table column")),
    })
}

fn read_expression(reader: &mut WordReader<'_>) -> Result<Vec<Term>, ReadError> {
    reader.read_list(|reader| {
        let (degree, index) = reader.read_tagged(COEFFICIENT_BOUND)?;
        let coef = reader.coefficient_at(index)?;
        Ok(Term {
            coef,
            factors: reader.read_items(degree.min(MAX_DEGREE), WordReader::read_source)?,
        })
    })
}

fn read_relation(reader: &mut WordReader<'_>) -> Result<Relation, ReadError> {
    let terms = reader.read_list(|reader| {
        let coef = reader.read_coefficient()?;
        let lo = reader.read_coords()?;
        let blocks = reader.read_list(WordReader::read_column)?;
        Ok((
            coef,
            Eval {
                blocks,
                lo,
                hi: reader.read_coords()?,
            },
        ))
    })?;
    let constant = match reader.read_word()? {
        0 => None,
        1 => Some((
            reader.read_coefficient()?,
            reader.read_word()?,
            reader.read_coords()?,
        )),
        _ => return Err(reader.error("an unknown kind of constant")),
    };
    let values = reader.read_list(|reader| {
        let coef = reader.read_coefficient()?;
        let value = match reader.read_tagged(INDEX_BOUND)? {
            (0, i) => Value::Accumulator(i),
            (1, i) => Value::Claim(i),
            (2, i) => Value::BoundaryIn(i),
            (3, i) => Value::BoundaryOut(i),
            _ => return Err(reader.error("an unknown value")),
        };
        Ok((coef, value))
    })?;
    Ok(Relation {
        terms,
        constant,
        values,
    })
}
