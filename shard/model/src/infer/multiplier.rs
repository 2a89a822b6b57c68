//! Lets the fast forward passes (executors) offload matrix products from the CPU to a GPU that
//! holds the weights. The results are identical.

use crate::weights::Matrix;
use std::cell::RefCell;
use std::sync::Arc;

/// A backend that computes matrix products for an executor.
pub trait Multiplier {
    /// Computes `out[n][t] = sum_k matrix[n][k] x[k][t]` for `columns` values of `t`, with wrapping
    /// 32-bit sums. Returns `None` if the backend does not hold this matrix.
    fn product(&self, matrix: &Matrix, x: &[i16], columns: usize) -> Option<Vec<i32>>;
}

thread_local! {
    static MULTIPLIER: RefCell<Option<Arc<dyn Multiplier>>> = const { RefCell::new(None) };
}

/// Restores the thread's previous multiplier on drop, even if the executor panics.
struct RestoreGuard(Option<Arc<dyn Multiplier>>);

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        MULTIPLIER.set(self.0.take());
    }
}

/// Runs `executor` on this thread and offloads its matrix products to `multiplier`.
pub fn with_multiplier<T>(multiplier: Arc<dyn Multiplier>, executor: impl FnOnce() -> T) -> T {
    let _guard = RestoreGuard(MULTIPLIER.replace(Some(multiplier)));
    executor()
}

/// Computes the product with this thread's multiplier. Returns `None` if none is set or it does not
/// hold the matrix.
pub(super) fn product(matrix: &Matrix, x: &[i16], columns: usize) -> Option<Vec<i32>> {
    let multiplier = MULTIPLIER.with_borrow(Clone::clone);
    multiplier.and_then(|multiplier| multiplier.product(matrix, x, columns))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::infer::kernel::accumulate;

    struct ConstantMultiplier;

    impl Multiplier for ConstantMultiplier {
        fn product(&self, matrix: &Matrix, _: &[i16], columns: usize) -> Option<Vec<i32>> {
            (matrix.name == "known").then(|| vec![7; matrix.outputs * columns])
        }
    }

    #[test]
    fn products_are_offloaded_only_inside_with_multiplier() {
        let matrix = |name: &str| Matrix {
            name: name.to_owned(),
            inputs: 2,
            outputs: 1,
            data: vec![3, 4],
            high: Vec::new(),
        };
        let multiply = |name| accumulate(&matrix(name), &[1, 2], 1);
        assert_eq!(multiply("known"), [11]);
        assert_eq!(
            with_multiplier(Arc::new(ConstantMultiplier), || (
                multiply("known"),
                multiply("other")
            )),
            (vec![7], vec![11])
        );
        let panicked = std::panic::catch_unwind(|| {
            with_multiplier(Arc::new(ConstantMultiplier), || {
                std::panic::resume_unwind(Box::new(()))
            })
        });
        assert!(panicked.is_err() && multiply("known") == [11]);
    }
}
