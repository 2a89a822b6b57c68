//! Builds the calls of a session with joint trees, as its [`Plan`] lists them.

use super::super::interpret::RowTrace;
use super::super::joint::{GroupNaming, JointLayout, Plan, PlannedCall, Work};
use super::super::lists::{Evaluation, evaluations};
use super::super::patch::shorten;
use super::super::session::{OpeningTrace, Session};
use super::parts::PartsCalldata;
use super::{CallError, CallPrefix, ContractCall, Limits, evaluate_call, put_list, shape_of};
use crate::calls::opening::QueryState;
use crate::felts::{HALVES, put_extension};
use crate::whole_proof::separate::chained_start;
use crate::{Division, Felt, Program, ReadError};
use obelysk_protocol::field::QM31;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use starknet_types_core::hash::{Poseidon, StarkHash as _};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

/// Returns the calls of the session, and the estimated gas of each.
pub(super) fn calls(
    model: &Registered,
    header: &Header,
    session: &Session,
    division: &Division,
    prefix: &CallPrefix<'_>,
    limits: Limits,
) -> Result<(Vec<ContractCall>, Vec<u64>), CallError> {
    let programs = &session.programs;
    let groups = model.groups();
    let ranges = groups.ranges();
    let segment_count = ranges.last().map_or(0, |range| range.end);
    if session.openings.len() != ranges.len()
        || [session.segments.len(), programs.len()] != [segment_count; 2]
    {
        return Err(ReadError::Shape { what: "openings" }.into());
    }
    let openings = &session.openings;
    let positions: Vec<&[usize]> = openings.iter().map(|o| &o.shape.positions[..]).collect();
    let plan = Plan::for_groups(
        model,
        &shape_of(header),
        programs,
        division,
        &positions,
        limits,
    )?;
    let mut encoder = Encoder {
        header,
        session,
        division,
        prefix,
        has_patches: limits.has_patches,
        groups: ranges,
        naming: GroupNaming::of(ranges.len()),
        evaluations: evaluations(programs),
        states: Vec::new(),
        divided: BTreeMap::new(),
    };
    for (range, opening) in ranges.iter().zip(openings) {
        let segments = &session.segments[range.clone()];
        let rows: Vec<&RowTrace> = segments.iter().flat_map(|s| &s.rows).collect();
        let layout = JointLayout::new(model.opening(), &programs[range.clone()]);
        encoder
            .states
            .push(QueryState::with_trees(opening, &rows, layout.trees)?);
    }
    let calls = plan.calls.iter().map(|planned| encoder.call(planned));
    let calls = calls.collect::<Result<_, _>>()?;
    Ok((calls, plan.calls.iter().map(|call| call.gas).collect()))
}

/// Encodes the calls of a plan in order.
struct Encoder<'a> {
    header: &'a Header,
    session: &'a Session,
    division: &'a Division,
    prefix: &'a CallPrefix<'a>,
    has_patches: bool,
    /// The segments of each layer group.
    groups: &'a [Range<usize>],
    naming: GroupNaming,
    evaluations: Vec<Evaluation>,
    /// The state of each group's opening.
    states: Vec<QueryState<'a>>,
    /// The divided segments that have been begun.
    divided: BTreeMap<usize, PartsCalldata>,
}

impl Encoder<'_> {
    fn call(&mut self, planned: &PlannedCall) -> Result<ContractCall, CallError> {
        let group = planned.group;
        let (entry, calldata) = match &planned.work {
            Work::Open => ("open", self.prefix.open_calldata()),
            Work::Opening => self.opening(group),
            Work::Evaluate(list) => {
                return Ok(evaluate_call(&self.evaluations[*list], self.session));
            }
            Work::Segments(indices) => ("joint_segments", self.segments(group, indices)?),
            Work::Parts { segment, parts } => {
                ("segment_parts", self.parts(group, *segment, parts.clone())?)
            }
            Work::Trees { steps, run } => ("open_trees", self.trees(group, *steps, *run)?),
            Work::Close => ("close", self.close()),
        };
        Ok(ContractCall {
            entry,
            label: planned.label.clone(),
            calldata,
        })
    }

    fn opening(&self, group: usize) -> (&'static str, Vec<Felt>) {
        let (entry, group_argument) = self.naming.opening(group);
        let opening = &self.session.openings[group];
        let mut out = self.prefix.encode();
        out.extend(group_argument);
        out.push(Felt::from(self.groups[group].len()));
        let h = opening.shape.params.h as usize;
        for index in self.groups[group].clone() {
            let segment = &self.session.segments[index];
            let mut summary = vec![Felt::from_bytes_be(&segment.closing)];
            put_rows(&self.session.programs[index], h, &mut summary);
            put_oracles(&segment.rows, &opening.reading.zeta, &mut summary);
            put_list(&summary, &mut out);
        }
        put_list(&opening.data.head, &mut out);
        (entry, out)
    }

    fn segments(&self, group: usize, indices: &[usize]) -> Result<Vec<Felt>, CallError> {
        let mut out = self.prefix.encode();
        put_zeta(&self.session.openings[group], &mut out);
        out.push(Felt::from(indices.len()));
        let mut previous = Vec::new();
        for &index in indices {
            self.put_fork(group, index, &mut out);
            let program = self.session.programs[index].write()?;
            put_list(&shorten(&program, &previous), &mut out);
            if self.has_patches {
                previous = program;
            }
            put_list(&self.session.segments[index].data, &mut out);
        }
        Ok(out)
    }

    fn parts(
        &mut self,
        group: usize,
        segment: usize,
        parts: Range<usize>,
    ) -> Result<Vec<Felt>, CallError> {
        let opening = &self.session.openings[group];
        let mut out = self.prefix.encode();
        self.put_fork(group, segment, &mut out);
        put_zeta(opening, &mut out);
        let h = opening.shape.params.h as usize;
        let calldata = match self.divided.entry(segment) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(PartsCalldata::new(self.session, self.division, segment, h)?)
            }
        };
        calldata.put(parts, &mut out);
        Ok(out)
    }

    fn trees(&mut self, group: usize, steps: usize, run: usize) -> Result<Vec<Felt>, CallError> {
        let mut out = vec![
            self.prefix.salt,
            Poseidon::hash_array(self.prefix.statement),
            Felt::from(self.session.segments.len() + group),
            Felt::from_bytes_be(&self.session.openings[group].digest),
        ];
        put_list(&self.states[group].write(), &mut out);
        out.extend([Felt::from(steps), Felt::from(run)]);
        put_list(&self.states[group].take(steps, run)?, &mut out);
        Ok(out)
    }

    fn close(&self) -> Vec<Felt> {
        let openings = self.naming.closed(&self.session.openings).iter();
        let digests: Vec<Felt> = openings.map(|o| Felt::from_bytes_be(&o.digest)).collect();
        self.prefix.close_calldata(&digests, self.session)
    }

    /// Appends a segment's index and the start of its fork.
    fn put_fork(&self, group: usize, index: usize, out: &mut Vec<Felt>) {
        let earlier_segments = &self.session.segments[self.groups[group].start..index];
        let start = chained_start(self.header, earlier_segments).unwrap_or(self.session.opened.1.0);
        out.extend([Felt::from(index), Felt::from_bytes_be(&start)]);
    }
}

fn put_zeta(opening: &OpeningTrace, out: &mut Vec<Felt>) {
    let mut zeta = Vec::new();
    put_extension(&opening.reading.zeta, &mut zeta);
    put_list(&zeta, out);
}

/// Appends the rows of a segment's weight, table and value oracles, with 0 for a missing one.
fn put_rows(program: &Program, h: usize, out: &mut Vec<Felt>) {
    let (weights, tables, values) = program.oracle_rows(h);
    let rows = [weights.unwrap_or(0), tables.unwrap_or(0), values];
    HALVES.put(&rows.map(|rows| rows as u64), out);
}

/// Appends each oracle's claimed value, its kernel at `zeta` and its row challenges as one stream.
fn put_oracles(oracles: &[RowTrace], zeta: &[QM31], out: &mut Vec<Felt>) {
    let mut values = Vec::new();
    for oracle in oracles {
        let residual = &oracle.reduced.residual;
        values.extend([residual.value, residual.kernel_at(zeta)]);
        values.extend(&oracle.beta);
    }
    put_extension(&values, out);
}
