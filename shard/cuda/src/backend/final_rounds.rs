//! Runs the final sumcheck in stages of several rounds, each with one wait for the device.
//!
//! The columns are read once for the tables of the linear groups, and once more to bind the six
//! variables of those tables. All linear groups and the columns' values share the bound columns. The
//! sources of chips (the non-linear constraints) are bound separately, three variables at a time.

use super::CudaBackend;
use super::binding::RowVector;
use super::launch::{Buffer, Column};
use super::monomials::GroupedMonomials;
use super::sources::RowShard;
use super::sum_tables::{LINEAR_ROUNDS, RowSum, Tails};
use crate::device::Device;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::{QM31, fold};
use obelysk_protocol::verifier::plan::Plan;
use obelysk_shard::kernels::proof::{FinalRounds, FinalSums};
use obelysk_shard::kernels::stages::{STAGE_ROUNDS, SumTable};
use std::collections::BTreeMap;

/// A column or a chip's source, with the number of variables of the sums that read it.
struct Input<D: Device> {
    vector: RowVector<D>,
    vars: usize,
}

struct Group<'a> {
    point: &'a [QM31],
    monomials: GroupedMonomials,
    /// The input that each factor of the monomials stands for.
    inputs: Vec<usize>,
    /// The number of rounds from one table to the next.
    stage_rounds: usize,
    table: Option<SumTable>,
}

/// Implements [`FinalRounds`] on a GPU or a group of GPUs.
pub(super) struct StagedRounds<'a, D: Device> {
    backend: &'a CudaBackend<D>,
    /// The columns, followed by the sources of each chip.
    inputs: Vec<Input<D>>,
    column_count: usize,
    groups: Vec<Group<'a>>,
    /// The remaining values of the columns that end within this stage, by their index.
    tails: BTreeMap<usize, Vec<QM31>>,
}

impl<'a, D: Device> StagedRounds<'a, D> {
    pub(super) fn new(
        backend: &'a CudaBackend<D>,
        circuit: &Circuit,
        plan: &'a Plan,
        columns: &[Column<D>],
    ) -> Self {
        let input = |column: &Column<D>| Input {
            vector: column.into(),
            vars: column.len.ilog2() as usize,
        };
        let mut inputs: Vec<_> = columns[..circuit.columns.len()].iter().map(input).collect();
        let mut groups = Vec::new();
        for group in &plan.linear {
            groups.push(Group {
                point: &group.point,
                monomials: GroupedMonomials::linear(
                    group.terms.iter().map(|term| term.1).collect(),
                ),
                inputs: group.terms.iter().map(|term| term.0 as usize).collect(),
                stage_rounds: LINEAR_ROUNDS,
                table: None,
            });
        }
        for chip in &plan.chips {
            let (monomials, sources) = GroupedMonomials::new(&chip.terms, |&source| source);
            groups.push(Group {
                point: &chip.point,
                monomials,
                inputs: (inputs.len()..).take(sources.len()).collect(),
                stage_rounds: STAGE_ROUNDS,
                table: None,
            });
            inputs.extend(sources.into_iter().map(|source| Input {
                vector: backend.source_rows(circuit, source, columns),
                vars: chip.point.len(),
            }));
        }
        Self {
            backend,
            inputs,
            column_count: circuit.columns.len(),
            groups,
            tails: BTreeMap::new(),
        }
    }

    /// Binds the inputs whose tables are used up, and computes the next tables and tails.
    fn start_stage(&mut self, r: &[QM31]) {
        let j = r.len();
        // Anything else has ended in an earlier stage.
        let is_running = |vars: usize| j == 0 || j < vars;
        let (columns, sources) = self.inputs.split_at_mut(self.column_count);
        for (inputs, rounds) in [(sources, STAGE_ROUNDS), (columns, LINEAR_ROUNDS)] {
            if j == 0 || !j.is_multiple_of(rounds) {
                continue;
            }
            let running: Vec<_> = inputs.iter_mut().filter(|it| j < it.vars).collect();
            let vectors: Vec<_> = running.iter().map(|input| &input.vector).collect();
            let bound = self.backend.bind_rows(&vectors, &r[j - rounds..]);
            for (input, bound) in running.into_iter().zip(bound) {
                input.vector = RowVector {
                    data: bound.data,
                    row_bits: input.vector.row_bits >> rounds,
                    is_ext: true,
                };
            }
        }
        let is_due = |group: &Group<'_>| {
            is_running(group.point.len()) && j.is_multiple_of(group.stage_rounds)
        };
        let due = self.groups.iter().filter(|group| is_due(group));
        let sums = due.map(|group| RowSum {
            point: &group.point[j..],
            vectors: group
                .inputs
                .iter()
                .map(|&i| &self.inputs[i].vector)
                .collect(),
            monomials: &group.monomials,
        });
        let sums: Vec<_> = sums.collect();
        let ends_here = |vars: usize| is_running(vars) && vars <= j + STAGE_ROUNDS;
        let ending = (0..self.column_count).filter(|&i| ends_here(self.inputs[i].vars));
        let vectors: Vec<_> = ending.clone().map(|i| &self.inputs[i].vector).collect();
        let tails = Tails {
            vectors: &vectors,
            challenges: &r[j - j % LINEAR_ROUNDS..],
        };
        let values = self.backend.stage_values(&sums, &tails);
        let mut tails = values.tails.into_iter();
        for i in ending {
            let len = 1 << (self.inputs[i].vars - j);
            self.tails.insert(i, tails.by_ref().take(len).collect());
        }
        let due = self.groups.iter_mut().filter(|group| is_due(group));
        for (group, table) in due.zip(values.tables) {
            group.table = Some(table);
        }
    }
}

impl<D: Device> FinalRounds for StagedRounds<'_, D> {
    fn sums(&mut self, r: &[QM31]) -> FinalSums {
        self.groups.retain(|group| r.len() <= group.point.len());
        if let Some(&challenge) = r.last() {
            let tables = self.groups.iter_mut().flat_map(|group| &mut group.table);
            tables.for_each(|table| table.bind(challenge));
            for tail in self.tails.values_mut() {
                *tail = fold(tail, challenge);
            }
        }
        if r.len().is_multiple_of(STAGE_ROUNDS) {
            self.start_stage(r);
        }
        let tables = self.groups.iter().flat_map(|group| &group.table);
        let bound = self.tails.extract_if(.., |_, tail| tail.len() == 1);
        FinalSums {
            groups: tables.map(SumTable::evals).collect(),
            columns: bound.map(|(_, tail)| tail[0]).collect(),
        }
    }
}

impl<D: Device> CudaBackend<D> {
    /// Returns the values of a chip's source. Every GPU of a group prepares a public one itself.
    fn source_rows(
        &self,
        circuit: &Circuit,
        source: Source,
        columns: &[Column<D>],
    ) -> RowVector<D> {
        if let Some(index) = circuit.witness_index(source) {
            return (&columns[index]).into();
        }
        let prepare = |gpu: &Self| gpu.prepare_source(circuit, source, columns, &RowShard::full(0));
        let prepared: Vec<_> = self.gpus().iter().map(prepare).collect();
        let access = prepared[0].access;
        RowVector {
            data: Buffer::from_copies(prepared.into_iter().map(|it| it.buffer).collect()),
            row_bits: access.low_mask | access.high_mask << access.shift,
            is_ext: false,
        }
    }
}
