//! Evaluates the batch of claims in the final sumcheck, reading each claim's contribution from the
//! circuit's program in a single pass. Mirrors `protocol/src/verifier/plan.rs` and `expected` in
//! `final_sumcheck.rs`.
//!
//! The batch's items are weighted by powers of one challenge: first the LogUp tree's numerator and
//! denominator, then the constraints, then the relations. The rounds of the final sumcheck turn the
//! claim C into `A C + B`, which must equal the batch's value X at r. Both C and X are linear in
//! the items, so each item is read once, after the rounds, and added to `X - A C`. That sum is B
//! exactly if [`total`] equals [`target`].
//!
//! `r` is the final sumcheck's end point, `rho` is the random point at which lookups and
//! constraints are claimed, and `lambda` is the batching challenge. `2^max_log` is the size of the
//! largest column. The program is the circuit encoded as 16-bit words, and a source is one factor
//! of a monomial.
//!
//! An expression over `2^n` rows with weight `w` contributes `w v`. Here v is the sum, over the
//! monomials, of the coefficient times:
//! - A for a constant, or A times the value at rho for a single public source or accumulator (these
//!   terms were moved into the claim with a minus sign);
//! - `E_m value` for a single column of `2^m` rows, where `E_m = eq(rho[..m], r[..m]) prod_{m <= j
//!   < max_log} (1 - r_j)`;
//! - `E_n` times the values at r of all factors for any other monomial.

use crate::blocks::{BlocksTrait, after_zeros};
use crate::field::kernel::eq_step;
use crate::field::{QM31, from_base, m31, mul_add, mul_base, no_sum, one, sub_m31, zero};
use crate::final_sumcheck::Reduced;
use crate::points::{Points, RowPoint, Rows, mask_eval, param_eval, public_eval, range};
use crate::program::Circuit;
use crate::relations::relations;
use crate::words::{Words, WordsTrait};
use crate::sum;
use crate::table;

/// A committed column: log2 of its size, its claimed value at its prefix of r, and that value times
/// `E_log`.
#[derive(Copy, Drop)]
pub struct Column {
    pub log: u32,
    pub value: QM31,
    pub scaled: QM31,
}

/// The environment in which expressions are evaluated.
#[derive(Copy, Drop)]
pub struct Env {
    pub circuit: Box<Circuit>,
    pub points: Box<Points>,
    pub rows: Rows,
    pub columns: Span<Column>,
    /// The values of the products at rho, as proved by the product sumcheck.
    pub accumulators: Span<QM31>,
    /// The point rho. The next field, `r`, is the final sumcheck's end point.
    pub rho: RowPoint,
    pub r: RowPoint,
    /// A: the factor by which the rounds multiplied the claim.
    pub slope: QM31,
    /// `E_n`, indexed by n.
    pub eq: Span<QM31>,
    /// `prod_{max_log - i <= j < max_log} (1 - r_j)`, indexed by i.
    pub corners: Span<QM31>,
}

/// Values that relations refer to.
#[derive(Copy, Drop)]
pub struct Values {
    pub accumulators: Span<QM31>,
    pub claims: Span<QM31>,
    pub boundary_in: Span<QM31>,
    pub boundary_out: Span<QM31>,
}

/// The LogUp challenges, and the claim about the tree's leaves that remains to be proved.
#[derive(Copy, Drop)]
pub struct Lookups {
    /// Its powers combine the entries of a tuple into a fingerprint.
    pub alpha: QM31,
    /// Each leaf's denominator is `beta` minus its fingerprint, which includes its table's tag.
    pub beta: QM31,
    pub numerator: QM31,
    pub denominator: QM31,
    /// The claimed values of the function tables, such as the activation, that the registration
    /// commits to.
    pub tables: Span<QM31>,
}

/// A cache of evaluated public values, as a linked list with the newest first. There are few
/// distinct values, so a linear search is enough.
#[derive(Copy, Drop)]
pub struct Known {
    pub key: felt252,
    pub value: QM31,
    pub next: Nullable<Known>,
}

/// Returns the cached value for a key.
#[inline(never)]
pub fn find(mut known: Nullable<Known>, key: felt252) -> Option<QM31> {
    loop {
        if known.is_null() {
            break Option::None;
        }
        let entry = known.deref();
        if entry.key == key {
            break Option::Some(entry.value);
        }
        known = entry.next;
    }
}

/// Sources below this number are committed columns. Parameters start at this number.
const PUBLIC: u32 = 8192;
/// The first source number that denotes a public column.
const PUBLIC_COLUMN: u32 = 16384;
/// The source number of the attention mask.
const MASK: u32 = 24576;
/// The first source number that denotes an accumulator.
const SUM: u32 = 32768;
/// A term's word is its degree times this constant, plus the index of its coefficient.
const DEGREE: NonZero<u32> = 16384;
/// Added to a source's cache key when the source is evaluated at r rather than at rho.
const AT_R: felt252 = 0x10000;

/// Reads the leaves, constraints and relations up to the program's last word, and returns the sum
/// of their contributions. The leaves start at index `first_leaf` of the tree, and `power` is the
/// weight of the batch item before the first constraint or relation.
#[inline(never)]
pub fn total(
    mut w: Words, env: Box<Env>, lookups: Box<Lookups>, values: Box<Values>, lambda: QM31, first_leaf: u32, mut power: QM31,
) -> QM31 {
    let mut known: Nullable<Known> = Default::default();
    let mut sum = leaves(ref w, env, ref known, lookups, lambda, first_leaf);
    sum = sum + constraints(ref w, env, ref known, lambda, ref power);
    sum = sum + relations(ref w, env, values, lambda, ref power);
    w.end();
    sum
}

/// Returns the value that the contributions of all items of a segment must sum to.
#[inline(never)]
pub fn target(l: Box<Lookups>, lambda: QM31, rounds: Box<Reduced>) -> QM31 {
    // Leaves beyond the last block are 0 / 1 and contribute A lambda, so each block holds only its
    // difference from A lambda.
    rounds.intercept - rounds.slope * (lambda - mul_add(lambda, l.denominator, l.numerator))
}

/// The environment in which the LogUp tree's leaves are evaluated.
#[derive(Copy, Drop)]
struct Tree {
    /// `rho[..tree_log]`.
    point: Span<QM31>,
    alphas: Span<QM31>,
    lambda: QM31,
    /// `A (beta - 1)`.
    base: QM31,
    tables: Span<QM31>,
}

/// Returns the contribution of the numerators and denominators of all leaves: the batch items with
/// weights 1 and lambda.
#[inline(never)]
fn leaves(ref w: Words, env: Box<Env>, ref known: Nullable<Known>, l: Box<Lookups>, lambda: QM31, first: u32) -> QM31 {
    let header = env.circuit.header;
    let point = range(env.rho.z, 0, header.tree_log);
    let base = env.slope * (l.beta - one());
    let tree = BoxTrait::new(Tree { point, alphas: powers(l.alpha, header.tuple_len), lambda, base, tables: l.tables });
    let (mut placed, mut left) = (after_zeros(point, first), header.leaves);
    while left != 0 {
        let kind = w.next();
        let log = w.next();
        let value = leaf(ref w, env, ref known, tree, kind, log);
        placed.push(log, value);
        left -= 1;
    }
    placed.value()
}

/// Reads a block of `2^log` leaves and returns its contribution minus A lambda.
#[inline(never)]
fn leaf(ref w: Words, env: Box<Env>, ref known: Nullable<Known>, tree: Box<Tree>, kind: u32, log: u32) -> QM31 {
    let tag = m31(w.next2());
    // A (beta - tag) - A
    let fingerprint = tree.base - mul_base(env.slope, tag);
    // Kinds of leaf: 0 is a lookup, 1 a table, 2 a lookup under the attention mask, and 3 a lookup
    // under a public column.
    if kind == 0 {
        mul_add(tree.lambda, fingerprint - inputs(ref w, env, ref known, tree, log), env.slope)
    } else {
        rare_leaf(ref w, env, ref known, tree, kind, log, fingerprint)
    }
}

/// Handles a table or a masked lookup. The body is a single-iteration loop to save gas: outside a
/// loop, the most expensive branch is charged even when it is not taken.
#[inline(never)]
fn rare_leaf(
    ref w: Words, env: Box<Env>, ref known: Nullable<Known>, tree: Box<Tree>, kind: u32, log: u32, fingerprint: QM31,
) -> QM31 {
    let (mut value, mut left) = (fingerprint, 1_u32);
    while left != 0 {
        left -= 1;
        value = if kind == 1 {
            table_leaf(ref w, env, tree, log, value)
        } else {
            assert(kind < 4, 'kind of leaf');
            let source = if kind == 2 {
                MASK
            } else {
                PUBLIC_COLUMN + w.next()
            };
            let header = env.circuit.header;
            assert(log >= 2 * header.token_log + header.block_heads_log, 'rows of a masked lookup');
            let mask = public_at(env, ref known, source, false);
            env.slope * mask + tree.lambda * (value - inputs(ref w, env, ref known, tree, log))
        };
    }
    value
}

/// Returns `lambda A (fingerprint of the table's row) - E_n multiplicity`.
#[inline(never)]
fn table_leaf(ref w: Words, env: Box<Env>, tree: Box<Tree>, log: u32, fingerprint: QM31) -> QM31 {
    let column = env.columns.at(w.next());
    assert(*column.log == log, 'multiplicities');
    let entries = entries(ref w, env, tree, range(tree.point, 0, log));
    tree.lambda * (fingerprint - env.slope * entries) - *column.scaled
}

/// Returns the first `n` powers `x, x^2, ..`.
fn powers(x: QM31, n: u32) -> Span<QM31> {
    let mut out: Array<QM31> = array![];
    let mut power = one();
    while out.len() != n {
        power = power * x;
        out.append(power);
    }
    out.span()
}

/// Returns `sum_e alpha^e column_e(z)` over the columns of a table.
#[inline(never)]
fn entries(ref w: Words, env: Box<Env>, tree: Box<Tree>, z: Span<QM31>) -> QM31 {
    let (mut sum, mut left, mut alphas) = (zero(), w.next(), tree.alphas);
    while left != 0 {
        let alpha = *alphas.pop_front().expect('entries of a tuple');
        let value = table::column(ref w, env.circuit.coefs, env.circuit.functions, tree.tables, z);
        sum = mul_add(alpha, value, sum);
        left -= 1;
    }
    sum
}

/// Returns `sum_e alpha^e v_e` over the inputs of a lookup.
#[inline(never)]
fn inputs(ref w: Words, env: Box<Env>, ref known: Nullable<Known>, tree: Box<Tree>, n: u32) -> QM31 {
    let (mut sum, mut left, mut alphas) = (zero(), w.next(), tree.alphas);
    while left != 0 {
        let alpha = *alphas.pop_front().expect('entries of a tuple');
        let value = expr(ref w, env, ref known, n);
        sum = mul_add(alpha, value, sum);
        left -= 1;
    }
    sum
}

/// Reads the constraints in order and returns their weighted sum.
#[inline(never)]
fn constraints(ref w: Words, env: Box<Env>, ref known: Nullable<Known>, lambda: QM31, ref power: QM31) -> QM31 {
    let (mut sum, mut left) = (zero(), env.circuit.header.constraints);
    while left != 0 {
        let log = w.next();
        power = power * lambda;
        sum = mul_add(power, expr(ref w, env, ref known, log), sum);
        left -= 1;
    }
    sum
}

/// Reads an expression over `2^n` rows and returns its value v, as defined in the module
/// documentation.
#[inline(never)]
fn expr(ref w: Words, env: Box<Env>, ref known: Nullable<Known>, n: u32) -> QM31 {
    assert(n < env.eq.len(), 'rows beyond rho');
    let (mut sum, mut left) = (no_sum(), w.next());
    while left != 0 {
        left -= 1;
        let (degree, coef) = DivRem::div_rem(w.next(), DEGREE);
        let coef = *env.circuit.coefs.at(coef);
        // Fast path: most monomials are a single column, or two columns of which the first spans
        // all rows. These need no function call and no reduction of a product.
        let (first, second) = if degree == 1 {
            (w.next(), 0)
        } else if degree == 2 {
            (w.next(), w.next())
        } else {
            (PUBLIC, 0)
        };
        if first < PUBLIC && second < PUBLIC {
            let column = env.columns.at(first);
            if degree == 1 {
                assert(*column.log < env.eq.len(), 'column beyond rho');
                sum = sum::add(sum, *column.scaled, coef);
                continue;
            }
            if *column.log == n {
                sum = sum::add_product(sum, *column.scaled, *env.columns.at(second).value, coef);
                continue;
            }
        }
        sum = sum::add(sum, monomial(ref w, env, ref known, n, degree, first, second), coef);
    }
    sum::value(sum)
}

/// Evaluates a general monomial. For degrees 1 and 2, its sources have already been read into
/// `first` and `second`. Returns A times its value at rho for a constant or a single source, and
/// otherwise `E_n` times the sources' values at r.
#[inline(never)]
fn monomial(
    ref w: Words, env: Box<Env>, ref known: Nullable<Known>, n: u32, degree: u32, first: u32, second: u32,
) -> QM31 {
    if degree == 0 {
        return env.slope;
    }
    let (mut value, mut left) = (env.slope, degree);
    while left != 0 {
        let word = if degree > 2 {
            w.next()
        } else if left == degree {
            first
        } else {
            second
        };
        // An accumulator has a value only at rho. As a factor at r, it is rejected as an unknown
        // kind of source.
        value = if degree == 1 {
            value * if word < SUM {
                public_at(env, ref known, word, false)
            } else {
                *env.accumulators.at(word - SUM)
            }
        } else if left == degree {
            *env.eq.at(n) * factor(word, env, ref known)
        } else {
            value * factor(word, env, ref known)
        };
        left -= 1;
    }
    value
}

/// Returns a source's value at r.
#[inline(never)]
fn factor(word: u32, env: Box<Env>, ref known: Nullable<Known>) -> QM31 {
    if word < PUBLIC {
        *env.columns.at(word).value
    } else {
        public_at(env, ref known, word, true)
    }
}

/// Returns a public source's value at rho or at r, and caches it.
#[inline(never)]
fn public_at(env: Box<Env>, ref known: Nullable<Known>, word: u32, at_r: bool) -> QM31 {
    let key = if at_r {
        word.into() + AT_R
    } else {
        word.into()
    };
    if let Option::Some(value) = find(known, key) {
        return value;
    }
    let value = evaluate(env, word, if at_r {
        env.r
    } else {
        env.rho
    });
    known = NullableTrait::new(Known { key, value, next: known });
    value
}

/// Evaluates a public source at a row point. Uses a single-iteration loop for the same reason as
/// [`rare_leaf`].
#[inline(never)]
fn evaluate(env: Box<Env>, word: u32, at: RowPoint) -> QM31 {
    let (mut value, mut left, circuit) = (zero(), 1_u32, env.circuit);
    while left != 0 {
        left -= 1;
        let (kind, index) = DivRem::div_rem(word, PUBLIC.try_into().unwrap());
        value = if kind == 1 {
            param_eval(circuit, circuit.params.at(index), at)
        } else if kind == 2 {
            public_eval(circuit, circuit.publics.at(index), env.rows, at.z)
        } else {
            assert(kind == 3 && index == 0, 'kind of source');
            mask_eval(circuit, circuit.header.block_heads_log, circuit.mask, at.z)
        };
    }
    value
}

/// Returns `E_n` for n from 0 to `max_log`, or to the length of rho if that is smaller. Larger
/// columns are claimed only at other points.
pub fn eq_prefixes(rho: Span<QM31>, r: Span<QM31>, corners: Span<QM31>, max_log: u32) -> Span<QM31> {
    let depth = if max_log < rho.len() {
        max_log
    } else {
        rho.len()
    };
    let (mut rho, mut r) = (range(rho, 0, depth), range(r, 0, depth));
    let mut corners = corners;
    let mut eq = one();
    let mut out: Array<QM31> = array![];
    loop {
        out.append(eq * *corners.pop_back().unwrap());
        match rho.pop_front() {
            Option::Some(x) => {
                eq = eq_step(eq, *x, *r.pop_front().unwrap());
            },
            Option::None => { break; },
        }
    }
    out.span()
}

/// Embeds a 64-bit two's-complement integer into the extension field.
pub fn signed_ext(v: u64) -> QM31 {
    let (_, rest) = DivRem::div_rem(v, 0x7fffffff);
    let value = m31(rest.try_into().unwrap());
    from_base(
        if v < 0x8000000000000000 {
            value
        } else {
            // 2^64 = 4 mod p
            sub_m31(value, m31(4))
        },
    )
}
