//! Decodes a program: a segment's circuit, encoded for the contract as 16-bit words, coefficients
//! and data (`docs/specification/chain-format.md`). Mirrors the decoder in `protocol/chain`.
//!
//! The caller must check the program's hash, which guarantees that it is the registered circuit.
//! Reads are still bounds-checked: no list may run past the end, no index may exceed its list, and
//! the lengths of the three parts must add up.

use crate::field::{M31, unpack8};
use crate::words::{Words, WordsTrait};
use crate::transcript::power;

/// Sizes and counts of a circuit.
#[derive(Copy, Drop)]
pub struct Header {
    /// Number of variables of the token axis: the low bits of a row index, which select the token.
    pub token_log: u32,
    pub tokens: u32,
    /// Number of rounds of the final sumcheck: log2 of the largest column's size.
    pub max_log: u32,
    /// Number of layers of the LogUp tree.
    pub tree_log: u32,
    /// Number of coordinates of rho, the point at which lookups and constraints are claimed.
    pub rho_len: u32,
    /// Number of rounds of the product sumcheck.
    pub product_vars: u32,
    /// Number of coordinates of r, the point at which the final sumcheck ends.
    pub point_len: u32,
    /// Numbers of rows in the value oracle and the weight oracle.
    pub value_rows: u32,
    pub weight_rows: u32,
    /// Number of tiles (fixed-size blocks) in the tables oracle, or 0 if no function is claimed.
    pub table_tiles: u32,
    /// log2 of a weight tile's sides along the inputs (k) and the outputs (n).
    pub tile_k_log: u32,
    pub tile_n_log: u32,
    /// log2 of the size of a function table's tile.
    pub table_tile_log: u32,
    /// log2 of the number of attention heads in a block.
    pub block_heads_log: u32,
    /// Numbers of coordinates and limbs of the boundaries before and after the segment.
    pub in_vars: u32,
    pub in_limbs: u32,
    pub out_vars: u32,
    pub out_limbs: u32,
    pub columns: u32,
    pub products: u32,
    /// Number of claimed evaluations of product inputs.
    pub claims: u32,
    pub matrices: u32,
    /// Number of claims about function tables.
    pub tables: u32,
    pub constraints: u32,
    pub relations: u32,
    pub params: u32,
    /// Number of public columns.
    pub publics: u32,
    pub selections: u32,
    /// Number of blocks of leaves in the LogUp tree.
    pub leaves: u32,
    /// Largest number of entries in a lookup tuple.
    pub tuple_len: u32,
    /// One more than the index of the product that gives an encoder's output, or 0 if there is
    /// none.
    pub pooled: u32,
}

/// The columns that have `2^log` rows, with their ids in ascending order.
#[derive(Copy, Drop)]
pub struct Group {
    pub log: u32,
    pub ids: Span<u32>,
}

/// A list of `count` integers in the program's data, packed eight per felt in `felts`. For a
/// detached list (`apart`), `felts` holds only the hash of the packed list.
#[derive(Copy, Drop)]
pub struct Values {
    pub log: u32,
    pub count: u32,
    pub apart: bool,
    pub felts: Span<felt252>,
}

/// Flag that is added to the count of a detached list.
const APART: u32 = 0x80000000;

/// The block of the statement's rows that a token axis covers, starting at row `first`. Rows beyond
/// the statement's last row have the target `filling`.
#[derive(Copy, Drop)]
pub struct Block {
    pub first: u32,
    pub filling: u32,
}

/// A public column, known to both the prover and the verifier.
#[derive(Copy, Drop)]
pub enum Public {
    /// A table of values per (token, channel): the number of index bits skipped between the token
    /// and the channel, and the values, whose `log` is log2 of the number of channels.
    Table: (u32, Values),
    /// An indicator of the channels below each row's target: log2 of the number of channels, the
    /// index of their block, and the block of rows.
    Below: (u32, u32, Block),
    /// An attention mask: log2 of the number of heads, whose bits are between the query's and the
    /// key's, and the start and end of each row's visible keys.
    Keys: (u32, Span<u32>),
}

/// A public selection: a matrix with a 1 at each entry `(t, k)`, where `t` is a token row and `k`
/// the summed index. It holds the number of summed variables, the kind, the block of rows, and the
/// fixed entries as triples (t, k low, k high).
///
/// Kind 0 has fixed entries, kind 1 selects each row's token id, kind 2 selects each row's target
/// (its claimed next token), and kind 3 combines 0 and 1.
#[derive(Copy, Drop)]
pub struct Selection {
    pub vars: u32,
    pub kind: u32,
    pub block: Block,
    pub fixed: Span<u32>,
}

/// A function table, such as the activation, in the oracle that the registration commits to: its
/// first tile, its number of limbs, log2 of the tiles per limb, and log2 of its number of entries.
#[derive(Copy, Drop)]
pub struct Function {
    pub first: u32,
    pub limbs: u32,
    pub tiles_log: u32,
    pub n: u32,
}

/// Number of words that encode a function. The index of its first tile takes two.
const FUNCTION: u32 = 5;

/// The part of a program that precedes the products.
#[derive(Copy, Drop)]
pub struct Circuit {
    pub header: Box<Header>,
    pub coefs: Span<M31>,
    pub groups: Span<Group>,
    /// The start and end of the visible keys for each row of the token axis, interleaved. Empty if
    /// there is no attention mask.
    pub mask: Span<u32>,
    pub params: Span<Values>,
    pub publics: Span<Public>,
    pub selections: Span<Selection>,
    /// The numbers of tiles along k and n for each matrix.
    pub matrices: Span<u32>,
    /// See [`next_function`].
    pub functions: Span<u32>,
}

/// Returns the program that `felts` stand for: themselves or, if they begin with 0, `previous` with
/// their changes. The caller must check the hash of the result.
#[inline(never)]
pub fn restore(mut felts: Span<felt252>, previous: Span<felt252>) -> Span<felt252> {
    if felts.is_empty() || *felts.at(0) != 0 {
        return felts;
    }
    let _marker = felts.pop_front();
    let mut out: Array<felt252> = array![];
    while !felts.is_empty() {
        let (copied, replaced) = (size(ref felts), size(ref felts));
        assert(out.len() + copied <= previous.len(), 'segment: program');
        out.append_span(previous.slice(out.len(), copied));
        out.append_span(take(ref felts, replaced));
    }
    out.span()
}

/// Reads a program up to its products. Returns the unread words and the circuit.
pub fn open(mut program: Span<felt252>) -> (Words, Box<Circuit>) {
    let words = size(ref program);
    let coefs = size(ref program);
    let data = size(ref program);
    let words_part = take(ref program, words);
    let coefs_part = take(ref program, (coefs + 7) / 8);
    let data_part = take(ref program, data);
    assert(program.is_empty(), 'program left over');
    let mut w = WordsTrait::new(words_part);
    let circuit = circuit(ref w, coefficients(coefs_part, coefs), data_part);
    (w, circuit)
}

/// Unpacks the first `n` integers from the felts, eight per felt.
fn coefficients(mut felts: Span<felt252>, n: u32) -> Span<M31> {
    let mut out: Array<M31> = array![];
    while let Option::Some(felt) = felts.pop_front() {
        out.append_span(unpack8(*felt).span());
    }
    // The last felt may hold fewer than eight integers. Truncating ensures that an index beyond the
    // count is rejected.
    out.span().slice(0, n)
}

#[inline(never)]
fn size(ref program: Span<felt252>) -> u32 {
    (*program.pop_front().expect('program ends')).try_into().expect('program size')
}

#[inline(never)]
fn take(ref felts: Span<felt252>, n: u32) -> Span<felt252> {
    assert(n <= felts.len(), 'program ends');
    let taken = felts.slice(0, n);
    felts = felts.slice(n, felts.len() - n);
    taken
}

/// Reads the words up to the products, and the lists in `data` that they describe.
#[inline(never)]
fn circuit(ref w: Words, coefs: Span<M31>, data: Span<felt252>) -> Box<Circuit> {
    let header = header(ref w);
    let groups = groups(ref w);
    let present = w.next();
    assert(present < 2, 'mask');
    let mask = w.take(present * 2 * power(header.token_log));
    let mut data = data;
    let params = params(ref w, header.params, ref data);
    let publics = publics(ref w, header.publics, ref data);
    assert(data.is_empty(), 'data left over');
    let selections = selections(ref w, header.selections);
    let matrices = w.take(2 * header.matrices);
    let functions = w.take(FUNCTION * header.tables);
    BoxTrait::new(Circuit { header, coefs, groups, mask, params, publics, selections, matrices, functions })
}

/// Number of words in the header. Four of its fields take two words each.
const HEADER: u32 = 35;

fn header(ref w: Words) -> Box<Header> {
    let mut all = w.take(HEADER);
    let [
        token_log, tokens, tokens_high, max_log, tree_log, rho_len, product_vars, point_len, value_rows, value_rows_high, weight_rows,
        weight_rows_high, table_tiles, table_tiles_high, tile_k_log, tile_n_log, table_tile_log, block_heads_log, in_vars, in_limbs,
        out_vars, out_limbs, columns, products, claims, matrices, tables, constraints, relations, params, publics, selections, leaves,
        tuple_len, pooled,
    ] =
        (*all.multi_pop_front::<35>().unwrap())
        .unbox();
    BoxTrait::new(
        Header {
            token_log,
            tokens: tokens + 0x10000 * tokens_high,
            max_log,
            tree_log,
            rho_len,
            product_vars,
            point_len,
            value_rows: value_rows + 0x10000 * value_rows_high,
            weight_rows: weight_rows + 0x10000 * weight_rows_high,
            table_tiles: table_tiles + 0x10000 * table_tiles_high,
            tile_k_log,
            tile_n_log,
            table_tile_log,
            block_heads_log,
            in_vars,
            in_limbs,
            out_vars,
            out_limbs,
            columns,
            products,
            claims,
            matrices,
            tables,
            constraints,
            relations,
            params,
            publics,
            selections,
            leaves,
            tuple_len,
            pooled,
        },
    )
}

fn groups(ref w: Words) -> Span<Group> {
    let mut out: Array<Group> = array![];
    let mut left = w.next();
    while left != 0 {
        let log = w.next();
        out.append(Group { log, ids: w.list() });
        left -= 1;
    }
    out.span()
}

/// Takes a list from the program's data. `count` includes the [`APART`] flag of a detached list.
#[inline(never)]
fn values(log: u32, count: u32, ref data: Span<felt252>) -> Values {
    let (apart, count) = DivRem::div_rem(count, APART.try_into().unwrap());
    let apart = apart != 0;
    let felts = if apart {
        1
    } else {
        (count + 7) / 8
    };
    Values { log, count, apart, felts: take(ref data, felts) }
}

/// Reads a block of rows if `named` is set. Otherwise returns the first block, with a filling of 0.
#[inline(never)]
fn block(ref w: Words, named: bool) -> Block {
    if named {
        Block { first: w.next2(), filling: w.next2() }
    } else {
        Block { first: 0, filling: 0 }
    }
}

fn params(ref w: Words, n: u32, ref data: Span<felt252>) -> Span<Values> {
    let mut out: Array<Values> = array![];
    while out.len() != n {
        let log = w.next();
        out.append(values(log, w.next2(), ref data));
    }
    out.span()
}

fn publics(ref w: Words, n: u32, ref data: Span<felt252>) -> Span<Public> {
    let mut out: Array<Public> = array![];
    while out.len() != n {
        let kind = w.next();
        let first = w.next();
        let second = w.next();
        // Kind 0 is a table, kind 2 an attention mask, and kinds 1 and 3 are `Below`, without and
        // with a block of rows.
        assert(kind < 4, 'kind of public column');
        out
            .append(
                if kind == 0 {
                    Public::Table((first, values(second, w.next2(), ref data)))
                } else if kind == 2 {
                    Public::Keys((first, w.take(2 * second)))
                } else {
                    Public::Below((first, second, block(ref w, kind == 3)))
                },
            );
    }
    out.span()
}

fn selections(ref w: Words, n: u32) -> Span<Selection> {
    let mut out: Array<Selection> = array![];
    while out.len() != n {
        let vars = w.next();
        let (named, kind) = DivRem::div_rem(w.next(), 4);
        assert(named < 2, 'kind of selection');
        let block = block(ref w, named != 0);
        let fixed = if kind == 0 || kind == 3 {
            w.next()
        } else {
            0
        };
        out.append(Selection { vars, kind, block, fixed: w.take(3 * fixed) });
    }
    out.span()
}

/// Takes the next function from a circuit's list of functions.
pub fn next_function(ref functions: Span<u32>) -> Option<Function> {
    let [first, high, limbs, tiles_log, n] = (*functions.multi_pop_front::<5>()?).unbox();
    Option::Some(Function { first: first + 0x10000 * high, limbs, tiles_log, n })
}

/// Returns log2 of the number of entries of function `i`.
pub fn function_log(functions: Span<u32>, i: u32) -> u32 {
    *functions.at(FUNCTION * i + 4)
}

/// Returns log2 of each column's size, indexed by id. Panics unless each of the `n` columns is in
/// exactly one group and the groups are in strictly descending order of size.
pub fn column_logs(mut groups: Span<Group>, n: u32) -> Span<u32> {
    let (mut lists, mut last): (Array<Span<u32>>, u32) = (array![], SIZES);
    while let Option::Some(group) = groups.pop_front() {
        assert(*group.log < last, 'order of groups');
        last = *group.log;
        lists.append(marked(*group.ids, last));
    }
    while lists.len() > 1 {
        lists = merge_pairs(lists.span());
    }
    let mut logs: Array<u32> = array![];
    if let Option::Some(mut all) = lists.pop_front() {
        while let Option::Some(entry) = all.pop_front() {
            let (id, log) = DivRem::div_rem(*entry, SIZES.try_into().unwrap());
            assert(id == logs.len(), 'a column twice or missing');
            logs.append(log);
        }
    }
    assert(logs.len() == n, 'number of columns');
    logs.span()
}

/// Exclusive upper bound on log2 of a column's size.
const SIZES: u32 = 32;

/// Tags each id with its column's size, as `id * SIZES + log`.
fn marked(mut ids: Span<u32>, log: u32) -> Span<u32> {
    let mut out: Array<u32> = array![];
    while let Option::Some(id) = ids.pop_front() {
        out.append(*id * SIZES + log);
    }
    out.span()
}

/// Merges the first two lists, the next two, and so on.
fn merge_pairs(mut lists: Span<Span<u32>>) -> Array<Span<u32>> {
    let mut out: Array<Span<u32>> = array![];
    while let Option::Some(a) = lists.pop_front() {
        out.append(match lists.pop_front() {
            Option::Some(b) => merge(*a, *b),
            Option::None => *a,
        });
    }
    out
}

/// A sentinel that is larger than every tagged id.
const END: u32 = 0xffffffff;

/// Merges two ascending lists. If an input is not ascending, neither is the output.
fn merge(mut a: Span<u32>, mut b: Span<u32>) -> Span<u32> {
    let mut out: Array<u32> = array![];
    let (mut x, mut y) = (next(ref a), next(ref b));
    while x != y {
        if x < y {
            out.append(x);
            x = next(ref a);
        } else {
            out.append(y);
            y = next(ref b);
        }
    }
    assert(x == END, 'a column twice or missing');
    out.span()
}

#[inline(always)]
fn next(ref list: Span<u32>) -> u32 {
    match list.pop_front() {
        Option::Some(v) => *v,
        Option::None => END,
    }
}
