//! Compares the kernels that run many jobs in one launch with the reference backend, which runs
//! them one at a time. Each batch mixes lengths, so that warps of one block serve different jobs.

use crate::proof::to_tiles;
use crate::rng::Rng;
use obelysk_cuda::backend::Ext;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_protocol::circuit::segment::{Coord, Eval, MatrixShape};
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::verifier::points::Points;
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::kernels::proof::{EqVector, Evals, ProofKernels, ResidentWeights, Sum};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::stages::StageKernels as _;

/// log2 of the lengths in a batch: below a warp, around a tile of a tensor product, and repeated.
const LOGS: [usize; 8] = [1, 11, 4, 8, 4, 6, 1, 9];
/// The largest base field element, and the element with that value in every coordinate. Sums of
/// their products come closest to overflowing.
const MAX_BASE: M31 = M31::from_u32_unchecked((1 << 31) - 2);
const MAX_EXT: QM31 = QM31::from_m31_array([MAX_BASE; 4]);

/// Returns values of each of the [`LOGS`] lengths: all equal to `max` in every other vector.
fn test_values<T: Copy>(max: T, mut random: impl FnMut(usize) -> Vec<T>) -> Vec<Vec<T>> {
    let values = |(i, &log): (usize, &usize)| {
        if i % 2 == 1 {
            vec![max; 1 << log]
        } else {
            random(1 << log)
        }
    };
    LOGS.iter().enumerate().map(values).collect()
}

fn download<D: Device>(backend: &CudaBackend<D>, vectors: &[Ext<D>]) -> Vec<Vec<QM31>> {
    vectors.iter().map(|v| backend.to_host(v)).collect()
}

/// Returns the vectors that have more than one element.
fn unbound<'a, K: ProofKernels>(backend: &K, vectors: &'a mut [K::Ext]) -> Vec<&'a mut K::Ext> {
    vectors.iter_mut().filter(|v| backend.len(v) > 1).collect()
}

/// Returns eq vectors, extreme vectors and sparse vectors.
fn build_vectors<K: ProofKernels>(backend: &K) -> Vec<K::Ext> {
    let mut rng = Rng::new(21);
    let point = rng.felts(12);
    let extreme_point = [MAX_EXT; 9];
    let mut eqs: Vec<_> = LOGS
        .iter()
        .map(|&log| EqVector::new(&point[..log]))
        .collect();
    eqs.extend([
        EqVector::new(&[]),
        EqVector::new(&extreme_point),
        EqVector::among(&point[..3], 6, 12),
        EqVector::among(&point, 2, 10),
    ]);
    let mut vectors = backend.eq_all(&eqs);
    let values = test_values(MAX_EXT, |len| rng.felts(len));
    vectors.extend(values.iter().map(|v| backend.vector(v)));
    let entries = [
        (255, MAX_EXT),
        (0, point[0]),
        (255, MAX_EXT),
        (77, point[1]),
    ];
    vectors.push(backend.sparse_vector(256, &entries));
    vectors.push(backend.sparse_vector(4, &[]));
    vectors
}

/// Checks building many vectors, and binding them until each has a single element.
pub fn vectors<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = Rng::new(22);
    let mut actual = build_vectors(backend);
    let mut expected = build_vectors(&Reference);
    for count in [3, 1, 6, 2] {
        assert!(download(backend, &actual) == expected, "before {count}");
        let mut challenges = rng.felts(count);
        challenges[0] = MAX_EXT;
        backend.bind_stage(&mut unbound(backend, &mut actual), &challenges);
        for r in challenges {
            Reference.fold_all(&mut unbound(&Reference, &mut expected), r);
        }
    }
    assert_eq!(download(backend, &actual), expected);
}

/// Returns one round's sums of every kind, for vectors of every length.
fn mixed_sums<K: ProofKernels>(backend: &K) -> Vec<Evals> {
    let mut rng = Rng::new(23);
    let columns = test_values(MAX_BASE, |len| rng.bases(len));
    let columns: Vec<_> = columns.iter().map(|c| backend.column(c)).collect();
    let [f, g] = [(); 2].map(|()| {
        let values = test_values(MAX_EXT, |len| rng.felts(len));
        values.iter().map(|v| backend.vector(v)).collect::<Vec<_>>()
    });
    let mut sums = Vec::new();
    for i in 0..LOGS.len() {
        let factors = [&f[i], &g[i], &f[i], &f[i]];
        sums.push(Sum::First(&f[i]));
        sums.push(Sum::Column(&columns[i], &g[i]));
        sums.extend((0..=4).map(|count| Sum::Product(factors[..count].to_vec(), None)));
    }
    backend.round_sums(&sums)
}

/// Checks a round with many sums.
pub fn sums<D: Device>(backend: &CudaBackend<D>) {
    assert_eq!(mixed_sums(backend), mixed_sums(&Reference));
}

/// Returns the vectors of claims whose free bits are absent, lowest, highest, rotated, alternating
/// or all bits, with complete, incomplete and weighted sets of blocks.
fn mixed_claims<K: ProofKernels>(backend: &K) -> Vec<K::Ext> {
    const LOG: usize = 9;
    let mut rng = Rng::new(24);
    let columns = [
        rng.bases(1 << LOG),
        vec![MAX_BASE; 1 << LOG],
        rng.bases(1 << LOG),
    ];
    let columns = columns.map(|c| backend.column(&c));
    let points = Points {
        rho: rng.felts(LOG + 1),
        ..Points::default()
    };
    // Each list gives the bit of a column index that each variable takes.
    let layouts: [&[usize]; 6] = [
        &[],
        &[0, 1],
        &[7, 8],
        &[5, 6, 0, 1, 2],
        &[1, 3, 5, 7],
        &[0, 1, 2, 3, 4, 5, 6, 7, 8],
    ];
    let mut claims = Vec::new();
    for free in layouts {
        let variable = |bit: usize| free.iter().position(|&b| b == bit);
        let lo: Vec<Coord> = (0..LOG)
            .map(|bit| variable(bit).map_or(Coord::Rho(bit), Coord::Kappa))
            .collect();
        let n = free.len();
        for (blocks, hi, vars) in [
            (vec![1], vec![], n),
            (vec![0, 1], vec![Coord::Kappa(n)], n + 1),
            (
                vec![2, 1, 0],
                vec![Coord::Kappa(n), Coord::Kappa(n + 1)],
                n + 2,
            ),
            (vec![0, 1, 2], vec![Coord::Rho(LOG), Coord::Half], n),
        ] {
            let lo = lo.clone();
            claims.push((Eval { blocks, lo, hi }, vars));
        }
    }
    let claims: Vec<_> = claims.iter().map(|(eval, vars)| (eval, *vars)).collect();
    backend.claim_vectors(&claims, &columns, &points).unwrap()
}

/// Checks the vectors of many claims.
pub fn claims<D: Device>(backend: &CudaBackend<D>) {
    assert!(download(backend, &mixed_claims(backend)) == mixed_claims(&Reference));
}

/// Checks folding all resident matrices at once, with one digit and with two.
pub fn weights<D: Device>(backend: &CudaBackend<D>) {
    const TILE_INPUTS_LOG: usize = 4;
    const TILE_OUTPUTS_LOG: usize = 2;
    let shapes =
        [(16, 4), (80, 28), (64, 8)].map(|(inputs, outputs)| MatrixShape { inputs, outputs });
    let mut rng = Rng::new(25);
    let low = rng.felts(1 << TILE_OUTPUTS_LOG);
    let high = shapes.map(|m| rng.felts((m.outputs >> TILE_OUTPUTS_LOG).next_power_of_two()));
    let mut tiles = |m: &MatrixShape| {
        let rows = rng.bytes(m.inputs * m.outputs);
        to_tiles(*m, &rows, TILE_INPUTS_LOG, TILE_OUTPUTS_LOG)
    };
    let planes: Vec<i8> = [shapes, shapes]
        .iter()
        .flatten()
        .flat_map(&mut tiles)
        .collect();
    let device_planes = backend.int8(planes.clone());
    let plane = planes.len() / 2;
    for digits in [1, 2] {
        let resident = ResidentWeights {
            weights: &device_planes,
            digits,
            plane,
        };
        let actual = backend.fold_all_kept(&shapes, &resident, TILE_INPUTS_LOG, &low, &high);
        let resident = ResidentWeights {
            weights: &planes,
            digits,
            plane,
        };
        let expected = Reference.fold_all_kept(&shapes, &resident, TILE_INPUTS_LOG, &low, &high);
        assert_eq!(download(backend, &actual.vectors), expected.vectors);
        assert_eq!(
            download(backend, &actual.tiles).concat(),
            expected.tiles.concat()
        );
    }
}
