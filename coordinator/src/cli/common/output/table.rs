//! Prints rows in aligned columns.

use super::{Out, escape};
use console::{Alignment, measure_text_width, pad_str};

/// Prints the header and the rows, which have one cell for each of its columns.
pub(crate) fn print(out: &Out, header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    let mut table: Vec<Vec<String>> = vec![header.iter().map(escape::one_line).collect()];
    for row in rows {
        table.push(row.iter().map(escape::one_line).collect());
    }
    let mut widths = vec![0; header.len()];
    for row in &table {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = measure_text_width(cell).max(*width);
        }
    }
    for row in &table {
        let cells = row.iter().zip(&widths);
        let padded: Vec<_> = cells
            .map(|(cell, &width)| pad_str(cell, width, Alignment::Left, None))
            .collect();
        out.row(padded.join("  ").trim_end());
    }
}
