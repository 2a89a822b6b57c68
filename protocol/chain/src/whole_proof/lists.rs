//! Decides which lists of registered values (parameters and public tables) are *detached*, that is,
//! sent apart from their programs (the segments' circuits as the contract reads them), and plans
//! the calls that evaluate them.
//!
//! A program holds only the hash of a detached list. An `evaluate` call computes the list's
//! multilinear extension at the required points and stores the results, which the contract reads
//! when it verifies the segment. As a result no call grows with the model's parameters, and a table
//! that all layers read is sent only once.

use super::cost::{self, SHARED_GAS};
use super::interpret::ClaimsTrace;
use super::program::{LeafKind, Program, Public, Term};
use crate::calls::{MAX_CARRIED, max_call_felts};
use crate::felts::SYMBOLS;
use crate::{Felt, ProgramError, Shape};
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::verifier::registered::Registered;
use std::collections::{BTreeMap, BTreeSet};

/// Minimum length of a detached list. A shorter list costs fewer felts and less gas inside the
/// program than in a call of its own.
const MIN_DETACHED_LEN: usize = 256;
/// Maximum number of points in one `evaluate` call. This leaves 4,096 felts for the list.
const MAX_POINTS: usize = 64;

/// A parameter or a public table of a program.
#[derive(Clone, Debug)]
pub struct List<'a> {
    /// The source by which expressions refer to the list.
    pub source: Source,
    /// The list's values.
    pub values: &'a [M31],
    /// Whether the list is detached: the encoded program holds only its hash.
    pub apart: bool,
    /// The coordinates of a row's point at which the list is evaluated.
    coordinates: [std::ops::Range<usize>; 2],
}

impl List<'_> {
    /// Returns the values, packed into felts.
    #[must_use]
    pub fn felts(&self) -> Vec<Felt> {
        let mut out = Vec::new();
        SYMBOLS.put(
            &self.values.iter().map(|v| v.0.into()).collect::<Vec<_>>(),
            &mut out,
        );
        out
    }
}

/// Returns a program's lists: parameters first, then public tables.
pub fn lists(program: &Program) -> impl Iterator<Item = List<'_>> {
    let token_log = program.sizes.token_log;
    let params = program.params.iter().zip(0..).map(move |(param, i)| {
        let coordinates = [0..0, token_log..token_log + param.log];
        List {
            source: Source::Param(i),
            values: &param.values,
            apart: param.apart,
            coordinates,
        }
    });
    let tables = program
        .publics
        .iter()
        .zip(0..)
        .filter_map(move |(public, i)| {
            let Public::Table {
                skip,
                log_channels,
                values,
                apart,
            } = public
            else {
                return None;
            };
            let coordinates = [
                0..token_log,
                token_log + skip..token_log + skip + log_channels,
            ];
            Some(List {
                source: Source::Public(i),
                values,
                apart: *apart,
                coordinates,
            })
        });
    params.chain(tables)
}

/// Returns every public source that a program reads, paired with `true` if it is evaluated at r
/// (the final sumcheck's point) and `false` if at rho (LogUp's). A source that is alone in its
/// monomial is evaluated at rho, any other at r, so a source can appear with both.
pub(crate) fn public_reads(program: &Program) -> BTreeSet<(Source, bool)> {
    let inputs = program.leaves.iter().flat_map(|leaf| match &leaf.kind {
        LeafKind::Lookup { inputs, .. } => inputs.as_slice(),
        LeafKind::Table { .. } => &[],
    });
    let terms = inputs
        .chain(program.constraints.iter().map(|(_, terms)| terms))
        .flatten();
    let sources = terms
        .flat_map(|Term { factors, .. }| factors.iter().map(|&source| (source, factors.len() > 1)));
    sources.filter(|(source, _)| source.is_public()).collect()
}

/// The space in the call that carries a segment.
pub(crate) struct CallBudget {
    /// The most felts, without those that are reserved for a paymaster.
    pub max_felts: usize,
    /// The felts that the call needs besides the statement and the segment.
    pub fixed_felts: usize,
    /// Whether a program that exceeds the format can be sent in parts.
    pub has_parts: bool,
}

impl CallBudget {
    pub fn of(model: &Registered) -> Self {
        if !model.is_joint() {
            return crate::whole_proof::separate::separate_call_budget(model);
        }
        Self {
            max_felts: max_call_felts(MAX_CARRIED),
            fixed_felts: cost::joint_segment_felts(model.opening().h as usize),
            has_parts: true,
        }
    }
}

/// Detaches the public tables of an int16 decoder, which all its layers share, and the lists of any
/// segment whose call would otherwise be too large.
pub(crate) fn detach_lists(
    model: &Registered,
    shape: &Shape,
    programs: &mut [Program],
) -> Result<(), ProgramError> {
    let is_int16 = model.descriptor.int16().is_some();
    let row_length_log = model.opening().h as usize;
    let budget = CallBudget::of(model);
    let statement_felts = cost::statement_felts(model, shape, programs) + budget.fixed_felts;
    for program in programs {
        if is_int16 {
            detach_tables(program);
        }
        let data_felts = cost::data_felts(program, row_length_log);
        let is_too_large = match program.felts() {
            // Such a program is divided.
            Err(ProgramError::Limit { .. }) if budget.has_parts => true,
            felts => cost::segment_felts(statement_felts, felts?, data_felts) > budget.max_felts,
        };
        if is_too_large {
            detach_tables(program);
            program
                .params
                .iter_mut()
                .for_each(|param| param.apart = param.values.len() >= MIN_DETACHED_LEN);
        }
    }
    Ok(())
}

fn detach_tables(program: &mut Program) {
    for public in &mut program.publics {
        if let Public::Table { values, apart, .. } = public {
            *apart = values.len() >= MIN_DETACHED_LEN;
        }
    }
}

/// A point at which a segment evaluates a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvaluationSite {
    /// Index of the segment.
    pub segment: usize,
    /// Whether the coordinates come from r (the final sumcheck's point) rather than rho (LogUp's).
    is_at_r: bool,
    /// Indices of the coordinates that are taken from that point.
    coordinates: Vec<usize>,
}

impl EvaluationSite {
    /// Returns the point's coordinates, taken from the trace of verifying that segment.
    pub(crate) fn point(&self, trace: &ClaimsTrace) -> Vec<QM31> {
        let full_point = if self.is_at_r {
            &trace.r
        } else {
            &trace.points.rho
        };
        self.coordinates
            .iter()
            .filter_map(|&k| full_point.get(k).copied())
            .collect()
    }
}

/// One `evaluate` call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evaluation {
    /// The list's packed values.
    pub list: Vec<Felt>,
    /// Number of coordinates of each point.
    pub(crate) variables: usize,
    /// The points at which the list is evaluated.
    pub places: Vec<EvaluationSite>,
}

impl Evaluation {
    /// Returns the first segment that reads the list. The call is sent just before that segment's
    /// call.
    #[must_use]
    pub fn segment(&self) -> usize {
        self.places.first().map_or(0, |site| site.segment)
    }

    /// Returns a human-readable name for the call.
    #[must_use]
    pub fn label(&self) -> String {
        format!("a list of segment {}", self.segment())
    }

    /// Returns the size of the call in felts: the length-prefixed list, the number of variables and
    /// the length-prefixed points.
    #[must_use]
    pub fn felts(&self) -> usize {
        3 + self.list.len() + self.places.len() * SYMBOLS.felts(4 * self.variables)
    }

    /// Estimates the call's L2 gas.
    #[must_use]
    pub fn gas(&self) -> u64 {
        self.places.len() as u64 * cost::list_gas(self.list.len())
            + cost::felts_gas("evaluate", self.felts())
    }
}

/// Returns the `evaluate` calls that these programs' segments need, in order of first use. Equal
/// lists share a call as far as the limits on points and gas allow.
#[must_use]
pub fn evaluations(programs: &[Program]) -> Vec<Evaluation> {
    let mut out = Vec::<Evaluation>::new();
    let mut latest_call = BTreeMap::new();
    for (segment, program) in programs.iter().enumerate() {
        let reads = public_reads(program);
        for list in lists(program).filter(|list| list.apart) {
            // Lists are equal if their felts are, but packing every copy would be slow.
            let mut values: Vec<u32> = list.values.iter().map(|value| value.0).collect();
            values.resize(values.len().next_multiple_of(SYMBOLS.per_felt()), 0);
            let coordinates = list
                .coordinates
                .iter()
                .cloned()
                .flatten()
                .collect::<Vec<_>>();
            let variables = coordinates.len();
            let key = (values, variables);
            for at_r in [false, true]
                .into_iter()
                .filter(|&at_r| reads.contains(&(list.source, at_r)))
            {
                let site = EvaluationSite {
                    segment,
                    is_at_r: at_r,
                    coordinates: coordinates.clone(),
                };
                let latest_evaluation = latest_call
                    .get(&key)
                    .and_then(|&call_index: &usize| out.get_mut(call_index));
                if let Some(evaluation) = latest_evaluation.filter(|evaluation| {
                    evaluation.places.len() < MAX_POINTS
                        && evaluation.gas() + cost::list_gas(evaluation.list.len()) <= SHARED_GAS
                }) {
                    evaluation.places.push(site);
                } else {
                    latest_call.insert(key.clone(), out.len());
                    out.push(Evaluation {
                        list: list.felts(),
                        variables,
                        places: vec![site],
                    });
                }
            }
        }
    }
    out
}
