//! Makes an evicted witness cheaper to compute again on the CPU.
//!
//! Multiplicities are committed columns, so every repetition needs them. They take long to count
//! but have only the size of their tables, and are therefore retained from the first computation.

use super::run::CpuWitness;
use crate::kernels::compact::CompactValues;
use crate::witness::WitnessParts;

/// Multiplicities are retained if there are this many lookups for each of them. They then take a
/// few percent of the witness's memory at most.
const MIN_LOOKUPS_PER_ROW: usize = 8;

/// The state that the computations of one span's witness share.
#[derive(Default)]
pub(crate) struct WitnessMemo {
    /// The multiplicity column of each table of the span's circuit.
    multiplicities: Option<Vec<CompactValues>>,
    is_proved: bool,
}

impl WitnessMemo {
    /// Returns the memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let columns = self.multiplicities.iter().flatten();
        columns.map(CompactValues::bytes).sum()
    }

    /// Frees the multiplicities.
    pub(crate) fn evict(&mut self) {
        self.multiplicities = None;
    }

    /// Records that the witness is now needed only for the queries, which read no sums.
    pub(crate) fn mark_proved(&mut self) {
        self.is_proved = true;
    }

    /// Returns the parts that the next computation needs. Counting lookups reads the sums too.
    pub(super) fn missing_parts(&self) -> WitnessParts {
        let has_multiplicities = self.multiplicities.is_none();
        WitnessParts {
            has_multiplicities,
            has_sums: has_multiplicities || !self.is_proved,
        }
    }

    /// Completes a witness that has the [`Self::missing_parts`], or retains its multiplicities.
    pub(super) fn complete(&mut self, witness: &mut CpuWitness) {
        let CpuWitness {
            circuit, columns, ..
        } = witness;
        if !self.missing_parts().has_sums {
            columns.truncate(circuit.columns.len());
        }
        if let Some(retained) = &self.multiplicities {
            for (table, retained) in circuit.tables.iter().zip(retained) {
                let column = &mut columns[table.multiplicity as usize];
                *column = crate::unfilled::vec(1 << table.log_size);
                retained.write(column);
            }
            return;
        }
        let tables = circuit.tables.iter();
        let rows: usize = tables.clone().map(|table| 1 << table.log_size).sum();
        let lookups = circuit.lookups.iter().map(|lookup| 1 << lookup.log_size);
        if lookups.sum::<usize>() >= MIN_LOOKUPS_PER_ROW * rows {
            let counts = tables.map(|table| &columns[table.multiplicity as usize][..]);
            self.multiplicities = Some(counts.map(CompactValues::new).collect());
        }
    }
}
