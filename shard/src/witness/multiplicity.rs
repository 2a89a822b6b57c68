//! How often each table row is looked up.

use super::WitnessError;
use crate::kernels::rows::derived_rows;
use crate::kernels::simd::add_products;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{Circuit, Lookup};
use obelysk_protocol::field::{M31, P, signed};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The representative of a field element in `(-p/2, p/2]`.
#[must_use]
pub fn centred(v: M31) -> i64 {
    let v = i64::from(v.0);
    if v > i64::from(P) / 2 { v - i64::from(P) } else { v }
}

/// One multiplicity column per table.
///
/// # Errors
/// [`WitnessError::Lookup`] naming a tuple that is not in its table.
pub fn count(c: &Circuit, columns: &[Vec<M31>]) -> Result<Vec<Vec<M31>>, WitnessError> {
    let derived = Derived::of(c);
    (0..c.tables.len()).into_par_iter().map(|t| count_table(c, (columns, &derived), t)).collect()
}

/// Rows that follow from the circuit alone, of every source and length that a lookup reads.
struct Derived(BTreeMap<(Source, usize), Vec<M31>>);

impl Derived {
    fn of(c: &Circuit) -> Self {
        let read = |l: &Lookup| {
            let factors = l.inputs.iter().flat_map(Expr::terms).flat_map(|t| t.factors).copied();
            factors.chain(l.masked).map(|source| (source, l.log_size)).collect::<Vec<_>>()
        };
        let mut wanted: Vec<(Source, usize)> = c.lookups.iter().flat_map(read).filter(|(s, _)| c.kept_at(*s).is_none()).collect();
        wanted.sort_unstable();
        wanted.dedup();
        Self(wanted.into_par_iter().map(|(source, log)| ((source, log), derived_rows(c, source, log))).collect())
    }

    fn rows(&self, source: Source, log: usize) -> &[M31] {
        self.0.get(&(source, log)).map_or(&[], Vec::as_slice)
    }
}

/// Committed columns and rows of sums, and all other rows.
type Known<'a> = (&'a [Vec<M31>], &'a Derived);

fn count_table(c: &Circuit, known: Known<'_>, table: usize) -> Result<Vec<M31>, WitnessError> {
    let rows = c.tables[table].materialise();
    let zero = || vec![0u32; rows.first().map_or(0, Vec::len)];
    let add = |mut a: Vec<u32>, b: Vec<u32>| {
        a.iter_mut().zip(b).for_each(|(x, y)| *x += y);
        Ok(a)
    };
    let lookups: Vec<&Lookup> = c.lookups.iter().filter(|l| l.table == table).collect();
    let counted = |counts: Result<Vec<u32>, WitnessError>, lookup: &&Lookup| {
        counts.and_then(|mut counts| count_lookup(c, known, lookup, &rows, &mut counts).map(|()| counts))
    };
    // Every piece has a table of its own until all have ended.
    let pieces = lookups.par_iter().with_min_len(lookups.len() / (4 * rayon::current_num_threads()));
    let counts = pieces.fold(|| Ok(zero()), counted).reduce(|a, b| add(a?, b?)).unwrap_or_else(|| Ok(zero()))?;
    Ok(counts.into_iter().map(|n| signed(i64::from(n))).collect())
}

/// Rows that are looked up together: their tuples stay in the first-level cache.
const CHUNK: usize = 1 << 10;

fn count_lookup(
    c: &Circuit,
    known: Known<'_>,
    lookup: &Lookup,
    rows: &[Vec<M31>],
    counts: &mut [u32],
) -> Result<(), WitnessError> {
    let t = &c.tables[lookup.table];
    let size = 1usize << lookup.log_size;
    let inputs: Vec<Expression<'_>> = lookup.inputs.iter().map(|e| Expression::new(c, known, e, lookup.log_size)).collect();
    let active = lookup.masked.map(|mask| known.1.rows(mask, lookup.log_size));
    let mut values = vec![[signed(0); CHUNK]; inputs.len()];
    let mut tuple = vec![0i64; inputs.len()];
    for from in (0..size).step_by(CHUNK) {
        let count = CHUNK.min(size);
        values.iter_mut().zip(&inputs).for_each(|(out, input)| input.rows(from, &mut out[..count]));
        for i in 0..count {
            if active.is_some_and(|m| m[from + i].0 == 0) {
                continue;
            }
            tuple.iter_mut().zip(&values).for_each(|(slot, v)| *slot = centred(v[i]));
            let fits = |&r: &usize| r < counts.len() && rows.iter().zip(&values).all(|(col, v)| col[r] == v[i]);
            match t.index.row(&tuple).filter(fits) {
                Some(r) => counts[r] += 1,
                None => return Err(WitnessError::Lookup { table: t.name.clone(), row: from + i, tuple }),
            }
        }
    }
    Ok(())
}

/// A lookup's input, ready to be evaluated chunk by chunk: factors as long as a chunk at least, or as all rows.
struct Expression<'a>(Vec<(M31, Vec<Cow<'a, [M31]>>)>);

impl<'a> Expression<'a> {
    fn new(c: &Circuit, (columns, derived): Known<'a>, e: &Expr, log: usize) -> Self {
        let factor = |&source: &Source| {
            let rows = c.kept_at(source).map_or_else(|| derived.rows(source, log), |at| &columns[at]);
            let wanted = CHUNK.min(1 << log);
            if rows.len() < wanted { rows.iter().copied().cycle().take(wanted).collect() } else { Cow::Borrowed(rows) }
        };
        Self(e.terms().map(|t| (signed(t.coef), t.factors.iter().map(factor).collect())).collect())
    }

    /// The values of `out.len()` rows.
    fn rows(&self, from: usize, out: &mut [M31]) {
        out.fill(signed(0));
        for (coef, factors) in &self.0 {
            let at = |f: &'_ Cow<'_, [M31]>| from & (f.len() - 1);
            match factors.as_slice() {
                [a] if coef.0 == 1 && self.0.len() == 1 => out.copy_from_slice(&a[at(a)..][..out.len()]),
                factors => {
                    let factors: Vec<&[M31]> = factors.iter().map(|f| &f[at(f)..][..out.len()]).collect();
                    add_products(out, *coef, &factors);
                }
            }
        }
    }
}
