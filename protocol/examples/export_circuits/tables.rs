//! Describes a lookup table by the values of its rows, whichever closed form the circuit gives
//! them.

use crate::{Result, json_list};
use obelysk_protocol::circuit::table::{Table, TableColumn};

/// log2 of the largest number of rows that are listed. Larger tables must be plain ranges.
const MAX_LISTED_LOG: usize = 19;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Column {
    /// `offset` plus the coefficients (`weights`) of the bits that are set in the row's index.
    Affine { offset: i64, weights: Vec<i64> },
    /// One value per row.
    Listed(Vec<i64>),
}

/// The contents of a table.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct TableContents {
    log_size: usize,
    /// 1 if row 0 only repeats row 1, otherwise 0. A table does this to omit the tuple that would
    /// allow a second witness.
    first_row: usize,
    columns: Vec<Column>,
}

impl TableContents {
    pub fn from_table(table: &Table) -> Result<Self> {
        let log_size = table.log_size;
        if table.is_range() {
            let range = Column::Affine {
                offset: 0,
                weights: (0..log_size).map(|bit| 1 << bit).collect(),
            };
            return Ok(Self {
                log_size,
                first_row: 0,
                columns: vec![range],
            });
        }
        if !(2..=MAX_LISTED_LOG).contains(&log_size) {
            return Err(format!(
                "table `{}` has 2^{log_size} rows, which cannot be exported",
                table.name
            )
            .into());
        }
        let first_row = usize::from(
            table
                .columns
                .iter()
                .all(|column| column.value(0, log_size) == column.value(1, log_size)),
        );
        let columns = table
            .columns
            .iter()
            .map(|column| describe_column(column, log_size, first_row))
            .collect();
        Ok(Self {
            log_size,
            first_row,
            columns,
        })
    }

    pub fn to_json(&self) -> String {
        let column = |column: &Column| match column {
            Column::Affine { offset, weights } => {
                format!(r#"{{"offset":{offset},"weights":{weights:?}}}"#)
            }
            Column::Listed(values) => format!(r#"{{"values":{values:?}}}"#),
        };
        let columns = json_list(self.columns.iter().map(column));
        format!(
            r#"{{"log_size":{},"first_row":{},"columns":{columns}}}"#,
            self.log_size, self.first_row
        )
    }
}

/// Guesses an affine form from the last rows, and uses it only if every row agrees.
fn describe_column(column: &TableColumn, log_size: usize, first_row: usize) -> Column {
    let values: Vec<i64> = (0..1 << log_size)
        .map(|row| column.value(row, log_size))
        .collect();
    let last_row = values.len() - 1;
    let weights: Vec<i64> = (0..log_size)
        .map(|bit| values[last_row] - values[last_row ^ (1 << bit)])
        .collect();
    let offset = values[last_row] - weights.iter().sum::<i64>();
    let mut affine_values = vec![offset];
    for weight in &weights {
        affine_values.extend(
            affine_values
                .iter()
                .map(|value| value + weight)
                .collect::<Vec<_>>(),
        );
    }
    if affine_values[first_row..] == values[first_row..] {
        Column::Affine { offset, weights }
    } else {
        Column::Listed(values)
    }
}
