//! Proves all matrix products and sums of a segment in one sumcheck, whose challenges form the
//! point `kappa`. Weight matrices are stored in tiles (rectangular blocks) and are first folded
//! over their outputs. It mirrors the verifier's `product` module.
//!
//! A product is the sum, over its variables, of its factors multiplied together; that sum is its
//! accumulator. A factor is a claim (committed columns), a weight matrix or a public vector. The
//! token and output variables are already fixed to `rho`, the point that the lookup argument left.

use super::blinder::Blinder;
use super::norm_products::{self, NormProducts};
use super::product_stage::{EqPoint, ProductShape, ProductsByShape, Stage};
use super::routed_product::RoutedProduct;
use super::sparse_product::SparseProduct;
use crate::kernels::proof::{
    EqVector, Evals, FoldedWeights, ProofKernels, Sum, Weights, join_all_digits,
};
use crate::kernels::stages::{STAGE_ROUNDS, StageKernels};
use crate::kernels::tiles::MIN_TILE_K_LOG;
use obelysk_protocol::circuit::segment::{
    Circuit, Coord, Eval, Factor, MatrixShape, Product, log2_ceil,
};
use obelysk_protocol::field::{ONE, QM31, RoundPoly, ZERO, eq_vector, inner, signed_ext};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::product::{
    ProductProof, absorb_accumulators, absorb_claims, powers,
};
use obelysk_protocol::verifier::sumcheck;
use std::collections::{BTreeMap, BTreeSet};

/// The vectors of all factors, and which of them each product uses.
struct FactorVectors<'a, E> {
    claims: Vec<E>,
    weights: Vec<E>,
    /// Weights folded within their output tiles; empty unless tiles are large.
    tiles: Vec<E>,
    /// The eq factors. Products share those that are equal.
    eqs: Vec<E>,
    /// The point of each.
    eq_points: Vec<EqPoint>,
    /// The other public factors, and the gathered inputs of routed products.
    public: Vec<E>,
    /// The factors of each product.
    product_factors: Vec<Vec<FactorIndex>>,
    /// Sparse products, whose vectors omit the slabs (runs of adjacent elements) with no selected
    /// entry, each with its index in `public`.
    sparse: Vec<(SparseProduct<'a>, usize)>,
    /// The products that have no vectors yet.
    norms: NormProducts,
}

/// The position of a factor's vector in [`FactorVectors`].
#[derive(Clone, Copy)]
enum FactorIndex {
    Claim(usize),
    Weight(usize),
    Eq(usize),
    Public(usize),
}

/// log2 of the smallest tile side at which weights are folded tile by tile. From that size on, the
/// retained folds take at most an eighth of the size of the weights.
const LARGE_TILE_LOG: usize = 7;
/// The same for the outputs of a tile of int16 weights, if the backend folds both digits at once. The
/// retained folds then take at most a quarter of the size of the weights.
const INT16_TILE_N_LOG: usize = 5;

/// Proves the products; fills `points.kappa`.
///
/// Also returns every tile's value at the segment's tile point, in the order of the registered
/// oracle, so that the opening need not read all weights again. Returns `None` instead if the tiles
/// are small.
///
/// # Errors
/// The circuit refers to coordinates that `points` does not have.
pub fn prove<'a, S: HashSuite, K: ProofKernels + 'a>(
    transcript: &mut Transcript<S>,
    backend: &K,
    circuit: &Circuit,
    points: &mut Points,
    columns: &[K::Base],
    matrices: impl Into<Weights<'a, K>>,
) -> Result<(ProductProof, Option<Vec<QM31>>), VerifyError> {
    prove_blinded(
        transcript,
        backend,
        circuit,
        points,
        columns,
        matrices,
        &mut Blinder::Clear,
    )
}

/// Like [`prove`], but sends values through `blinder`.
///
/// # Errors
/// As [`prove`].
pub(crate) fn prove_blinded<'a, S: HashSuite, K: ProofKernels + 'a>(
    transcript: &mut Transcript<S>,
    backend: &K,
    circuit: &Circuit,
    points: &mut Points,
    columns: &[K::Base],
    matrices: impl Into<Weights<'a, K>>,
    blinder: &mut Blinder<'_>,
) -> Result<(ProductProof, Option<Vec<QM31>>), VerifyError> {
    let witness = ProductWitness {
        columns,
        matrices: matrices.into(),
        claim_vectors: Vec::new(),
    };
    prove_witness(transcript, backend, circuit, points, witness, blinder)
}

/// The data from which the factors are computed.
pub(super) struct ProductWitness<'a, 'w, K: ProofKernels> {
    pub columns: &'a [K::Base],
    pub matrices: Weights<'w, K>,
    /// The vectors of the claims that are not on a column, each with its index.
    pub claim_vectors: Vec<(usize, K::Ext)>,
}

/// Like [`prove_blinded`], also for a circuit with indexed scores.
pub(super) fn prove_witness<S: HashSuite, K: ProofKernels>(
    transcript: &mut Transcript<S>,
    backend: &K,
    circuit: &Circuit,
    points: &mut Points,
    witness: ProductWitness<'_, '_, K>,
    blinder: &mut Blinder<'_>,
) -> Result<(ProductProof, Option<Vec<QM31>>), VerifyError> {
    let columns = witness.columns;
    let mut vectors = build_vectors(backend, circuit, points, witness)?;
    // Each product's polynomial for the current round. The first round is computed up front.
    let mut evals: Vec<Evals> = vec![[ZERO; 4]; circuit.products.len()];
    compute_round_evals(backend, circuit, &vectors, 0, None, &mut evals);
    let accumulators: Vec<QM31> = evals.iter().map(|e| e[0] + e[1]).collect();
    let accumulators = blinder.values(&accumulators);
    // Powers of one challenge batch the products.
    let lambda = powers(
        absorb_accumulators(transcript, &accumulators),
        accumulators.len(),
    );
    let mut rounds = Vec::new();
    // The weighted sum of the products whose variables are all bound, each times prod (1 - kappa_j)
    // over the rounds since then.
    let mut finished = ZERO;
    let stage_kernels = backend.stage_kernels();
    let mut stage = Stage::default();
    for j in 0..circuit.product_vars() {
        let mut s = [ZERO; 4];
        if let Some(kernels) = stage_kernels {
            if j == stage.rounds.end {
                stage = start_stage(backend, kernels, circuit, &vectors, &lambda, &points.kappa);
            }
            s = stage.round();
        } else if let Some(&r) = points.kappa.last() {
            compute_round_evals(backend, circuit, &vectors, j, Some(r), &mut evals);
        }
        for (m, product) in circuit.products.iter().enumerate() {
            if j < product.vars && stage_kernels.is_none() {
                (0..4).for_each(|x| s[x] += lambda[m] * evals[m][x]);
            } else if j == product.vars && (j == 0 || stage_kernels.is_none()) {
                finished += lambda[m] * evals[m][0];
            }
        }
        // (1 - X) at 0, 1, 2, 3.
        s[0] += finished;
        s[2] -= finished;
        s[3] -= finished + finished;
        let poly = blinder.poly(&RoundPoly::<3>::from_values(&s));
        let r = sumcheck::round(transcript, "product.round", &poly);
        rounds.push(poly);
        finished *= ONE - r;
        points.kappa.push(r);
        if let Some(kernels) = stage_kernels {
            finished += stage.bind(j, r);
            if j + 1 < stage.rounds.end {
                continue;
            }
            let challenges = &points.kappa[stage.rounds.clone()];
            kernels.bind_stage(&mut unbound_vectors(backend, &mut vectors), challenges);
        } else {
            backend.fold_all(&mut unbound_vectors(backend, &mut vectors), r);
            vectors.norms.bind(r);
        }
        // Once the variables within a slab are bound, a sparse product continues as a dense one.
        for (sparse, index) in vectors
            .sparse
            .iter()
            .filter(|(sparse, _)| sparse.slab_log == j + 1)
        {
            [vectors.public[*index], vectors.claims[sparse.claim_index]] =
                sparse.remaining_vectors(backend, columns, &points.kappa)?;
        }
        if stage_kernels.is_some() || j + 1 == norm_products::ROUNDS {
            start_norm_vectors(backend, circuit, points, columns, &mut vectors)?;
        }
        start_token_rounds(backend, circuit, points, columns, &mut vectors)?;
    }
    let final_values = backend.round_sums(
        &vectors
            .claims
            .iter()
            .chain(&vectors.weights)
            .map(Sum::First)
            .collect::<Vec<_>>(),
    );
    let mut claims: Vec<QM31> = final_values
        .iter()
        .map(|first| blinder.value(first[0]))
        .collect();
    let weights = claims.split_off(vectors.claims.len());
    let proof = ProductProof {
        accumulators,
        rounds,
        claims,
        weights,
    };
    absorb_claims(transcript, &proof);
    if vectors.tiles.is_empty() {
        return Ok((proof, None));
    }
    let low = points.kappa_to(circuit.tile_k_log)?;
    Ok((proof, Some(backend.all_tile_values(&vectors.tiles, low))))
}

/// Computes the tables for the rounds after those of `kappa`. The stage ends early where a sparse or
/// routed product gets other vectors.
fn start_stage<K: ProofKernels>(
    backend: &K,
    kernels: &dyn StageKernels<K>,
    circuit: &Circuit,
    vectors: &FactorVectors<'_, K::Ext>,
    lambda: &[QM31],
    kappa: &[QM31],
) -> Stage {
    let j = kappa.len();
    let mut end = circuit.product_vars().min(j + STAGE_ROUNDS);
    let mut products = ProductsByShape::new();
    for (m, product) in circuit.products.iter().enumerate() {
        if product.vars <= j || vectors.norms.contains(m) {
            continue;
        }
        let mut factors = factor_vectors(vectors, m);
        let mut shape = ProductShape {
            vars: product.vars,
            len: backend.len(factors[0]),
            eq: None,
        };
        if let FactorIndex::Eq(eq) = vectors.product_factors[m][0] {
            shape.eq = Some(eq);
            factors.remove(0);
        }
        products
            .entry(shape)
            .or_default()
            .push((lambda[m], factors));
    }
    let routed = circuit.products.iter().filter_map(RoutedProduct::detect);
    let switches = routed.map(|routed| routed.first_token_var);
    for switch in switches.chain(vectors.sparse.iter().map(|(sparse, _)| sparse.slab_log)) {
        if switch > j {
            end = end.min(switch);
        }
    }
    let mut stage = Stage::new(kernels, products, &vectors.eq_points, kappa, end);
    for (&m, table) in &vectors.norms.matrices {
        stage.add(circuit.products[m].vars, table.clone().scaled(lambda[m]));
    }
    stage
}

/// Switches the routed products whose channels and experts have just been bound to vectors over the
/// tokens. Their matrix is a constant by now, and scales the eq factor.
fn start_token_rounds<K: ProofKernels>(
    backend: &K,
    circuit: &Circuit,
    points: &Points,
    columns: &[K::Base],
    vectors: &mut FactorVectors<'_, K::Ext>,
) -> Result<(), VerifyError> {
    let mut claims = BTreeMap::new();
    let mut scaled_eqs = BTreeMap::new();
    for (product, factors) in circuit.products.iter().zip(&mut vectors.product_factors) {
        let is_due = |routed: &RoutedProduct| routed.first_token_var == points.kappa.len();
        let Some(routed) = RoutedProduct::detect(product).filter(is_due) else {
            continue;
        };
        let token_point = points.rho_range(0, routed.token_log)?;
        let eq = *scaled_eqs
            .entry((routed.matrix, routed.token_log))
            .or_insert_with(|| {
                let weight = backend.first(&vectors.weights[routed.matrix]);
                let eq: Vec<QM31> = eq_vector(token_point).iter().map(|&v| v * weight).collect();
                vectors.public.push(backend.vector(&eq));
                vectors.public.len() - 1
            });
        *factors = vec![FactorIndex::Public(eq)];
        for claim in [routed.route, routed.input] {
            let eval = routed.over_tokens(&circuit.claims[claim]);
            claims.insert(claim, (eval, routed.token_log));
            factors.push(FactorIndex::Claim(claim));
        }
    }
    set_bound_claims(backend, points, columns, &claims, vectors)
}

/// Switches the norms' products from their Gram matrices to vectors.
fn start_norm_vectors<K: ProofKernels>(
    backend: &K,
    circuit: &Circuit,
    points: &Points,
    columns: &[K::Base],
    vectors: &mut FactorVectors<'_, K::Ext>,
) -> Result<(), VerifyError> {
    let mut claims = BTreeMap::new();
    for claim in std::mem::take(&mut vectors.norms).claims {
        let rounds = points.kappa.len();
        let eval = norm_products::after_first_rounds(&circuit.claims[claim], rounds);
        let vars = eval.lo.len() + eval.hi.len() - rounds;
        claims.insert(claim, (eval, vars));
    }
    set_bound_claims(backend, points, columns, &claims, vectors)
}

/// Builds the vectors of these claims, in which `rho` stands for the challenges so far.
fn set_bound_claims<K: ProofKernels>(
    backend: &K,
    points: &Points,
    columns: &[K::Base],
    claims: &BTreeMap<usize, (Eval, usize)>,
    vectors: &mut FactorVectors<'_, K::Ext>,
) -> Result<(), VerifyError> {
    if claims.is_empty() {
        return Ok(());
    }
    let bound = Points {
        rho: points.kappa.clone(),
        ..Points::default()
    };
    let evals: Vec<_> = claims.values().map(|(eval, vars)| (eval, *vars)).collect();
    for (&claim, vector) in claims
        .keys()
        .zip(backend.claim_vectors(&evals, columns, &bound)?)
    {
        vectors.claims[claim] = vector;
    }
    Ok(())
}

/// Computes every product's polynomial for round j, which follows challenge `r`. A product whose
/// variables run out at round j gets its value, followed by zeros.
fn compute_round_evals<K: ProofKernels>(
    backend: &K,
    circuit: &Circuit,
    vectors: &FactorVectors<'_, K::Ext>,
    j: usize,
    r: Option<QM31>,
    evals: &mut [Evals],
) {
    let basis = r.map(lagrange_basis);
    let mut sums = Vec::with_capacity(circuit.products.len());
    for (m, (product, e)) in circuit.products.iter().zip(&*evals).enumerate() {
        if j < product.vars && !vectors.norms.contains(m) {
            sums.push(Sum::Product(
                factor_vectors(vectors, m),
                basis.map(|basis| inner(e, &basis)),
            ));
        } else if j == product.vars {
            sums.extend(factor_vectors(vectors, m).into_iter().map(Sum::First));
        }
    }
    vectors.norms.write_round(evals);
    let mut values = backend.round_sums(&sums).into_iter();
    for (m, (product, e)) in circuit.products.iter().zip(evals).enumerate() {
        if j < product.vars && !vectors.norms.contains(m) {
            *e = values.next().unwrap_or_default();
        } else if j == product.vars {
            *e = [
                values
                    .by_ref()
                    .take(vectors.product_factors[m].len())
                    .fold(ONE, |product, first| product * first[0]),
                ZERO,
                ZERO,
                ZERO,
            ];
        }
    }
}

/// Returns the weights with which a cubic's values at 0, 1, 2 and 3 give its value at `r`.
fn lagrange_basis(r: QM31) -> Evals {
    std::array::from_fn(|x| {
        let mut unit = [ZERO; 4];
        unit[x] = ONE;
        RoundPoly::<3>::from_values(&unit).eval(unit[0] + unit[1], r)
    })
}

fn factor_vector<'a, E>(vectors: &'a FactorVectors<'_, E>, index: FactorIndex) -> &'a E {
    match index {
        FactorIndex::Claim(i) => &vectors.claims[i],
        FactorIndex::Weight(i) => &vectors.weights[i],
        FactorIndex::Eq(i) => &vectors.eqs[i],
        FactorIndex::Public(i) => &vectors.public[i],
    }
}

fn factor_vectors<'a, E>(vectors: &'a FactorVectors<'_, E>, m: usize) -> Vec<&'a E> {
    vectors.product_factors[m]
        .iter()
        .map(|&s| factor_vector(vectors, s))
        .collect()
}

/// Builds the vectors of every product. A claim vector has as many variables as the product that
/// reads it.
fn build_vectors<'a, K: ProofKernels>(
    backend: &K,
    circuit: &'a Circuit,
    points: &Points,
    witness: ProductWitness<'a, '_, K>,
) -> Result<FactorVectors<'a, K::Ext>, VerifyError> {
    let columns = witness.columns;
    let mut given: BTreeMap<usize, K::Ext> = witness.claim_vectors.into_iter().collect();
    // The weights come first, so that a GPU folds them while the host prepares the claims.
    let folded = fold_weights(backend, circuit, points, &witness.matrices)?;
    let sparse: Vec<_> = circuit
        .products
        .iter()
        .map(|product| SparseProduct::detect(backend, circuit, product, points, columns))
        .collect::<Result<_, _>>()?;
    let routed = circuit.products.iter().filter_map(RoutedProduct::detect);
    let host_columns: Option<Vec<_>> = columns
        .iter()
        .map(|column| backend.in_memory(column))
        .collect();
    let norms = match backend.stage_kernels() {
        Some(kernels) => NormProducts::for_stage(kernels, circuit, points, columns),
        None => host_columns.and_then(|columns| NormProducts::new(circuit, points, &columns)),
    };
    let norms = norms.unwrap_or_default();
    // These claims get their vectors later.
    let sparse_claims: BTreeSet<usize> = sparse
        .iter()
        .flatten()
        .map(|product| product.claim_index)
        .chain(routed.flat_map(|product| [product.route, product.input]))
        .chain(norms.claims.iter().copied())
        .collect();
    // Going backwards leaves the variable count of each claim's first reader.
    let mut claim_vars = vec![0; circuit.claims.len()];
    for product in circuit.products.iter().rev() {
        for factor in &product.factors {
            if let Factor::Claim(i) = factor
                && let Some(vars) = claim_vars.get_mut(*i)
            {
                *vars = product.vars;
            }
        }
    }
    let dense = circuit
        .claims
        .iter()
        .enumerate()
        .filter(|(i, _)| !sparse_claims.contains(i) && !given.contains_key(i));
    let dense: Vec<_> = dense.map(|(i, e)| (e, claim_vars[i])).collect();
    let mut dense = backend.claim_vectors(&dense, columns, points)?.into_iter();
    let claim_vector = |i: usize| match given.remove(&i) {
        None if sparse_claims.contains(&i) => Some(backend.vector(&[ZERO])),
        None => dense.next(),
        vector => vector,
    };
    let mut claims: Vec<_> = (0..circuit.claims.len()).filter_map(claim_vector).collect();
    let mut eq_factors = EqFactors::default();
    let mut public = Vec::new();
    let mut terms = Vec::with_capacity(circuit.products.len());
    let mut sparse_products = Vec::new();
    // The gate, the up projection and their output blocks share a gathered input.
    let mut gathered = BTreeMap::new();
    for (product, sparse) in circuit.products.iter().zip(sparse) {
        if let Some(routed) = RoutedProduct::detect(product) {
            let token_point = points.rho_range(0, routed.token_log)?;
            let index = *gathered
                .entry((routed.route, routed.input))
                .or_insert_with(|| {
                    public.push(routed.gather(backend, circuit, columns, &eq_vector(token_point)));
                    public.len() - 1
                });
            terms.push(vec![
                FactorIndex::Public(index),
                FactorIndex::Weight(routed.matrix),
            ]);
            continue;
        }
        if let Some(sparse) = sparse {
            let [selection, values] = sparse.initial_vectors(backend, columns);
            claims[sparse.claim_index] = values;
            terms.push(vec![
                FactorIndex::Public(public.len()),
                FactorIndex::Claim(sparse.claim_index),
            ]);
            sparse_products.push((sparse, public.len()));
            public.push(selection);
            continue;
        }
        let mut factor_indices = Vec::with_capacity(product.factors.len());
        for factor in &product.factors {
            factor_indices.push(match factor {
                Factor::Claim(i) => FactorIndex::Claim(*i),
                Factor::Weight(i) => FactorIndex::Weight(*i),
                Factor::Eq { offset, coords } => FactorIndex::Eq(eq_factors.index_of(EqFactor {
                    coords,
                    offset: *offset,
                    vars: product.vars,
                })),
                other => {
                    public.push(public_vector(backend, circuit, points, product, other)?);
                    FactorIndex::Public(public.len() - 1)
                }
            });
        }
        terms.push(factor_indices);
    }
    let eq_points = eq_factors.resolve(points)?;
    Ok(FactorVectors {
        claims,
        weights: folded.vectors,
        tiles: folded.tiles,
        eqs: eq_factors.vectors(backend, &eq_points),
        eq_points,
        public,
        product_factors: terms,
        sparse: sparse_products,
        norms,
    })
}

/// A [`Factor::Eq`] in a product over `vars` variables.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EqFactor<'a> {
    coords: &'a [Coord],
    offset: usize,
    vars: usize,
}

/// The distinct eq factors of a circuit.
#[derive(Default)]
struct EqFactors<'a> {
    factors: Vec<EqFactor<'a>>,
    indices: BTreeMap<EqFactor<'a>, usize>,
}

impl<'a> EqFactors<'a> {
    /// Returns the factor's index, after adding it if it is new.
    fn index_of(&mut self, factor: EqFactor<'a>) -> usize {
        *self.indices.entry(factor).or_insert_with(|| {
            self.factors.push(factor);
            self.factors.len() - 1
        })
    }

    fn resolve(&self, points: &Points) -> Result<Vec<EqPoint>, VerifyError> {
        let resolve = |&EqFactor { coords, offset, .. }: &EqFactor<'_>| {
            let point = points.resolve(coords)?;
            Ok(EqPoint { offset, point })
        };
        self.factors.iter().map(resolve).collect()
    }

    fn vectors<K: ProofKernels>(&self, backend: &K, resolved: &[EqPoint]) -> Vec<K::Ext> {
        let factors = self.factors.iter().zip(resolved);
        let vectors =
            factors.map(|(factor, eq)| EqVector::among(&eq.point, eq.offset, factor.vars));
        backend.eq_all(&vectors.collect::<Vec<_>>())
    }
}

/// Folds every matrix over its outputs. If the tiles are large, also returns the folds within the
/// output tiles.
fn fold_weights<K: ProofKernels>(
    backend: &K,
    circuit: &Circuit,
    points: &Points,
    matrices: &Weights<'_, K>,
) -> Result<FoldedWeights<K::Ext>, VerifyError> {
    let mut folded = FoldedWeights::new(Vec::new(), Vec::new());
    if circuit.matrices.is_empty() || matches!(matrices, Weights::Rows([])) {
        return Ok(folded);
    }
    let _span = tracing::info_span!("products.weights").entered();
    // In `rho`, the coordinates of the output index follow those of the token index.
    let eq = |from: usize, to: usize| {
        points
            .rho_range(circuit.token_log + from, to - from)
            .map(eq_vector)
    };
    // A tile has `2^tile_k_log` inputs and `2^tile_n_log` outputs.
    let has_large_tiles = circuit.tile_n_log.min(circuit.tile_k_log) >= LARGE_TILE_LOG;
    let high = |shape: &MatrixShape| eq(circuit.tile_n_log, log2_ceil(shape.outputs));
    // Weights are stored as base-256 digits, with one plane of bytes per digit. `Rows` are plain
    // matrices; `Kept` weights are resident in the backend's memory, in tile order.
    let rows = match matrices {
        Weights::Rows(rows) => rows,
        Weights::Kept(resident) => {
            let shapes = &circuit.matrices;
            let low = eq(0, circuit.tile_n_log)?;
            let high: Vec<_> = shapes.iter().map(high).collect::<Result<_, _>>()?;
            folded = backend.fold_all_kept(shapes, resident, circuit.tile_k_log, &low, &high);
            if !has_large_tiles {
                folded.tiles.clear();
            }
            return Ok(folded);
        }
    };
    let digits = rows.len() / circuit.matrices.len();
    if digits == 2 && circuit.tile_k_log >= MIN_TILE_K_LOG && circuit.tile_n_log >= INT16_TILE_N_LOG
    {
        let shapes = &circuit.matrices;
        let low = eq(0, circuit.tile_n_log)?;
        let high: Vec<_> = shapes.iter().map(high).collect::<Result<_, _>>()?;
        if let Some(folded) = backend.fold_all_int16(shapes, rows.as_chunks().0, &low, &high) {
            return Ok(folded);
        }
    }
    for (i, &shape) in circuit.matrices.iter().enumerate() {
        let vars = log2_ceil(shape.inputs);
        let plane = |digit: usize| rows[i * digits + digit];
        if has_large_tiles {
            let low = eq(0, circuit.tile_n_log)?;
            let tiles = join_all_digits(backend, digits, |d| {
                backend.fold_tiles(shape, plane(d), &low)
            });
            folded
                .vectors
                .push(backend.sum_tiles(shape, &tiles, &high(&shape)?, vars));
            folded.tiles.push(tiles);
        } else {
            let weights = eq(0, log2_ceil(shape.outputs))?;
            let fold = |d: usize| backend.fold_matrix(shape, plane(d), &weights, vars);
            folded.vectors.push(join_all_digits(backend, digits, fold));
        }
    }
    Ok(folded)
}

/// Evaluates a public factor, other than an eq factor, at every point of the sum.
fn public_vector<K: ProofKernels>(
    backend: &K,
    circuit: &Circuit,
    points: &Points,
    product: &Product,
    factor: &Factor,
) -> Result<K::Ext, VerifyError> {
    let size = 1usize << product.vars;
    Ok(match factor {
        Factor::OneHot(i) => {
            let rows = eq_vector(points.rho_range(0, circuit.token_log)?);
            let entries = circuit.selections[*i].entries.iter();
            let entries = entries.map(|&(row, index)| (index as usize, rows[row as usize]));
            backend.sparse_vector(size, &entries.collect::<Vec<_>>())
        }
        Factor::Radix(radix) => {
            backend.vector(&[ONE, signed_ext((*radix).into())].repeat(size / 2))
        }
        // `Factor::RealTokens`: 1 for every token that is not padding.
        _ => backend.vector(
            &(0..size)
                .map(|y| if y < circuit.tokens { ONE } else { ZERO })
                .collect::<Vec<_>>(),
        ),
    })
}

/// Returns the vectors that still have a variable.
fn unbound_vectors<'a, K: ProofKernels>(
    backend: &K,
    vectors: &'a mut FactorVectors<'_, K::Ext>,
) -> Vec<&'a mut K::Ext> {
    vectors
        .claims
        .iter_mut()
        .chain(&mut vectors.weights)
        .chain(&mut vectors.eqs)
        .chain(&mut vectors.public)
        .filter(|v| backend.len(v) > 1)
        .collect()
}
