//! Fits a quadratic to benchmark timings by weighted least squares.

/// Fits `y = a + b t + c t^2` to points `(t, y)`, where `t` is a token count and `y` a time.
/// Returns `[a, b, c]`, or `None` if there are fewer than three points or the equations are
/// singular.
pub(crate) fn fit_quadratic(points: &[(f64, f64)]) -> Option<[f64; 3]> {
    if points.len() < 3 {
        return None;
    }
    // Solve the normal equations for the three unknowns by Gaussian elimination. The fourth column
    // is the right-hand side.
    let mut matrix = [[0.0f64; 4]; 3];
    for &(t, y) in points {
        // Minimise the relative error, so that every token count has the same influence.
        let weight = 1.0 / (y * y).max(1e-12);
        let basis = [1.0, t, t * t];
        for (row, b) in matrix.iter_mut().zip(basis) {
            for (cell, v) in row.iter_mut().zip(basis.iter().chain([&y])) {
                *cell += weight * b * v;
            }
        }
    }
    for i in 0..3 {
        let pivot = (i..3).max_by(|&a, &b| matrix[a][i].abs().total_cmp(&matrix[b][i].abs()))?;
        matrix.swap(i, pivot);
        if matrix[i][i] == 0.0 {
            return None;
        }
        for j in (0..3).filter(|&j| j != i) {
            let factor = matrix[j][i] / matrix[i][i];
            let pivot_row = matrix[i];
            matrix[j]
                .iter_mut()
                .zip(pivot_row)
                .for_each(|(v, b)| *v -= factor * b);
        }
    }
    Some([
        matrix[0][3] / matrix[0][0],
        matrix[1][3] / matrix[1][1],
        matrix[2][3] / matrix[2][2],
    ])
}

/// Returns the fitted value at `t`.
pub(crate) fn evaluate_fit(fit: &[f64; 3], t: f64) -> f64 {
    fit[0] + fit[1] * t + fit[2] * t * t
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovers_an_exact_quadratic() {
        let points: Vec<(f64, f64)> = [8.0, 32.0, 128.0, 512.0]
            .iter()
            .map(|&t| (t, 0.5 + 0.01 * t + 2e-5 * t * t))
            .collect();
        let fit = fit_quadratic(&points).unwrap();
        assert!(
            (fit[0] - 0.5).abs() < 1e-6
                && (fit[1] - 0.01).abs() < 1e-8
                && (fit[2] - 2e-5).abs() < 1e-10
        );
    }
}
