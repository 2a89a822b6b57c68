//! Encodes a program (a segment's circuit as the verifier contract reads it) as felts, in the
//! layout given in `docs/specification/chain-format.md`, which also lists the numbers that identify
//! each kind of item. A number that does not fit its 16-bit words is an error.

use super::{
    Entries, Leaf, LeafKind, Product, Program, ProgramSelection, Public, Relation, RowBlock,
    TableColumn, Term,
};
use crate::ProgramError;
use crate::felts::{SYMBOLS, WORDS};
use crate::lists::{List, lists};
use crate::whole_proof::words::{
    COEFFICIENT_BOUND, DETACHED_FLAG, INDEX_BOUND, SOURCE_BOUND, WordWriter,
};
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Factor, Value};
use starknet_types_core::felt::Felt;

type WriteResult = Result<(), ProgramError>;

/// Encodes a program. `hash` gives the felt that stands for a detached list.
pub(super) fn write_program(
    program: &Program,
    hash: fn(&List<'_>) -> Felt,
) -> Result<Vec<Felt>, ProgramError> {
    let writer = write_words(program)?;
    let data = list_data(program, hash);
    let mut out = vec![
        Felt::from(WORDS.felts(writer.words.len()) as u64),
        Felt::from(writer.coefficients.len() as u64),
        Felt::from(data.len() as u64),
    ];
    WORDS.put(&writer.words, &mut out);
    SYMBOLS.put(&writer.coefficients, &mut out);
    out.extend(data);
    Ok(out)
}

/// Returns the length of [`write_program`]'s result.
pub(super) fn program_felts(program: &Program) -> Result<usize, ProgramError> {
    let writer = write_words(program)?;
    let data = lists(program).map(|list| {
        if list.apart {
            1
        } else {
            SYMBOLS.felts(list.values.len())
        }
    });
    Ok(3 + WORDS.felts(writer.words.len())
        + SYMBOLS.felts(writer.coefficients.len())
        + data.sum::<usize>())
}

fn write_words(program: &Program) -> Result<WordWriter, ProgramError> {
    let mut writer = WordWriter::default();
    write_header(&mut writer, program)?;
    write_stack(&mut writer, program)?;
    write_public_data(&mut writer, program)?;
    for &(input_tiles, output_tiles) in &program.matrices {
        writer.write_word("tiles along k", input_tiles as u64)?;
        writer.write_word("tiles along n", output_tiles as u64)?;
    }
    for claim in &program.tables {
        writer.write_u32("tiles of functions", claim.first as u64)?;
        writer.write_word("limbs of a function", claim.limbs as u64)?;
        writer.write_log("variables of a function", claim.tiles_log)?;
        writer.write_log("variables of a function", claim.vars)?;
    }
    program
        .products
        .iter()
        .try_for_each(|product| self::write_product(&mut writer, product))?;
    program
        .leaves
        .iter()
        .try_for_each(|leaf| write_leaf(&mut writer, leaf))?;
    for (log, terms) in &program.constraints {
        writer.write_log("variables of a constraint", *log)?;
        write_expression(&mut writer, terms)?;
    }
    program
        .relations
        .iter()
        .try_for_each(|relation| write_relation(&mut writer, relation))?;
    Ok(writer)
}

fn write_header(writer: &mut WordWriter, program: &Program) -> WriteResult {
    let sizes = &program.sizes;
    writer.write_log("variables of the token axis", sizes.token_log)?;
    writer.write_u32("tokens", sizes.tokens as u64)?;
    for v in [
        sizes.max_log,
        sizes.tree_log,
        sizes.rho_len,
        sizes.product_vars,
        sizes.point_len,
    ] {
        writer.write_log("variables", v)?;
    }
    for rows in [sizes.value_rows, sizes.weight_rows, sizes.table_tiles] {
        writer.write_u32("rows of an oracle", rows as u64)?;
    }
    for v in [
        sizes.tile_k_log,
        sizes.tile_n_log,
        sizes.table_tile_log,
        sizes.block_heads_log,
    ] {
        writer.write_log("variables", v)?;
    }
    for (vars, limbs) in [sizes.boundary_in, sizes.boundary_out] {
        writer.write_log("variables of a boundary", vars)?;
        writer.write_word("limbs of a boundary", limbs as u64)?;
    }
    writer.write_word("columns", program.columns() as u64)?;
    let counts = [
        program.products.len(),
        sizes.claims,
        program.matrices.len(),
        program.tables.len(),
        program.constraints.len(),
        program.relations.len(),
        program.params.len(),
        program.publics.len(),
        program.selections.len(),
        program.leaves.len(),
        sizes.tuple_len,
    ];
    for n in counts {
        writer.write_word("items of one kind", n as u64)?;
    }
    writer.write_word("products", sizes.pooled.map_or(0, |i| i + 1) as u64)
}

/// Writes the stack: the ids of the committed columns, grouped by size.
fn write_stack(writer: &mut WordWriter, program: &Program) -> WriteResult {
    writer.write_word("sizes of columns", program.stack.len() as u64)?;
    for group in &program.stack {
        writer.write_log("variables of a column", group.log)?;
        writer.write_columns("columns of a size", &group.columns)?;
    }
    Ok(())
}

/// Writes parts 3 to 6 of the layout: the mask, parameters, public columns and selections.
fn write_public_data(writer: &mut WordWriter, program: &Program) -> WriteResult {
    if let Some(found) = program
        .mask
        .as_ref()
        .map(|m| m.len() as u64)
        .filter(|&n| n != 1 << program.sizes.token_log)
    {
        return Err(ProgramError::Limit {
            what: "rows of the mask",
            found,
            bound: 1 << program.sizes.token_log,
        });
    }
    writer.write_word("mask", program.mask.is_some().into())?;
    write_key_ranges(writer, program.mask.as_deref().unwrap_or_default())?;
    for param in &program.params {
        writer.write_log("variables of a parameter", param.log)?;
        write_list_length(writer, param.values.len(), param.apart)?;
    }
    for public in &program.publics {
        match public {
            Public::Table {
                skip,
                log_channels,
                values,
                apart,
            } => {
                writer.write_word("kind", 0)?;
                writer.write_log("variables of a public column", *skip)?;
                writer.write_log("variables of a public column", *log_channels)?;
                write_list_length(writer, values.len(), *apart)?;
            }
            Public::Below {
                log_channels,
                block,
                rows,
            } => {
                writer.write_word("kind", if *rows == RowBlock::default() { 1 } else { 3 })?;
                writer.write_log("variables of a public column", *log_channels)?;
                writer.write_word("blocks of a public column", *block as u64)?;
                write_row_block(writer, *rows)?;
            }
            Public::Keys { heads_log, visible } => {
                writer.write_word("kind", 2)?;
                writer.write_log("variables of a public column", *heads_log)?;
                writer.write_word("rows of a mask", visible.len() as u64)?;
                write_key_ranges(writer, visible)?;
            }
        }
    }
    program
        .selections
        .iter()
        .try_for_each(|selection| write_selection(writer, selection))
}

fn write_key_ranges(writer: &mut WordWriter, visible: &[(u32, u32)]) -> WriteResult {
    visible
        .iter()
        .flat_map(|&(first, end)| [first, end])
        .try_for_each(|key| writer.write_word("keys", key.into()))
}

/// Writes the length of a list, with the top bit set if the list is detached, that is, sent apart
/// from the program.
fn write_list_length(writer: &mut WordWriter, values: usize, detached: bool) -> WriteResult {
    let what = "values of a parameter or public column";
    let found = values as u64;
    if found >= DETACHED_FLAG {
        return Err(ProgramError::Limit {
            what,
            found,
            bound: DETACHED_FLAG - 1,
        });
    }
    writer.write_u32(
        what,
        if detached {
            found + DETACHED_FLAG
        } else {
            found
        },
    )
}

/// Writes a block of rows. The default block (first row 0, padding token 0) takes no words: the
/// preceding kind word implies it.
fn write_row_block(writer: &mut WordWriter, rows: RowBlock) -> WriteResult {
    if rows == RowBlock::default() {
        return Ok(());
    }
    writer.write_u32("rows", rows.first as u64)?;
    writer.write_u32("tokens", rows.filling.into())
}

fn write_selection(writer: &mut WordWriter, selection: &ProgramSelection) -> WriteResult {
    writer.write_log("variables of a selection", selection.vars)?;
    let (kind, fixed) = match &selection.entries {
        Entries::Fixed(fixed) => (0, Some(fixed)),
        Entries::Ids => (1, None),
        Entries::Targets => (2, None),
        Entries::IdsAnd(fixed) => (3, Some(fixed)),
    };
    // The kind is increased by 4 if a block of rows follows.
    writer.write_word(
        "kind",
        if selection.rows == RowBlock::default() {
            kind
        } else {
            kind + 4
        },
    )?;
    write_row_block(writer, selection.rows)?;
    if let Some(fixed) = fixed {
        writer.write_word("entries of a selection", fixed.len() as u64)?;
        for &(t, k) in fixed {
            writer.write_word("rows of a selection", t.into())?;
            writer.write_u32("columns of a selection", k.into())?;
        }
    }
    Ok(())
}

fn write_product(writer: &mut WordWriter, product: &Product) -> WriteResult {
    writer.write_log("variables of a product", product.vars)?;
    writer.write_word("factors of a product", product.factors.len() as u64)?;
    for factor in &product.factors {
        let (kind, index) = match factor {
            Factor::Claim(i) => (0, Some(*i)),
            Factor::Weight(i) => (1, Some(*i)),
            Factor::Eq { offset, .. } => (2, Some(*offset)),
            Factor::OneHot(i) => (3, Some(*i)),
            Factor::RealTokens => (4, None),
            Factor::Radix(_) => {
                return Err(ProgramError::Limit {
                    what: "factors of hidden biases",
                    found: 1,
                    bound: 0,
                });
            }
        };
        writer.write_word("kind", kind)?;
        if let Some(index) = index {
            writer.write_word("factors", index as u64)?;
        }
        if let Factor::Eq { coords, .. } = factor {
            writer.write_coords(coords)?;
        }
    }
    Ok(())
}

fn write_leaf(writer: &mut WordWriter, leaf: &Leaf) -> WriteResult {
    let (kind, entries) = match &leaf.kind {
        LeafKind::Lookup {
            masked: None,
            inputs,
        } => (0, inputs.len()),
        LeafKind::Table { columns, .. } => (1, columns.len()),
        LeafKind::Lookup {
            masked: Some(Source::Mask),
            inputs,
        } => (2, inputs.len()),
        LeafKind::Lookup {
            masked: Some(Source::Public(_)),
            inputs,
        } => (3, inputs.len()),
        LeafKind::Lookup { .. } => {
            return Err(ProgramError::Limit {
                what: "lookup numerators that are not masks",
                found: 1,
                bound: 0,
            });
        }
    };
    writer.write_word("kind", kind)?;
    writer.write_log("variables of a leaf", leaf.log)?;
    writer.write_u32("tags", leaf.tag.into())?;
    if let LeafKind::Table {
        multiplicity: id, ..
    }
    | LeafKind::Lookup {
        masked: Some(Source::Public(id)),
        ..
    } = &leaf.kind
    {
        writer.write_bounded("columns", (*id).into(), SOURCE_BOUND)?;
    }
    writer.write_word("entries of a tuple", entries as u64)?;
    match &leaf.kind {
        LeafKind::Lookup { inputs, .. } => {
            inputs.iter().try_for_each(|e| write_expression(writer, e))
        }
        LeafKind::Table { columns, .. } => columns
            .iter()
            .try_for_each(|column| write_table_column(writer, column)),
    }
}

fn write_table_column(writer: &mut WordWriter, column: &TableColumn) -> WriteResult {
    let (kind, argument) = match *column {
        TableColumn::Identity(offset) => (0, Some(writer.intern(offset)?)),
        TableColumn::R1Value(e) => (1, Some(e.into())),
        TableColumn::R1Saturated(e) => (2, Some(e.into())),
        TableColumn::R1Clip(e) => (3, Some(e.into())),
        TableColumn::LowBits => (4, None),
        TableColumn::TopBit => (5, None),
        TableColumn::HalfFunction(i) => (6, Some(i as u64)),
        TableColumn::Function(i) => (7, Some(i as u64)),
        TableColumn::Fields(offset, _) => (8, Some(writer.intern(offset)?)),
    };
    writer.write_word("kind", kind)?;
    argument.map_or(Ok(()), |v| writer.write_word("functions", v))?;
    if let TableColumn::Fields(_, fields) = column {
        writer.write_word("words of fields", 3 * fields.len() as u64)?;
        for &(from, bits, scale) in fields {
            writer.write_log("bits of a field", from)?;
            writer.write_log("bits of a field", bits)?;
            writer.write_coefficient(scale)?;
        }
    }
    Ok(())
}

fn write_expression(writer: &mut WordWriter, terms: &[Term]) -> WriteResult {
    writer.write_word("terms of an expression", terms.len() as u64)?;
    for term in terms {
        let index = writer.intern(term.coef)?;
        writer.write_tagged(
            "coefficients",
            term.factors.len() as u64,
            index,
            COEFFICIENT_BOUND,
        )?;
        term.factors
            .iter()
            .try_for_each(|&source| writer.write_source(source))?;
    }
    Ok(())
}

fn write_relation(writer: &mut WordWriter, relation: &Relation) -> WriteResult {
    writer.write_word("terms of a relation", relation.terms.len() as u64)?;
    for (coef, eval) in &relation.terms {
        writer.write_coefficient(*coef)?;
        writer.write_coords(&eval.lo)?;
        writer.write_columns("blocks", &eval.blocks)?;
        writer.write_coords(&eval.hi)?;
    }
    writer.write_word("constant", relation.constant.is_some().into())?;
    if let Some((coef, blocks, hi)) = &relation.constant {
        writer.write_coefficient(*coef)?;
        writer.write_word("blocks", *blocks as u64)?;
        writer.write_coords(hi)?;
    }
    writer.write_word("values of a relation", relation.values.len() as u64)?;
    for (coef, value) in &relation.values {
        writer.write_coefficient(*coef)?;
        let (kind, index) = match *value {
            Value::Accumulator(i) => (0, i),
            Value::Claim(i) => (1, i),
            Value::BoundaryIn(i) => (2, i),
            Value::BoundaryOut(i) => (3, i),
        };
        writer.write_tagged(
            "values that relations name",
            kind,
            index as u64,
            INDEX_BOUND,
        )?;
    }
    Ok(())
}

/// Returns the values of the parameters, then of the public tables. Each list starts in a new felt,
/// and a detached list is replaced by its hash.
fn list_data(program: &Program, hash: fn(&List<'_>) -> Felt) -> Vec<Felt> {
    lists(program)
        .flat_map(|list| {
            if list.apart {
                vec![hash(&list)]
            } else {
                list.felts()
            }
        })
        .collect()
}
