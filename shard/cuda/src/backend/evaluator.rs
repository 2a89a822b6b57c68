//! Generates and compiles specialised CUDA kernels that evaluate chips. The generated source
//! depends only on a chip's shape, which is the list of sources in each monomial. Coefficients and
//! column addresses are kernel arguments, so all layers of a model share the code.
//!
//! Common factors are pulled out of as many monomials as possible, so that a row costs one
//! multiplication per factor instead of one per monomial.

use super::CudaBackend;
use crate::device::{Device, DeviceError};
use crate::source::{self, ParamKind};
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::field::QM31;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

/// log2 of the smallest row count for which compiling a shape pays off.
pub(super) const MIN_COMPILED_ROWS_LOG: usize = 12;
/// Number of products that fit in a 64-bit accumulator after a partial reduction, as in
/// `evaluator.cuh`.
const PRODUCTS_PER_REDUCTION: usize = 3;
/// Maximum number of monomials in a compiled shape; more would take too long to compile. Real
/// models' chips have a few dozen.
const MAX_TERMS: usize = 64;
/// Maximum number of cached evaluators, which is more than any model has shapes.
const MAX_EVALUATORS: usize = 256;

/// A monomial: the index of its coefficient and the indices of its sources.
type Term = (usize, Vec<u32>);

/// Compiled kernels of one shape.
pub(super) struct Evaluator<D: Device> {
    pub(super) module: D::Module,
    pub(super) kinds: BTreeMap<String, Vec<ParamKind>>,
}

/// A cache of compiled evaluators, keyed by their generated source.
pub(super) struct EvaluatorCache<D: Device> {
    states: Mutex<BTreeMap<String, CompileState<D>>>,
    /// Whether shapes are compiled in the background.
    in_background: AtomicBool,
    /// Serialises background compilations.
    compile_lock: Mutex<()>,
}

/// The compilation state of a shape.
enum CompileState<D: Device> {
    /// The shape is being compiled, and is interpreted in the meantime.
    Compiling,
    /// Compilation has finished. `None` means that it failed, and the shape stays interpreted.
    Finished(Option<Arc<Evaluator<D>>>),
}

impl<D: Device> Default for EvaluatorCache<D> {
    fn default() -> Self {
        Self {
            states: Mutex::default(),
            in_background: AtomicBool::new(false),
            compile_lock: Mutex::default(),
        }
    }
}

impl<D: Device> EvaluatorCache<D> {
    // A poisoned lock is harmless, because only complete entries are inserted.
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, CompileState<D>>> {
        self.states.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the distinct sources of the monomials, and each monomial as a list of indices into them.
pub(super) fn shape(terms: &[(QM31, Vec<Source>)]) -> (Vec<Source>, Vec<Vec<u32>>) {
    let mut sources: Vec<Source> = terms.iter().flat_map(|t| t.1.iter().copied()).collect();
    sources.sort_unstable();
    sources.dedup();
    let index_of = |f: &Source| sources.binary_search(f).unwrap_or(0) as u32;
    let shape = terms
        .iter()
        .map(|(_, factors)| factors.iter().map(index_of).collect())
        .collect();
    (sources, shape)
}

/// Returns the CUDA source that is compiled for a chip. It is the same for all chips of one shape,
/// whatever their coefficients.
#[must_use]
pub fn evaluator_text(terms: &[(QM31, Vec<Source>)]) -> String {
    source::with_evaluator(&generate_source(&shape(terms).1))
}

impl<D: Device> CudaBackend<D> {
    /// Returns the compiled evaluator for these monomials, given as source indices. `None` means
    /// that they must be interpreted.
    pub(super) fn evaluator(&self, terms: &[Vec<u32>]) -> Option<Arc<Evaluator<D>>> {
        if terms.len() > MAX_TERMS {
            return None;
        }
        let shape = generate_source(terms);
        let mut states = self.evaluators.lock();
        match states.get(&shape) {
            Some(CompileState::Compiling) => return None,
            Some(CompileState::Finished(cached)) => return cached.clone(),
            None => {}
        }
        if states.len() >= MAX_EVALUATORS {
            states.clear();
        }
        if self.evaluators.in_background.load(Ordering::Relaxed) {
            states.insert(shape.clone(), CompileState::Compiling);
            let device = self.device.clone();
            let evaluators = self.evaluators.clone();
            thread::spawn(move || {
                let guard = evaluators
                    .compile_lock
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner);
                let evaluator = compile_evaluator(&*device, &shape);
                drop(guard);
                evaluators
                    .lock()
                    .insert(shape, CompileState::Finished(evaluator));
            });
            return None;
        }
        let evaluator = compile_evaluator(&*self.device, &shape);
        states.insert(shape, CompileState::Finished(evaluator.clone()));
        evaluator
    }

    /// Switches to compiling chip evaluators in the background. Until an evaluator is ready, its
    /// chip is interpreted with identical results, so a work item never waits for the compiler. A
    /// large chip takes half a minute to compile.
    pub fn compile_in_background(&self) {
        self.gpus()
            .iter()
            .for_each(|gpu| gpu.evaluators.in_background.store(true, Ordering::Relaxed));
    }

    /// Returns the number of shapes that are being compiled.
    #[must_use]
    pub fn compiling(&self) -> usize {
        let count_compiling = |gpu: &Self| {
            gpu.evaluators
                .lock()
                .values()
                .filter(|state| matches!(state, CompileState::Compiling))
                .count()
        };
        self.gpus().iter().map(count_compiling).sum()
    }
}

fn compile_evaluator<D: Device>(device: &D, shape: &str) -> Option<Arc<Evaluator<D>>> {
    let text = source::with_evaluator(shape);
    let evaluator = device.compile(&text).map(|module| {
        let kinds = source::declarations(&text)
            .into_iter()
            .map(|(name, kinds)| (name.to_owned(), kinds))
            .collect();
        Arc::new(Evaluator { module, kinds })
    });
    evaluator.map_err(|error: DeviceError| tracing::error!(%error, "a chip's evaluator failed to compile; falling back to the interpreter")).ok()
}

/// Generates the kernel source for a shape, without the shared headers.
fn generate_source(terms: &[Vec<u32>]) -> String {
    let all = terms.iter().cloned().enumerate();
    let (cubic, quadratic): (Vec<Term>, Vec<Term>) =
        all.partition(|(_, factors)| factors.len() > 2);
    let mut out = "template <typename F> __device__ __forceinline__ void evaluate(const Source* \
                   s, const QM31* c, u64 i, Quadratic& q, Cubic& k) {\n"
        .to_owned();
    let is_cubic = !cubic.is_empty();
    emit_quadratic(&mut out, "q", quadratic);
    for (factor, inner) in group_by_common_factor(cubic) {
        out.push_str("{ Quadratic p = {qzero(), qzero(), qzero()};\n");
        emit_quadratic(&mut out, "p", inner);
        let _ = writeln!(out, "times(k, factor<F>(s[{factor}], i), p); }}");
    }
    out.push_str("}\n");
    for (name, field) in [("chip_base", "u32"), ("chip_ext", "QM31")] {
        let _ = writeln!(
            out,
            "extern \"C\" __global__ void {name}(const Source* s, const QM31* c, const QM31* \
             rest, u64 from, u64 n, Total* totals) {{ SHARED(QM31, shared); round_sums<{field}, \
             {is_cubic}>(s, c, rest, from, n, shared, totals); }}"
        );
    }
    out
}

/// Emits code that adds monomials of at most two factors to `sum`.
fn emit_quadratic(out: &mut String, sum: &str, terms: Vec<Term>) {
    let (pairs, linear): (Vec<Term>, Vec<Term>) = terms
        .into_iter()
        .partition(|(_, factors)| factors.len() == 2);
    if !linear.is_empty() {
        emit_linear(out, &linear);
        let _ = writeln!(out, "plus({sum}, whole(l)); }}");
    }
    for (factor, inner) in group_by_common_factor(pairs) {
        emit_linear(out, &inner);
        let _ = writeln!(out, "times({sum}, factor<F>(s[{factor}], i), whole(l)); }}");
    }
}

/// Emits the start of a block that computes `l`, the sum of monomials of at most one factor.
fn emit_linear(out: &mut String, terms: &[Term]) {
    out.push_str("{ Line<F> l = {};\n");
    for (k, (coefficient, factors)) in terms.iter().enumerate() {
        if k > 0 && k % PRODUCTS_PER_REDUCTION == 0 {
            out.push_str("ease(l);\n");
        }
        let factor = factors.first().map_or_else(
            || "unit<F>()".to_owned(),
            |f| format!("factor<F>(s[{f}], i)"),
        );
        let _ = writeln!(out, "add(l, c[{coefficient}], {factor});");
    }
}

/// Groups monomials by a common factor and removes that factor from them. The most frequent factor
/// is chosen first; ties go to the lowest index.
fn group_by_common_factor(mut terms: Vec<Term>) -> Vec<(u32, Vec<Term>)> {
    let mut groups = Vec::new();
    while !terms.is_empty() {
        let mut counts = BTreeMap::new();
        for (_, factors) in &terms {
            let mut distinct = factors.clone();
            distinct.dedup();
            distinct
                .into_iter()
                .for_each(|f| *counts.entry(f).or_insert(0usize) += 1);
        }
        let Some((&factor, _)) = counts
            .iter()
            .max_by_key(|&(&f, &count)| (count, std::cmp::Reverse(f)))
        else {
            break;
        };
        let (mut containing, remaining): (Vec<Term>, Vec<Term>) = terms
            .into_iter()
            .partition(|(_, factors)| factors.contains(&factor));
        for (_, factors) in &mut containing {
            if let Some(position) = factors.iter().position(|&f| f == factor) {
                factors.remove(position);
            }
        }
        groups.push((factor, containing));
        terms = remaining;
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_factors_are_multiplied_once() {
        let text = generate_source(&[vec![0, 1], vec![1, 2], vec![1, 1], vec![0, 3], vec![2]]);
        assert_eq!(text.matches("times(q").count(), 2, "{text}");
        assert_eq!(text.matches("plus(q").count(), 1, "{text}");
        assert!(
            !text.contains("Quadratic p") && text.contains("round_sums<u32, false>"),
            "{text}"
        );
        let text = generate_source(&[vec![0, 1, 2], vec![0, 1, 3], vec![0, 4, 4]]);
        assert_eq!(
            (
                text.matches("times(k").count(),
                text.matches("times(p").count()
            ),
            (1, 2),
            "{text}"
        );
        assert!(text.contains("round_sums<QM31, true>"));
    }

    #[test]
    fn every_monomial_is_emitted_once() {
        let terms: Vec<Vec<u32>> = (0..40u32)
            .map(|i| (0..i % 4).map(|k| (i * 7 + k * k) % 5).collect())
            .collect();
        let text = generate_source(&terms);
        for k in 0..terms.len() {
            assert_eq!(text.matches(&format!("c[{k}]")).count(), 1, "{k}");
        }
    }
}
