//! Divides a segment that is too large for one transaction into *parts*, which the contract
//! verifies one after another (`docs/specification/chain-format.md`, "Divided segments").
//!
//! The proof is the same either way. The model key covers the parts, so they depend only on the
//! registration and the input's shape, and never on the account that sends them.

mod items;
mod part;
mod stream;

pub(crate) use part::{PAGE_FELTS, Part, page_count};
pub(crate) use stream::ClaimStream;

use super::cost::{self, Load, MAX_GAS, SHARED_GAS};
use crate::calls::{MAX_CALL, MAX_CARRIED, max_call_felts};
use crate::felts::extension_felts;
use crate::{Felt, Program, ProgramError, Shape};
use obelysk_protocol::verifier::opening::row_vars;
use obelysk_protocol::verifier::registered::Registered;
use part::PartKind;
use starknet_types_core::hash::{Poseidon, StarkHash as _};
use std::ops::Range;

/// Felts of a `segment_parts` call besides its lists: the salt, the seed, the transcript, the
/// segment's index, the start of its fork, and five lengths.
const CALL_NUMBERS: usize = 10;
/// Number of challenges before the points rho, kappa and r, and the weights' row challenges.
const SCALAR_CHALLENGES: usize = 7;

/// The parts of a model's segments for one input shape.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Division {
    /// For each segment, its parts. A whole segment has none.
    segments: Vec<Vec<Part>>,
}

impl Division {
    /// Divides the segments that not every account can send in one transaction. A shape that earlier
    /// releases would send, which they decided by the same estimate, keeps whole segments and its key.
    ///
    /// # Errors
    /// [`ProgramError`] if a part exceeds the format, or a program refers to something that it lacks.
    pub fn new(
        model: &Registered,
        shape: &Shape,
        programs: &[Program],
    ) -> Result<Self, ProgramError> {
        let mut division = Self::default();
        let h = model.opening().h as usize;
        let statement = cost::statement_felts(model, shape, programs);
        // A program whose indices exceed the format has no load. Its parts renumber them.
        let load = |program| {
            let segment = cost::whole_segment(program, h).ok()?;
            Some(cost::empty_batch(statement, h).plus(segment))
        };
        let all_fit = || {
            programs
                .iter()
                .all(|program| load(program).is_some_and(fits_network))
        };
        if crate::whole_proof::separate::keeps_whole_segments(model, all_fit) {
            return Ok(division);
        }
        let mut ends = PartKind::ALL.map(|_| Vec::new());
        for program in programs {
            let mut parts = Vec::new();
            if !load(program).is_some_and(fits_any_account) {
                let stream = ClaimStream::new(program, h);
                let call = empty_call(statement, program, h);
                for (kind, ends) in PartKind::ALL.into_iter().zip(&mut ends) {
                    parts.extend(divide_step(kind, &stream, call, ends)?);
                }
            }
            division.segments.push(parts);
        }
        Ok(division)
    }

    /// Divides each step of every segment into `runs` equal runs, so that tests can divide small
    /// proofs. The result has another model key than [`Self::new`].
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn even(
        model: &Registered,
        programs: &[Program],
        runs: usize,
    ) -> Result<Self, ProgramError> {
        let runs = runs.max(1);
        let divide = |program| -> Result<_, ProgramError> {
            let stream = ClaimStream::new(program, model.opening().h as usize);
            let mut parts = Vec::new();
            for kind in PartKind::ALL {
                let count = kind.unit_count(&stream);
                let runs = runs.min(count);
                let ends: Vec<usize> = (1..=runs).map(|run| count * run / runs).collect();
                parts.extend(cut(kind, &stream, &ends)?);
            }
            Ok(parts)
        };
        let segments = programs.iter().map(divide).collect::<Result<_, _>>()?;
        Ok(Self { segments })
    }

    /// Returns whether any segment is divided.
    #[must_use]
    pub(crate) fn has_parts(&self) -> bool {
        self.segments.iter().any(|parts| !parts.is_empty())
    }

    /// Returns the parts of a segment, or none if it is whole.
    pub(crate) fn parts(&self, segment: usize) -> &[Part] {
        self.segments.get(segment).map_or(&[], Vec::as_slice)
    }

    /// Returns the code of each part of a segment, with its hashes.
    pub(crate) fn encode(&self, segment: usize) -> Result<Vec<EncodedPart>, ProgramError> {
        let tag = Felt::from_bytes_be_slice(b"program part");
        let mut out = Vec::new();
        let mut next = Felt::ZERO;
        for part in self.parts(segment).iter().rev() {
            let code = part.write()?;
            let hash = Poseidon::hash_array(&[tag, Program::hash(&code), next]);
            out.push(EncodedPart { code, hash, next });
            next = hash;
        }
        out.reverse();
        Ok(out)
    }
}

/// A part as the contract receives it.
pub(crate) struct EncodedPart {
    pub code: Vec<Felt>,
    /// The hash of the code and of `next`. The descriptor has that of the first part.
    pub hash: Felt,
    /// The hash of the next part, or zero.
    pub next: Felt,
}

const fn fits_network(call: Load) -> bool {
    call.felts <= MAX_CALL && call.gas <= MAX_GAS
}

const fn fits_any_account(call: Load) -> bool {
    call.felts <= max_call_felts(MAX_CARRIED) && call.gas <= SHARED_GAS
}

/// Returns the load of a `segment_parts` call without any part.
pub(crate) fn empty_call(statement_felts: usize, program: &Program, h: usize) -> Load {
    let sizes = &program.sizes;
    let points = sizes.rho_len.max(sizes.tree_log)
        + sizes.product_vars
        + sizes.point_len
        + row_vars(sizes.weight_rows) as usize;
    let context = CALL_NUMBERS
        + extension_felts(h)
        + extension_felts(SCALAR_CHALLENGES + points)
        + page_count(program, h);
    Load {
        felts: statement_felts + context,
        gas: cost::parts_call_gas(statement_felts, context),
    }
}

/// Divides one step of a segment into parts that each fit beside `call`. `ends` has the ends of the
/// previous segment's parts, and receives the new ones.
fn divide_step(
    kind: PartKind,
    stream: &ClaimStream<'_>,
    call: Load,
    ends: &mut Vec<usize>,
) -> Result<Vec<Part>, ProgramError> {
    let fits = |part: &Part| fits_any_account(call.plus(part.load()));
    let count = kind.unit_count(stream);
    // Most layers can be cut where the previous one was, which saves the search.
    if ends.last() == Some(&count)
        && let Ok(parts) = cut(kind, stream, ends)
        && parts.iter().all(fits)
    {
        return Ok(parts);
    }
    *ends = find_ends(count, &|units| {
        kind.part(stream, units).is_ok_and(|part| fits(&part))
    });
    cut(kind, stream, ends)
}

/// Returns the parts of a step whose runs of units have these ends.
fn cut(
    kind: PartKind,
    stream: &ClaimStream<'_>,
    ends: &[usize],
) -> Result<Vec<Part>, ProgramError> {
    let starts = [0].iter().chain(ends);
    starts
        .zip(ends)
        .map(|(&start, &end)| kind.part(stream, start..end))
        .collect()
}

/// Finds the end of each run of `count` units by bisection. If not even one unit fits, the run takes
/// all that are left, and is reported like any other oversized call.
fn find_ends(count: usize, fits: &dyn Fn(Range<usize>) -> bool) -> Vec<usize> {
    let mut ends = Vec::new();
    let mut start = 0;
    while start < count {
        let mut fitting = start;
        let mut too_long = count + 1;
        while fitting + 1 < too_long {
            let end = fitting.midpoint(too_long);
            if fits(start..end) {
                fitting = end;
            } else {
                too_long = end;
            }
        }
        start = if fitting == start { count } else { fitting };
        ends.push(start);
    }
    ends
}
