//! Compares the sumcheck kernels with the reference backend. Columns are random, because the
//! kernels do not need a valid witness.

use crate::circuits::circuits;
use crate::rng::Rng;
use obelysk_cuda::backend::Column;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{self, Circuit, Coord, Eval, Factor, MatrixShape};
use obelysk_protocol::field::{M31, QM31, ZERO};
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::plan::{ChipGroup, LinearGroup, Plan};
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::prover::logup;
use std::collections::{BTreeMap, BTreeSet};

/// log2 of the longest column tested. Circuit columns can be long, and the reference backend
/// expands each into an extension field vector.
const MAX_COLUMN_LOG: usize = 12;

/// Matrix shapes (inputs, outputs), followed by log2 of a tile's inputs and of its outputs. They
/// cover folding with and without digits, ragged row and column counts, and sums near their bounds.
const MATRICES: [(usize, usize, usize, usize); 8] = [
    (16, 4, 2, 1),
    (48, 24, 4, 3),
    (300, 130, 2, 1),
    (1, 3, 0, 0),
    (64, 2048, 6, 7),
    (1028, 40, 2, 2),
    (8, 70_000, 3, 4),
    (384, 192, 7, 6),
];

/// Checks that host and device agree on the layout of the structs that kernels read.
pub fn layouts<D: Device>(backend: &CudaBackend<D>) {
    let [on_host, on_device] = backend.layouts();
    assert_eq!(on_host, on_device);
}

/// Checks eq vectors, and the evaluation and binding of vectors.
pub fn vectors<D: Device>(backend: &CudaBackend<D>) {
    for (len, offset, vars) in [(0, 0, 0), (3, 2, 9), (15, 0, 15), (4, 6, 8)] {
        let point = Rng::new(5).felts(len);
        assert!(
            backend.to_host(&backend.eq_among(&point, offset, vars))
                == Reference.eq_among(&point, offset, vars),
            "{len} {offset} {vars}"
        );
    }
    for n in [0usize, 1, 2, 5, 8, 11] {
        let mut rng = Rng::new(n as u64);
        let v = rng.felts(1 << n);
        let w = rng.felts(1 << n);
        let r = rng.felt();
        let column = rng.bases(1 << n);
        let device_v = backend.vector(&v);
        let device_w = backend.vector(&w);
        let device_column = backend.column(&column);
        assert_eq!(
            (backend.len(&device_v), backend.first(&device_v)),
            (v.len(), v[0])
        );
        assert_eq!(
            backend.to_host(&backend.join_digits(&device_v, &device_w)),
            Reference.join_digits(&v, &w)
        );
        let point = rng.felts(n);
        assert_eq!(backend.to_host(&backend.eq(&point)), Reference.eq(&point));
        assert_eq!(
            backend.evaluate(&device_column, &device_w),
            Reference.evaluate(&column, &w)
        );
        if n > 0 {
            assert_eq!(
                backend.to_host(&backend.fold(&device_v, r)),
                Reference.fold(&v, r)
            );
        }
    }
}

/// Checks sumcheck rounds over products of up to four vectors.
pub fn products<D: Device>(backend: &CudaBackend<D>) {
    assert_eq!(
        ProofKernels::product_round(backend, &[]),
        ProofKernels::product_round(&Reference, &[])
    );
    for n in [1usize, 3, 6, 12] {
        let mut rng = Rng::new(90 + n as u64);
        let factors: Vec<Vec<QM31>> = (0..4).map(|_| rng.felts(1 << n)).collect();
        let device: Vec<_> = factors.iter().map(|f| backend.vector(f)).collect();
        for count in 1..=4 {
            let expected = ProofKernels::product_round(
                &Reference,
                &factors[..count].iter().collect::<Vec<_>>(),
            );
            assert_eq!(
                ProofKernels::product_round(backend, &device[..count].iter().collect::<Vec<_>>()),
                expected,
                "{n} {count}"
            );
        }
    }
}

/// Checks the folding of weight matrices, whole and tile by tile.
pub fn matrices<D: Device>(backend: &CudaBackend<D>) {
    for (inputs, outputs, tile_k, tile_n) in MATRICES {
        let mut rng = Rng::new(inputs as u64);
        let shape = MatrixShape { inputs, outputs };
        let data = rng.bytes(inputs * outputs);
        let weight = rng.felts(outputs.next_power_of_two());
        let vars = inputs.next_power_of_two().trailing_zeros() as usize;
        assert_eq!(
            backend.to_host(&backend.fold_matrix(shape, &data, &weight, vars)),
            Reference.fold_matrix(shape, &data, &weight, vars)
        );
        let low = rng.felts(1 << tile_n);
        let tiles = backend.fold_tiles(shape, &data, &low);
        let expected = Reference.fold_tiles(shape, &data, &low);
        assert_eq!(backend.to_host(&tiles), expected);
        // Fold the same matrix from the resident weights, where it is stored after another matrix.
        let stack = [data.clone(), to_tiles(shape, &data, tile_k, tile_n)].concat();
        let resident = backend.fold_kept(
            shape,
            &backend.int8(stack.clone()),
            (data.len(), tile_k),
            &low,
        );
        assert_eq!(backend.to_host(&resident), expected, "{inputs} {outputs}");
        assert_eq!(
            Reference.fold_kept(shape, &stack, (data.len(), tile_k), &low),
            expected
        );
        let high = rng.felts((outputs >> tile_n).next_power_of_two());
        let sums = backend.sum_tiles(shape, &tiles, &high, vars);
        assert_eq!(
            backend.to_host(&sums),
            Reference.sum_tiles(shape, &expected, &high, vars)
        );
        let point = rng.felts(tile_k);
        assert_eq!(
            backend.tile_values(&tiles, &point),
            Reference.tile_values(&expected, &point)
        );
    }
}

/// Checks the matrix products of forward passes, with tiles that do and do not suit tensor cores,
/// and with ragged column counts.
pub fn forwards<D: Device>(backend: &CudaBackend<D>) {
    for (inputs, outputs, tile_inputs_log, tile_outputs_log, columns) in [
        (64, 32, 5, 4, 70),
        (128, 64, 6, 5, 8),
        (12, 20, 2, 2, 9),
        (1, 3, 0, 0, 1),
        (256, 128, 7, 7, 1),
    ] {
        let mut rng = Rng::new(inputs as u64);
        let shape = MatrixShape { inputs, outputs };
        let stack = [
            rng.bytes(1 << (tile_inputs_log + tile_outputs_log)),
            rng.bytes(inputs * outputs),
        ]
        .concat();
        let edge = [i16::MIN, i16::MAX, 255, -1, 128];
        let value = |i: usize| edge.get(i % 11).copied().unwrap_or(rng.next() as i16);
        let x: Vec<i16> = (0..inputs * columns).map(value).collect();
        let location = (
            1 << (tile_inputs_log + tile_outputs_log),
            (tile_inputs_log, tile_outputs_log),
        );
        let expected = Reference.multiply_kept(shape, &stack, location, (&x, columns));
        assert_eq!(
            backend.multiply_kept(shape, &backend.int8(stack), location, (&x, columns)),
            expected,
            "{inputs} {outputs} {columns}"
        );
    }
}

/// Lays a matrix out as it is registered: tiles of 2^a inputs by 2^b outputs, ordered by output
/// tile and then by input tile.
pub fn to_tiles(shape: MatrixShape, data: &[i8], a: usize, b: usize) -> Vec<i8> {
    let tiles =
        (0..shape.outputs >> b).flat_map(|nt| (0..shape.inputs >> a).map(move |kt| (nt, kt)));
    let rows = tiles
        .flat_map(|(nt, kt)| (0..1 << b).map(move |n| ((nt << b) + n) * shape.inputs + (kt << a)));
    rows.flat_map(|offset| data[offset..offset + (1 << a)].iter().copied())
        .collect()
}

/// Returns random values for a circuit's columns, followed by its sum columns.
pub fn random_columns<D: Device>(
    backend: &CudaBackend<D>,
    circuit: &Circuit,
    rng: &mut Rng,
) -> ColumnPair<D> {
    let logs = circuit
        .columns
        .iter()
        .map(|column| column.log_size)
        .chain(circuit.sums.iter().map(|sum| sum.log_size));
    let host: Vec<Vec<M31>> = logs.map(|log| rng.bases(1 << log)).collect();
    let device = host.iter().map(|v| backend.column(v)).collect();
    (host, device)
}

/// Checks every layer of the lookup tree, with all its sumcheck rounds, and then its whole proof.
pub fn check_tree<D: Device>(backend: &CudaBackend<D>, circuit: &Circuit, rng: &mut Rng) {
    let (host, device) = random_columns(backend, circuit, rng);
    let alpha = rng.felt();
    let beta = rng.felt();
    let mut reference = vec![Reference.leaves(circuit, &host, alpha, beta)];
    let mut actual = vec![backend.leaves(circuit, &device, alpha, beta)];
    for i in 1..circuit.tree_log() {
        reference.push(Reference.next_layer(&reference[i - 1]));
        actual.push(backend.next_layer(&actual[i - 1]));
    }
    for (i, (actual, reference)) in actual.into_iter().zip(reference).enumerate() {
        let vars = circuit.tree_log() - 1 - i;
        if vars == 0 {
            let expected = Reference.children(&reference);
            assert_eq!(backend.children(&actual), expected, "{}", circuit.name);
            continue;
        }
        let point = rng.felts(vars);
        let mu = rng.felt();
        let mut layer = backend.gkr_start(actual, &point, mu);
        let mut expected = Reference.gkr_start(reference, &point, mu);
        let mut challenge = None;
        for round in 0..vars {
            assert_eq!(
                backend.gkr_round(&mut layer, challenge),
                Reference.gkr_round(&mut expected, challenge),
                "{} {i} {round}",
                circuit.name
            );
            challenge = Some(rng.felt());
        }
        let last_challenge = rng.felt();
        assert_eq!(
            backend.gkr_end(layer, last_challenge),
            Reference.gkr_end(expected, last_challenge)
        );
    }
    // A single GPU runs this transcript itself.
    let [mut found, mut expected] = ["tree"; 2].map(Transcript::<Blake2s>::new);
    assert!(
        logup::prove(&mut found, backend, circuit, &device, (alpha, beta))
            == logup::prove(&mut expected, &Reference, circuit, &host, (alpha, beta)),
        "{}",
        circuit.name
    );
}

/// A memory limit in bytes that no toy's tree fits in, so most layers are computed in tiles.
pub const LOW_MEMORY_LIMIT: usize = 1 << 14;

/// Checks the LogUp trees of the toy circuits, with ample and with scarce memory.
pub fn lookups<D: Device>(backend: &CudaBackend<D>) {
    // These sharding thresholds give each tile several layers and rounds. The end-to-end tests
    // cover the smallest tiles.
    for backend in [
        &backend.with_shard_threshold(9),
        &backend
            .with_shard_threshold(10)
            .with_memory_limit(LOW_MEMORY_LIMIT),
    ] {
        let mut rng = Rng::new(11);
        let circuits: Vec<Circuit> = circuits().iter().filter_map(without_large_tables).collect();
        let masks: BTreeSet<_> = circuits
            .iter()
            .flat_map(|circuit| &circuit.lookups)
            .filter_map(|l| l.masked)
            .collect();
        assert!(
            masks.iter().any(|mask| matches!(mask, Source::Public(_))),
            "the toy models should have lookups masked by a public column: {masks:?}"
        );
        circuits
            .iter()
            .for_each(|circuit| check_tree(backend, circuit, &mut rng));
    }
}

/// Returns the circuit without its largest tables, which differ from the others only in size.
/// Lookups into a removed table are redirected to the first remaining table. Returns `None` if no
/// table remains.
fn without_large_tables(circuit: &Circuit) -> Option<Circuit> {
    let mut circuit = circuit.clone();
    let retained: Vec<usize> = (0..circuit.tables.len())
        .filter(|&i| circuit.tables[i].log_size <= MAX_COLUMN_LOG)
        .collect();
    circuit.lookups.retain(|l| l.log_size <= MAX_COLUMN_LOG);
    for l in &mut circuit.lookups {
        l.table = retained.iter().position(|&i| i == l.table).unwrap_or(0);
    }
    circuit.tables = retained
        .iter()
        .map(|&i| circuit.tables[i].clone())
        .collect();
    (!circuit.tables.is_empty()).then_some(circuit)
}

/// The monomials of a chip.
pub type Terms = Vec<(QM31, Vec<Source>)>;

/// Returns a plan with these chips, each with log2 of its rows, and with two linear groups for each
/// size of a column.
pub fn random_plan(
    circuit: &Circuit,
    chips: impl IntoIterator<Item = (usize, Terms)>,
    rng: &mut Rng,
) -> Plan {
    let mut linear = BTreeMap::new();
    for (id, column) in (0..).zip(&circuit.columns) {
        let group = linear.entry((column.log_size, id % 2));
        let group = group.or_insert_with(|| LinearGroup {
            point: rng.felts(column.log_size),
            terms: Vec::new(),
        });
        group.terms.push((id, rng.felt()));
    }
    let chip = |(log_size, terms)| ChipGroup {
        log_size,
        point: rng.felts(log_size),
        terms,
    };
    Plan {
        claim: ZERO,
        linear: linear.into_values().collect(),
        chips: chips.into_iter().map(chip).collect(),
    }
}

/// Checks every round of a final sumcheck, with the values of its groups and columns.
pub fn check_final_rounds<D: Device>(
    backend: &CudaBackend<D>,
    circuit: &Circuit,
    plan: &Plan,
    columns: &ColumnPair<D>,
    rng: &mut Rng,
) {
    let (host, device) = columns;
    let mut actual = backend.final_rounds(circuit, plan, device);
    let mut expected = Reference.final_rounds(circuit, plan, host);
    let logs = plan.chips.iter().map(|chip| chip.log_size);
    let r = rng.felts(logs.fold(circuit.max_log(), usize::max) + 1);
    for j in 0..=r.len() {
        let name = &circuit.name;
        assert!(actual.sums(&r[..j]) == expected.sums(&r[..j]), "{name} {j}");
    }
}

/// Checks final sumchecks with the toy circuits' chips (sub-circuits).
pub fn chips<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = Rng::new(12);
    let mut source_kinds = BTreeSet::new();
    for circuit in &circuits() {
        let columns = random_columns(backend, circuit, &mut rng);
        let mut groups: BTreeMap<usize, Terms> = BTreeMap::new();
        let exprs = circuit.constraints.iter().map(|x| (&x.expr, x.log_size));
        let inputs = circuit
            .lookups
            .iter()
            .flat_map(|l| l.inputs.iter().map(move |e| (e, l.log_size)));
        for (e, log) in exprs
            .chain(inputs)
            .filter(|(_, log)| *log <= MAX_COLUMN_LOG)
        {
            groups.entry(log).or_default().extend(
                e.terms()
                    .filter(|t| !t.factors.is_empty())
                    .map(|t| (rng.felt(), t.factors.to_vec())),
            );
        }
        for terms in groups.values_mut() {
            // Keep each monomial only once, as in a proof.
            terms.sort_by(|a, b| a.1.cmp(&b.1));
            terms.dedup_by(|a, b| a.1 == b.1);
            source_kinds.extend(
                terms
                    .iter()
                    .flat_map(|t| &t.1)
                    .map(std::mem::discriminant)
                    .map(|d| format!("{d:?}")),
            );
        }
        let plan = random_plan(circuit, groups, &mut rng);
        check_final_rounds(backend, circuit, &plan, &columns, &mut rng);
    }
    assert_eq!(
        source_kinds.len(),
        5,
        "the toy models' expressions should use columns, parameters, public columns, masks and \
         sums: {source_kinds:?}"
    );
}

/// A circuit's columns, on the host and on the device.
pub type ColumnPair<D> = (Vec<Vec<M31>>, Vec<Column<D>>);

fn compare_claim<D: Device>(
    backend: &CudaBackend<D>,
    columns: &ColumnPair<D>,
    points: &Points,
    eval: &Eval,
    vars: usize,
) {
    let (host, device) = columns;
    let expected = Reference
        .claim_vector(eval, host, points, vars)
        .map_err(|e| e.to_string());
    let actual = backend
        .claim_vector(eval, device, points, vars)
        .map(|v| backend.to_host(&v))
        .map_err(|e| e.to_string());
    assert_eq!(actual, expected, "{eval:?}");
}

/// Checks the vectors that claims contribute to the product sumcheck. A claim evaluates a column at
/// a point. Its `Kappa` coordinates stay free, its `Rho` coordinates are fixed to those of the
/// random point `rho`, and `Half` is the constant 1/2.
pub fn claims<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = Rng::new(13);
    let points = Points {
        rho: rng.felts(24),
        kappa: rng.felts(24),
        boundary_in: rng.felts(24),
        boundary_out: rng.felts(24),
    };
    for circuit in &circuits() {
        let columns = random_columns(backend, circuit, &mut rng);
        for product in &circuit.products {
            for factor in &product.factors {
                if let Factor::Claim(i) = factor {
                    compare_claim(
                        backend,
                        &columns,
                        &points,
                        &circuit.claims[*i],
                        product.vars,
                    );
                }
            }
        }
    }
    // Long contractions, with the free variables in various positions.
    let column = || segment::Column {
        name: String::new(),
        log_size: 11,
    };
    let columns = random_columns(
        backend,
        &Circuit {
            columns: vec![column(), column(), column()],
            ..Circuit::default()
        },
        &mut rng,
    );
    let coords_with_free = |kappa: [usize; 2]| {
        let coord = move |i| {
            kappa
                .iter()
                .position(|&position| position == i)
                .map_or(Coord::Rho(i), Coord::Kappa)
        };
        (0..11).map(coord).collect::<Vec<_>>()
    };
    for kappa in [[0, 1], [9, 10], [3, 7]] {
        for (hi, vars) in [
            (vec![Coord::Kappa(2), Coord::Kappa(3)], 4),
            (vec![Coord::Rho(12), Coord::Half], 2),
        ] {
            compare_claim(
                backend,
                &columns,
                &points,
                &Eval {
                    blocks: vec![0, 1, 2],
                    lo: coords_with_free(kappa),
                    hi,
                },
                vars,
            );
        }
    }
    // A missing coordinate gives the same error on both backends.
    compare_claim(
        backend,
        &columns,
        &points,
        &Eval {
            blocks: vec![0],
            lo: vec![Coord::Rho(99); 11],
            hi: Vec::new(),
        },
        0,
    );
}
