//! Holds the random points of a segment's proof and evaluates public data at them: attention masks,
//! one-hot selections, and the batching coefficients of tiles (blocks of a weight matrix).
//!
//! A circuit that refers to a missing coordinate, row or entry is rejected: any substitute would be
//! an unproved value.

use super::error::VerifyError;
use super::statement_data::{InCircuit, StatementData};
use crate::circuit::segment::{Circuit, Coord, Eval, Factor, PublicColumn, log2_ceil};
use crate::field::mle::{eq_at_index, eq_eval, eq_vector, inner, lt_mle};
use crate::field::{Element, QM31, multiply, signed, signed_ext};
use std::collections::BTreeMap;

/// The field element 1/2, which is `2^30` because `2^31 = 1` mod p.
const HALF: QM31 = QM31::from_u32_unchecked(1 << 30, 0, 0, 0);

/// The random points a segment's claims refer to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Points<E = QM31> {
    /// The point at which the LogUp tree, the constraints and the accumulators (the outputs of
    /// matrix products) are claimed.
    pub rho: Vec<E>,
    /// The final point of the product sumcheck.
    pub kappa: Vec<E>,
    /// The point of the boundary with the previous segment.
    pub boundary_in: Vec<E>,
    /// The point of the boundary with the next segment.
    pub boundary_out: Vec<E>,
}

// Only for QM31, so that `Points::default()` needs no type annotation.
impl Default for Points {
    fn default() -> Self {
        Self {
            rho: Vec::new(),
            kappa: Vec::new(),
            boundary_in: Vec::new(),
            boundary_out: Vec::new(),
        }
    }
}

impl<E: Element> Points<E> {
    /// Returns the value of one coordinate.
    ///
    /// # Errors
    /// [`VerifyError::Point`] when the point has no such coordinate.
    pub fn coord(&self, coord: Coord) -> Result<E, VerifyError> {
        let (point, z, k) = match coord {
            Coord::Rho(k) => ("rho", &self.rho, k),
            Coord::Kappa(k) => ("kappa", &self.kappa, k),
            Coord::BoundaryIn(k) => ("the boundary before", &self.boundary_in, k),
            Coord::BoundaryOut(k) => ("the boundary after", &self.boundary_out, k),
            Coord::Half => return Ok(HALF.into()),
        };
        Ok(coordinates(point, z, k, 1)?[0])
    }

    /// Returns the values of a list of coordinates.
    ///
    /// # Errors
    /// As [`Self::coord`].
    pub fn resolve(&self, coords: &[Coord]) -> Result<Vec<E>, VerifyError> {
        let mut values = Vec::with_capacity(coords.len());
        for &coord in coords {
            values.push(self.coord(coord)?);
        }
        Ok(values)
    }

    /// Returns the weight of block `b` in the evaluation of a logical column, which is stored as
    /// several equally sized columns (blocks). `eval.hi` is the point over the block index.
    ///
    /// # Errors
    /// As [`Self::coord`]; [`VerifyError::Dangling`] if `eval.hi` has too few coordinates to index
    /// block `b`.
    pub fn block_weight(&self, eval: &Eval, b: usize) -> Result<E, VerifyError> {
        checked_eq_at_index("a block", b, &self.resolve(&eval.hi)?)
    }

    /// Returns `kappa[..n]`.
    ///
    /// # Errors
    /// [`VerifyError::Point`] when kappa is shorter.
    pub fn kappa_to(&self, n: usize) -> Result<&[E], VerifyError> {
        coordinates("kappa", &self.kappa, 0, n)
    }

    /// Returns `rho[from..from + n]`.
    ///
    /// # Errors
    /// [`VerifyError::Point`] when rho is shorter.
    pub fn rho_range(&self, from: usize, n: usize) -> Result<&[E], VerifyError> {
        coordinates("rho", &self.rho, from, n)
    }
}

/// Returns `z[from..from + n]`. `point` is the name of `z` in error messages.
///
/// # Errors
/// [`VerifyError::Point`] when `z` is shorter.
pub(super) fn coordinates<'a, E: Element>(
    point: &'static str,
    z: &'a [E],
    from: usize,
    n: usize,
) -> Result<&'a [E], VerifyError> {
    let needed = from.saturating_add(n);
    z.get(from..needed).ok_or(VerifyError::Point {
        point,
        needed,
        found: z.len(),
    })
}

/// Returns `eq(index, z)`, after checking that `index` fits in `z.len()` bits.
pub(super) fn checked_eq_at_index<E: Element>(
    what: &'static str,
    index: usize,
    z: &[E],
) -> Result<E, VerifyError> {
    let out_of_range = index.checked_shr(z.len() as u32).unwrap_or(0) != 0;
    if out_of_range {
        Err(VerifyError::Dangling { what, index })
    } else {
        Ok(eq_at_index(index, z))
    }
}

/// Checks that a list of public data has the expected length.
fn check_length(step: &'static str, found: usize, expected: usize) -> Result<(), VerifyError> {
    if found == expected {
        Ok(())
    } else {
        Err(VerifyError::Count {
            step,
            found,
            expected,
        })
    }
}

/// Evaluates a public factor of a product at kappa. Returns `None` for a committed factor, whose
/// value the prover supplies.
///
/// # Errors
/// [`VerifyError::Point`] or [`VerifyError::Dangling`] if the circuit refers to a missing
/// coordinate, selection or row.
#[cfg(test)]
pub(crate) fn public_factor(
    circuit: &Circuit,
    points: &Points,
    factor: &Factor,
) -> Result<Option<QM31>, VerifyError> {
    public_factor_with(circuit, points, factor, &InCircuit)
}

/// Like [`public_factor`], for a circuit that leaves some of its data to `statement`.
pub(super) fn public_factor_with<E: Element>(
    circuit: &Circuit,
    points: &Points<E>,
    factor: &Factor,
    statement: &dyn StatementData<E>,
) -> Result<Option<E>, VerifyError> {
    Ok(Some(match factor {
        Factor::Claim(_) | Factor::Weight(_) => return Ok(None),
        Factor::Eq { offset, coords } => {
            let y = coordinates("kappa", &points.kappa, *offset, coords.len())?;
            eq_eval(y, &points.resolve(coords)?)
        }
        Factor::OneHot(i) => selection_eval(circuit, *i, points, statement)?,
        // The indicator of the tokens that are not padding.
        Factor::RealTokens => lt_mle(circuit.tokens, points.kappa_to(circuit.token_log)?),
        // Weights two adjacent digits with 1 and the radix, which joins them into one number.
        Factor::Radix(radix) => inner(
            &eq_vector(points.kappa_to(1)?),
            &[E::ONE, signed_ext((*radix).into()).into()],
        ),
    }))
}

/// Computes `sum eq(rho_t, t) eq(kappa, k)` over the entries `(t, k)` of a selection, in which
/// token row `t` selects index `k`. `rho_t` is the first `token_log` coordinates of rho, which
/// index the tokens.
fn selection_eval<E: Element>(
    circuit: &Circuit,
    index: usize,
    points: &Points<E>,
    statement: &dyn StatementData<E>,
) -> Result<E, VerifyError> {
    let selection = circuit.selections.get(index).ok_or(VerifyError::Dangling {
        what: "a selection",
        index,
    })?;
    let rho_t = points.rho_range(0, circuit.token_log)?;
    let y = points.kappa_to(selection.vars)?;
    if let Some(value) = statement.selection(index, rho_t, y) {
        return Ok(value);
    }
    let rows = eq_vector(rho_t);
    let mut sum = E::ZERO;
    for (entry, &(t, k)) in selection.entries.iter().enumerate() {
        let row = rows.get(t as usize).ok_or(VerifyError::Dangling {
            what: "a selected row",
            index: t as usize,
        })?;
        let weight = match statement.selected(index, entry, y) {
            Some(weight) => weight,
            None => checked_eq_at_index("a selected entry", k as usize, y)?,
        };
        sum = sum.plus_product(*row, weight);
    }
    Ok(sum)
}

/// Evaluates the multilinear extension of the attention mask over (i, head, j) at `z`:
/// `sum_i eq(z_i, i) sum_{j visible to i} eq(z_j, j)`.
///
/// # Errors
/// [`VerifyError::Point`]; [`VerifyError::Count`] if the mask has the wrong number of rows;
/// [`VerifyError::Dangling`] if a key index is out of range.
pub(super) fn mask_eval<E: Element>(circuit: &Circuit, z: &[E]) -> Result<E, VerifyError> {
    visible_keys_eval(
        &circuit.visible,
        MaskShape {
            token_log: circuit.token_log,
            heads_log: circuit.block_heads_log,
        },
        circuit.token_log,
        z,
    )
}

/// The dimensions of an attention mask, as numbers of variables.
#[derive(Clone, Copy)]
pub struct MaskShape {
    /// Variables of the query index.
    pub token_log: usize,
    /// Variables of the head index.
    pub heads_log: usize,
}

/// Evaluates the multilinear extension of `[first_i <= j < end_i]` over (query i, head, key j),
/// where `visible[i]` is `(first_i, end_i)`. It has `2^key_log` entries, as many as there are keys.
fn visible_keys_eval<E: Element>(
    visible: &[(u32, u32)],
    shape: MaskShape,
    key_log: usize,
    z: &[E],
) -> Result<E, VerifyError> {
    let MaskShape {
        token_log,
        heads_log,
    } = shape;
    let query_weights = eq_vector(coordinates("a row's point", z, 0, token_log)?);
    let key_weights = eq_vector(coordinates(
        "a row's point",
        z,
        token_log + heads_log,
        key_log,
    )?);
    check_length("rows of the mask", visible.len(), key_weights.len())?;
    // `prefix_sums[k]` is the total weight of the first k keys.
    let prefix_sums: Vec<E> = std::iter::once(E::ZERO)
        .chain(key_weights.iter().scan(E::ZERO, |sum, &e| {
            *sum += e;
            Some(*sum)
        }))
        .collect();
    let prefix_sum = |k: u32| {
        prefix_sums
            .get(k as usize)
            .copied()
            .ok_or(VerifyError::Dangling {
                what: "a visible key",
                index: k as usize,
            })
    };
    let mut sum = E::ZERO;
    for (&(first, end), &e) in visible.iter().zip(&query_weights) {
        sum = sum.plus_product(e, prefix_sum(end)? - prefix_sum(first)?);
    }
    Ok(sum)
}

/// Evaluates the multilinear extension of a public column at the row point `z`.
///
/// # Errors
/// [`VerifyError::Point`]; [`VerifyError::Count`] if the column has the wrong number of rows.
pub fn public_eval(
    circuit: &Circuit,
    column: &PublicColumn,
    z: &[QM31],
) -> Result<QM31, VerifyError> {
    public_eval_with(circuit, (0, column), z, &InCircuit)
}

/// Like [`public_eval`], on any machine. `statement` may supply the rows of the column with this index.
pub(super) fn public_eval_with<E: Element>(
    circuit: &Circuit,
    (index, column): (usize, &PublicColumn),
    z: &[E],
    statement: &dyn StatementData<E>,
) -> Result<E, VerifyError> {
    let token_log = circuit.token_log;
    let rows = eq_vector(coordinates("a row's point", z, 0, token_log)?);
    match column {
        // One value per token and channel. The channel bits start `skip` bits above the token bits.
        PublicColumn::Table {
            values,
            skip,
            log_channels,
        } => {
            let channels = eq_vector(coordinates(
                "a row's point",
                z,
                token_log + skip,
                *log_channels,
            )?);
            check_length(
                "values of a public column",
                values.len(),
                channels.len() << token_log,
            )?;
            let channel_value = E::int_weights(rows);
            Ok(values
                .chunks_exact(1 << token_log)
                .zip(&channels)
                .fold(E::ZERO, |acc, (values, &e)| {
                    acc.plus_product(e, channel_value(values))
                }))
        }
        PublicColumn::Keys { visible, heads_log } => visible_keys_eval(
            visible,
            MaskShape {
                token_log,
                heads_log: *heads_log,
            },
            log2_ceil(visible.len()).max(token_log),
            z,
        ),
        // The indicator `channel < thresholds[token]`.
        PublicColumn::Below {
            thresholds,
            log_channels,
        } => {
            let channel_point = coordinates("a row's point", z, token_log, *log_channels)?;
            check_length(
                "thresholds of a public column",
                thresholds.len(),
                rows.len(),
            )?;
            let row_value = |(row, &threshold): (usize, &u32)| {
                (statement.below(index, row, channel_point))
                    .unwrap_or_else(|| lt_mle(threshold as usize, channel_point))
            };
            let values: Vec<E> = thresholds.iter().enumerate().map(row_value).collect();
            Ok(inner(&rows, &values))
        }
        // The sampling noise that is added to the logits, or the offsets of listed tokens.
        PublicColumn::Noise(noise) => {
            if let Some(index) = super::masks::referenced_rows(noise).next() {
                let what = "the bounds of a row";
                let bounds = statement.bounds(circuit, noise, z);
                return bounds.unwrap_or(Err(VerifyError::Dangling { what, index }));
            }
            let point = coordinates("a row's point", z, token_log, noise.log_channels)?;
            // Offsets are sparse, so they do not need the weight of every logit.
            let row_value = std::cell::LazyCell::new(|| E::int_weights(eq_vector(point)));
            check_length("rows of noise", noise.rows.len(), rows.len())?;
            let row = |(t, &weight): (usize, &E)| match noise.rows[t]?.offset() {
                None => {
                    let in_circuit = || Some(row_value(&noise.row(t)?));
                    Some(weight * statement.noise(index, t, point).or_else(in_circuit)?)
                }
                Some(offset) => {
                    let channel = offset
                        .id
                        .checked_sub(noise.first)
                        .filter(|&c| c < noise.count)?;
                    let value = signed(offset.value.into());
                    Some(weight * value * eq_at_index(channel as usize, point))
                }
            };
            Ok(rows
                .iter()
                .enumerate()
                .filter_map(row)
                .fold(E::ZERO, |acc, row| acc + row))
        }
    }
}

/// Returns the number of rows in a segment's registered weight oracle, for rows of length
/// `2^row_log`. A row is divided into slots of one tile each, and a tile has `2^tile_k_log` inputs
/// and `2^tile_n_log` outputs.
#[must_use]
pub fn weight_rows(circuit: &Circuit, row_log: usize) -> usize {
    let tiles: usize = circuit
        .matrices
        .iter()
        .map(|matrix| circuit.tile_grid(matrix).0 * circuit.tile_grid(matrix).1)
        .sum();
    tiles.div_ceil(1 << (row_log - circuit.tile_k_log - circuit.tile_n_log))
}

/// Returns the coefficient of every tile in the batched claim `sum_m gamma_m W_m(kappa, rho_n)`.
/// `W_m` is weight matrix `m`, `gamma_m` its random weight, and `rho_n` the coordinates of rho
/// after those of the tokens. The slot index varies fastest, and slots beyond the last tile are
/// zero.
///
/// Tiles of a matrix are ordered by output tile, then input tile; inside a tile the input (k) is
/// the low axis.
///
/// # Errors
/// [`VerifyError::Point`]; [`VerifyError::Count`] if `gamma` has fewer entries than there are
/// matrices.
pub fn tile_weights<E: Element>(
    circuit: &Circuit,
    points: &Points<E>,
    gamma: &[E],
    row_log: usize,
) -> Result<Vec<E>, VerifyError> {
    let slots = 1usize << (row_log - circuit.tile_k_log - circuit.tile_n_log);
    let gamma = gamma
        .get(..circuit.matrices.len())
        .ok_or(VerifyError::Count {
            step: "weights of matrices",
            found: gamma.len(),
            expected: circuit.matrices.len(),
        })?;
    let mut out = Vec::with_capacity(weight_rows(circuit, row_log) * slots);
    // All matrices read prefixes of the same two points, so a length determines the weights.
    let mut inputs_by_vars = BTreeMap::new();
    let mut outputs_by_vars = BTreeMap::new();
    for (matrix, &g) in circuit.matrices.iter().zip(gamma) {
        let (input_tiles, output_tiles) = circuit.tile_grid(matrix);
        let input_tile_point = coordinates(
            "kappa",
            &points.kappa,
            circuit.tile_k_log,
            log2_ceil(input_tiles),
        )?;
        let output_tile_point = points.rho_range(
            circuit.token_log + circuit.tile_n_log,
            log2_ceil(output_tiles),
        )?;
        let input_weights = inputs_by_vars
            .entry(input_tile_point.len())
            .or_insert_with(|| eq_vector(input_tile_point));
        let output_weights = outputs_by_vars
            .entry(output_tile_point.len())
            .or_insert_with(|| eq_vector(output_tile_point));
        for &wn in output_weights.iter().take(output_tiles) {
            let weight = multiply(g, wn);
            out.extend(
                input_weights
                    .iter()
                    .take(input_tiles)
                    .map(|&wk| multiply(weight, wk)),
            );
        }
    }
    out.resize(weight_rows(circuit, row_log) * slots, E::ZERO);
    Ok(out)
}

/// Returns the evaluation point inside a tile, which all tiles share: the input coordinates from
/// kappa, then the output coordinates from rho.
///
/// # Errors
/// [`VerifyError::Point`] if kappa or rho is too short.
pub(crate) fn tile_point<E: Element>(
    circuit: &Circuit,
    points: &Points<E>,
) -> Result<Vec<E>, VerifyError> {
    Ok([
        points.kappa_to(circuit.tile_k_log)?,
        points.rho_range(circuit.token_log, circuit.tile_n_log)?,
    ]
    .concat())
}

/// Computes `prod (1 - z_j)`, the factor that zero-extends a function of fewer variables to the
/// additional variables `z`.
#[must_use]
pub fn low_corner(z: &[QM31]) -> QM31 {
    eq_at_index(0, z)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::circuit::segment::{MatrixShape, Selection};
    use crate::field::{ONE, ZERO};
    use std::sync::Arc;

    fn point(n: u32) -> Vec<QM31> {
        (0..n)
            .map(|k| QM31::from_u32_unchecked(k + 2, 3, 5, 7))
            .collect()
    }

    fn points() -> Points {
        Points {
            rho: point(4),
            kappa: point(3),
            boundary_in: Vec::new(),
            boundary_out: point(1),
        }
    }

    #[test]
    fn missing_coordinates_are_rejected() {
        let points = points();
        for (coord, point, needed, found) in [
            (Coord::Rho(4), "rho", 5, 4),
            (Coord::Kappa(3), "kappa", 4, 3),
            (Coord::BoundaryIn(0), "the boundary before", 1, 0),
            (Coord::BoundaryOut(1), "the boundary after", 2, 1),
            (Coord::Rho(usize::MAX), "rho", usize::MAX, 4),
        ] {
            let error = VerifyError::Point {
                point,
                needed,
                found,
            };
            assert_eq!(points.coord(coord), Err(error.clone()));
            assert_eq!(points.resolve(&[Coord::Half, coord]), Err(error.clone()));
            let eval = Eval {
                blocks: vec![0],
                lo: Vec::new(),
                hi: vec![coord],
            };
            assert_eq!(points.block_weight(&eval, 0), Err(error));
        }
        assert_eq!(
            points.resolve(&[Coord::Rho(3), Coord::Kappa(2)]),
            Ok(vec![points.rho[3], points.kappa[2]])
        );
        assert!(points.kappa_to(3).is_ok() && points.kappa_to(4).is_err());
        assert!(
            points.rho_range(2, 2).is_ok()
                && points.rho_range(3, 2).is_err()
                && points.rho_range(usize::MAX, 2).is_err()
        );
        // With only one coordinate, block 2 would alias block 0.
        let eval = Eval {
            blocks: vec![0; 3],
            lo: Vec::new(),
            hi: vec![Coord::Rho(0)],
        };
        assert!(points.block_weight(&eval, 1).is_ok());
        assert_eq!(
            points.block_weight(&eval, 2),
            Err(VerifyError::Dangling {
                what: "a block",
                index: 2
            })
        );
    }

    #[test]
    fn public_factors_with_missing_data_are_rejected() {
        let entries = vec![(0, 1), (3, 7)];
        let circuit = Circuit {
            tokens: 3,
            token_log: 2,
            selections: vec![
                Selection { entries, vars: 3 },
                Selection {
                    entries: vec![(4, 0)],
                    vars: 3,
                },
            ],
            ..Circuit::default()
        };
        let evaluate = |circuit: &Circuit, p: &Points, f: Factor| public_factor(circuit, p, &f);
        assert!(
            matches!(evaluate(&circuit, &points(), Factor::OneHot(0)), Ok(Some(v)) if v != ZERO)
        );
        assert!(matches!(
            evaluate(&circuit, &points(), Factor::RealTokens),
            Ok(Some(_))
        ));
        assert!(matches!(
            evaluate(&circuit, &points(), Factor::OneHot(1)),
            Err(VerifyError::Dangling { index: 4, .. })
        ));
        assert!(matches!(
            evaluate(&circuit, &points(), Factor::OneHot(2)),
            Err(VerifyError::Dangling { index: 2, .. })
        ));
        let short = Points {
            kappa: point(1),
            ..points()
        };
        for f in [
            Factor::OneHot(0),
            Factor::RealTokens,
            Factor::Eq {
                offset: 1,
                coords: vec![Coord::Half],
            },
        ] {
            assert!(matches!(
                evaluate(&circuit, &short, f),
                Err(VerifyError::Point { point: "kappa", .. })
            ));
        }
        let eq = Factor::Eq {
            offset: 0,
            coords: vec![Coord::BoundaryIn(0)],
        };
        assert!(matches!(
            evaluate(&circuit, &points(), eq),
            Err(VerifyError::Point { .. })
        ));
    }

    #[test]
    fn public_data_with_wrong_row_count_is_rejected() {
        let circuit = Circuit {
            token_log: 1,
            visible: vec![(0, 1), (0, 2)],
            ..Circuit::default()
        };
        assert!(mask_eval(&circuit, &point(2)).is_ok());
        assert!(matches!(
            mask_eval(&circuit, &point(1)),
            Err(VerifyError::Point { .. })
        ));
        let short = Circuit {
            visible: vec![(0, 1)],
            ..circuit.clone()
        };
        assert!(matches!(
            mask_eval(&short, &point(2)),
            Err(VerifyError::Count {
                found: 1,
                expected: 2,
                ..
            })
        ));
        let out_of_range = Circuit {
            visible: vec![(0, 1), (0, 3)],
            ..circuit.clone()
        };
        assert!(matches!(
            mask_eval(&out_of_range, &point(2)),
            Err(VerifyError::Dangling { index: 3, .. })
        ));

        let table = |n| PublicColumn::Table {
            values: Arc::new(vec![1; n]),
            skip: 1,
            log_channels: 1,
        };
        assert!(public_eval(&circuit, &table(4), &point(3)).is_ok());
        assert!(matches!(
            public_eval(&circuit, &table(4), &point(2)),
            Err(VerifyError::Point { .. })
        ));
        assert!(matches!(
            public_eval(&circuit, &table(2), &point(3)),
            Err(VerifyError::Count {
                found: 2,
                expected: 4,
                ..
            })
        ));
        let below = |n| PublicColumn::Below {
            thresholds: Arc::new(vec![1; n]),
            log_channels: 1,
        };
        assert!(public_eval(&circuit, &below(2), &point(2)).is_ok());
        assert!(matches!(
            public_eval(&circuit, &below(2), &point(1)),
            Err(VerifyError::Point { .. })
        ));
        assert!(matches!(
            public_eval(&circuit, &below(1), &point(2)),
            Err(VerifyError::Count {
                found: 1,
                expected: 2,
                ..
            })
        ));
    }

    #[test]
    fn tile_weights_reject_missing_coordinates() {
        let matrices = vec![MatrixShape {
            inputs: 8,
            outputs: 4,
        }];
        let circuit = Circuit {
            token_log: 2,
            matrices,
            tile_k_log: 1,
            tile_n_log: 1,
            ..Circuit::default()
        };
        let weights = |p: &Points, gamma: &[QM31]| tile_weights(&circuit, p, gamma, 4);
        assert_eq!(weights(&points(), &[ONE]).map(|w| w.len()), Ok(8));
        assert!(tile_point(&circuit, &points()).is_ok());
        assert!(matches!(
            weights(&points(), &[]),
            Err(VerifyError::Count {
                found: 0,
                expected: 1,
                ..
            })
        ));
        for short in [
            Points {
                kappa: point(2),
                ..points()
            },
            Points {
                rho: point(3),
                ..points()
            },
        ] {
            assert!(matches!(
                weights(&short, &[ONE]),
                Err(VerifyError::Point { .. })
            ));
        }
        assert!(matches!(
            tile_point(
                &circuit,
                &Points {
                    rho: point(2),
                    ..points()
                }
            ),
            Err(VerifyError::Point { .. })
        ));
    }
}
