//! Compares the counts of lookups with the CPU's, for every rule that finds a row and every layout
//! of the counters, on data that makes narrow counters overflow.

use crate::rng::Rng;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_protocol::circuit::expr::{Expr, Source};
use obelysk_protocol::circuit::segment::{Circuit, Column, Lookup, PublicColumn};
use obelysk_protocol::circuit::table::{Field, RowIndex, Table, TableColumn};
use obelysk_protocol::field::{M31, signed};
use obelysk_shard::witness::count;
use std::sync::Arc;

/// A circuit with one table, and its columns. Column 0 holds the multiplicities.
struct Case {
    circuit: Circuit,
    columns: Vec<Vec<M31>>,
}

impl Case {
    fn new(log_size: usize, index: RowIndex, columns: Vec<TableColumn>) -> Self {
        let mut case = Self {
            circuit: Circuit::default(),
            columns: Vec::new(),
        };
        let multiplicity = case.add_column(vec![signed(0); 1 << log_size]);
        case.circuit.tables.push(Table {
            name: format!("{log_size} {index:?}"),
            tag: 1,
            log_size,
            columns,
            index,
            multiplicity,
        });
        case
    }

    fn range(log_size: usize, offset: i64) -> Self {
        let columns = vec![TableColumn::Identity { offset }];
        Self::new(log_size, RowIndex::First { offset }, columns)
    }

    fn add_column(&mut self, values: Vec<M31>) -> u32 {
        self.circuit.columns.push(Column {
            name: String::new(),
            log_size: values.len().ilog2() as usize,
        });
        self.columns.push(values);
        self.columns.len() as u32 - 1
    }

    /// Adds a lookup of the tuples in these rows of the table.
    fn look_up(&mut self, rows: &[usize]) {
        let table = self.circuit.tables[0].clone();
        let input = |column: &TableColumn| {
            let value = |&row| signed(column.value(row, table.log_size));
            Expr::col(self.add_column(rows.iter().map(value).collect()))
        };
        let inputs = table.columns.iter().map(input).collect();
        self.circuit.lookups.push(Lookup {
            table: 0,
            inputs,
            log_size: rows.len().ilog2() as usize,
            masked: None,
        });
    }

    /// Returns whether all tuples are in the table.
    fn check<D: Device>(&self, backend: &CudaBackend<D>) -> bool {
        let name = &self.circuit.tables[0].name;
        let actual = backend.count_lookups(&self.circuit, &self.columns);
        assert!(actual == count(&self.circuit, &self.columns).ok(), "{name}");
        actual.is_some()
    }
}

/// Returns a table for each rule.
fn every_rule() -> Vec<Case> {
    let field = |from, len, scale| Field { from, len, scale };
    let function = |values: &[i32]| TableColumn::Function(Arc::new(values.to_vec()));
    let of_fields = |log_size, columns: Vec<(i64, Vec<Field>)>| {
        let column = |(offset, fields)| TableColumn::Fields { offset, fields };
        let values = columns.iter().cloned().map(column).collect();
        Case::new(log_size, RowIndex::Fields { columns }, values)
    };
    let over = TableColumn::Fields {
        offset: 0,
        fields: vec![field(0, 3, -1), field(3, 2, 1 << 20)],
    };
    let runs = RowIndex::Runs {
        starts: Arc::new(vec![0, 1, 4]),
    };
    let half = TableColumn::HalfFunction(Arc::new(vec![5, -6]));
    let split = vec![TableColumn::LowBits, TableColumn::TopBit, half];
    let wraps = vec![field(0, 2, 1), field(2, 3, 1 << 28)];
    vec![
        Case::range(0, 7),
        Case::range(11, -1024),
        Case::new(2, RowIndex::Split { low: 1 }, split),
        Case::new(5, RowIndex::Over { high: 20, low: 3 }, vec![over]),
        Case::new(
            15,
            RowIndex::R1 { e: 4 },
            vec![TableColumn::R1Value { e: 4 }],
        ),
        Case::new(
            2,
            runs,
            vec![function(&[0, 1, 1, 1]), function(&[0, 0, 1, 2])],
        ),
        of_fields(7, vec![(1 - (1 << 30), wraps), (-2, vec![field(5, 2, 1)])]),
    ]
}

/// Checks every rule with short and masked lookups, and with entries that miss the table.
pub fn rules<D: Device>(backend: &CudaBackend<D>) {
    let mut rng = Rng::new(31);
    for mut case in every_rule() {
        let rows = case.columns[0].len();
        for len in [1, 2, 16, 4, 64] {
            // Row 0 of the R1 table holds -2^30, which is not a centred value.
            let row = |value: M31| (value.0 as usize % rows).max(rows >> 15);
            case.look_up(&rng.bases(len).into_iter().map(row).collect::<Vec<_>>());
        }
        case.circuit.token_log = 6;
        case.circuit.public.push(PublicColumn::Table {
            values: Arc::new((0..64).map(|i| i32::from(i > 20 && i != 40)).collect()),
            skip: 0,
            log_channels: 0,
        });
        case.circuit.lookups[4].masked = Some(Source::Public(0));
        assert!(case.check(backend));
        let entries = case.circuit.tables[0].columns.len();
        for column in case.columns.len() - entries..case.columns.len() {
            for wrong in [-3 << 17, 1 << 19] {
                case.columns[column][40] += signed(wrong);
                assert!(case.check(backend));
                case.columns[column][41] += signed(wrong);
                assert!(!case.check(backend));
                case.columns[column][41] -= signed(wrong);
            }
        }
    }
}

/// Checks counters of every width. Each row of one word overflows, also while the next is full.
pub fn overflows<D: Device>(backend: &CudaBackend<D>) {
    for log_size in [3, 14, 15, 16, 18] {
        let mut case = Case::range(log_size, 0);
        let last = (1 << log_size) - 1;
        let half = 1 << (log_size - 1);
        let word = [half + (1 << 14), half, 1 << 14, 0].map(|row| (row + 5) & last);
        let mut rows: Vec<_> = word.iter().flat_map(|&row| [row; 255]).collect();
        rows.resize(1 << 11, word[3]);
        rows.extend((0..1 << 11).map(|i| {
            if i % 3 == 0 {
                word[i % 4]
            } else {
                (i * 977) & last
            }
        }));
        rows.extend(word.iter().flat_map(|&row| [row; 1 << 10]));
        case.look_up(&rows);
        if log_size == 15 {
            // The column repeats, and the lookup is long enough for several thread blocks.
            let column = case.add_column(vec![signed(5); 8]);
            case.circuit.lookups.push(Lookup {
                table: 0,
                inputs: vec![Expr::col(column)],
                log_size: 17,
                masked: None,
            });
        }
        assert!(case.check(backend));
    }
}
