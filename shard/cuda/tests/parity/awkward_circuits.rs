//! Compares lookup trees and chips with the reference backend in sizes that toy models lack: blocks
//! of one and two rows, layers in which a warp sums several steps, and chips that are divided
//! by their monomials.

use crate::proof::{LOW_MEMORY_LIMIT, check_final_rounds, check_tree, random_columns, random_plan};
use crate::rng::Rng;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{Circuit, Column, Lookup};
use obelysk_protocol::circuit::table::{Field, RowIndex, Table, TableColumn};
use obelysk_protocol::field::{M31, P};
use obelysk_shard::kernels::proof::ProofKernels as _;
use std::sync::Arc;

fn columns(logs: &[usize]) -> Vec<Column> {
    let column = |&log_size| Column {
        name: String::new(),
        log_size,
    };
    logs.iter().map(column).collect()
}

/// Returns a circuit with a table of `2^table_log` rows that has every kind of column, and with one
/// lookup for each of `logs`, which must descend. Column 0 holds the multiplicities.
fn lookup_circuit(table_log: usize, logs: &[usize]) -> Circuit {
    let field = |from, scale| Field {
        from,
        len: 1,
        scale,
    };
    let extremes = Arc::new(vec![i32::MIN, i32::MAX, -1]);
    let table_columns = vec![
        TableColumn::Identity { offset: -3 },
        TableColumn::LowBits,
        TableColumn::TopBit,
        TableColumn::Fields {
            offset: -(1 << 30),
            fields: vec![field(0, 1), field(1, 1 << 30)],
        },
        TableColumn::Fields {
            offset: 1,
            fields: vec![field(0, 1), field(1, 5), field(2, 77)],
        },
        TableColumn::HalfFunction(extremes.clone()),
        TableColumn::Later(Box::new(TableColumn::Function(extremes))),
    ];
    let lookup = |(i, &log_size): (usize, &usize)| {
        let own = Expr::col(1 + i as u32);
        let shortest = Expr::col(logs.len() as u32);
        let cubic = own.clone() * own.clone() * shortest.clone();
        Lookup {
            table: 0,
            inputs: vec![own - Expr::constant(5), cubic.scale(-1) + shortest],
            log_size,
            masked: (i % 2 == 1).then_some(Source::Col(1 + i as u32)),
        }
    };
    Circuit {
        name: format!("{table_log} {logs:?}"),
        columns: columns(&[&[table_log], logs].concat()),
        lookups: logs.iter().enumerate().map(lookup).collect(),
        tables: vec![Table {
            name: String::new(),
            tag: 9,
            log_size: table_log,
            columns: table_columns,
            index: RowIndex::First { offset: -3 },
            multiplicity: 0,
        }],
        ..Circuit::default()
    }
}

/// Checks trees whose numbers of leaves are odd, tiny, or just above a power of two.
pub fn ragged_trees<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = Rng::new(21);
    let circuits = [
        lookup_circuit(0, &[0]),
        lookup_circuit(1, &[1, 0]),
        lookup_circuit(3, &[9, 2, 1, 1, 1, 0, 0, 0]),
        lookup_circuit(10, &[10, 9, 0]),
    ];
    for circuit in &circuits {
        check_tree(backend, circuit, &mut rng);
        check_tree(
            &backend.with_memory_limit(LOW_MEMORY_LIMIT),
            circuit,
            &mut rng,
        );
    }
}

/// Checks trees in which range checks into two tables lie between other lookups, are masked, or are
/// shorter than a tile. In the last, a tile has many groups.
pub fn range_checks<D: Device>(backend: &CudaBackend<D>) {
    for logs in [
        &[9][..],
        &[8, 8, 8, 7, 7, 5, 4, 4, 3, 1, 0],
        &[18, 9, 9, 7, 7, 6, 5],
    ] {
        let mut circuit = lookup_circuit(2, logs);
        circuit.tables.push(Table {
            tag: 4,
            ..circuit.tables[0].clone()
        });
        for (i, lookup) in circuit.lookups.iter_mut().enumerate() {
            lookup.table = i / 4 % 2;
            if i != 2 {
                lookup.inputs.remove(i / 4 % 2);
            }
        }
        check_tree(backend, &circuit, &mut Rng::new(25));
        if circuit.tree_log() > 12 {
            continue;
        }
        // The tree is streamed. With more memory, some of the summed tiles are retained.
        for bytes_per_leaf in [1, 7] {
            let limit = bytes_per_leaf << circuit.tree_log();
            check_tree(
                &backend.with_memory_limit(limit),
                &circuit,
                &mut Rng::new(25),
            );
        }
    }
}

/// Checks a tree whose chunks have several steps.
pub fn long_tree<D: Device>(backend: &CudaBackend<D>) {
    check_tree(backend, &lookup_circuit(2, &[18, 12]), &mut Rng::new(22));
}

/// Checks a chip with all products of 40 short columns, as a norm has, together with monomials of
/// every other degree.
pub fn wide_chip<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = Rng::new(23);
    let circuit = Circuit {
        columns: columns(&[[3; 40].as_slice(), &[1, 0]].concat()),
        ..Circuit::default()
    };
    let columns = random_columns(backend, &circuit, &mut rng);
    let quadratic = (0..42).flat_map(|a| (a..42).map(move |b| vec![a, b]));
    let others = [vec![], vec![4], vec![1, 1, 1], vec![2, 40, 41]];
    for monomials in [
        Vec::new(),
        vec![vec![], vec![3]],
        quadratic.clone().collect(),
        quadratic.chain(others).collect(),
    ] {
        let term = |ids: Vec<u32>| (rng.felt(), ids.into_iter().map(Source::Col).collect());
        let terms: Vec<_> = monomials.into_iter().map(term).collect();
        let plan = random_plan(&circuit, [(3, terms)], &mut rng);
        check_final_rounds(backend, &circuit, &plan, &columns, &mut rng);
    }
}

/// Checks sums with several steps in every stage, in which some columns repeat and some have only
/// the largest value.
pub fn long_chip<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = Rng::new(24);
    let logs = [14, 14, 13, 13, 9, 5];
    let circuit = Circuit {
        columns: columns(&logs),
        ..Circuit::default()
    };
    let (mut host, _) = random_columns(backend, &circuit, &mut rng);
    host[1].fill(M31::from_u32_unchecked(P - 1));
    let device = host.iter().map(|column| backend.column(column)).collect();
    let chips: [(usize, &[&[u32]]); 2] = [
        (13, &[&[2, 3, 5], &[2, 2]]),
        (14, &[&[0, 1], &[1, 1], &[1, 2], &[0, 4], &[4, 5]]),
    ];
    let chips = chips.map(|(log, monomials)| {
        let term = |ids: &&[u32]| (rng.felt(), ids.iter().copied().map(Source::Col).collect());
        (log, monomials.iter().map(term).collect())
    });
    let plan = random_plan(&circuit, chips, &mut rng);
    check_final_rounds(backend, &circuit, &plan, &(host, device), &mut rng);
}
