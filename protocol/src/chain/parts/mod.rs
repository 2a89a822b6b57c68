//! Divides a segment that is too large for one transaction into *parts*, which the contract
//! verifies one after another (`docs/specification/chain-format.md`, "Divided segments").
//!
//! The proof is the same either way. The model key covers the parts, so they depend only on the
//! registration and the input's shape, and never on the account that sends them.

mod items;
mod part;

pub(super) use part::{PAGE_FELTS, Part, PartKind, page_count};

use super::calls::{MAX_CALL, MAX_CARRIED, max_call_felts};
use super::cost::{self, Load, MAX_GAS, SHARED_GAS};
use super::felts::extension_felts;
use super::{Felt, Program, ProgramError, Shape};
use crate::verifier::registered::Registered;
use items::item_count;
use starknet_types_core::hash::{Poseidon, StarkHash as _};

/// Felts of a `segment_parts` call besides its lists: the salt, the seed, the transcript, the
/// segment's index, the start of its fork, and five lengths.
const CALL_NUMBERS: usize = 10;
/// Number of challenges before the points rho, kappa and r.
const SCALAR_CHALLENGES: usize = 8;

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
    /// [`ProgramError`] if a program exceeds the format, or refers to something that it lacks.
    pub fn new(
        model: &Registered,
        shape: &Shape,
        programs: &[Program],
    ) -> Result<Self, ProgramError> {
        let mut division = Self::default();
        if !model.is_joint() {
            return Ok(division);
        }
        let h = model.opening().h as usize;
        let statement = cost::statement_felts(model, shape, programs);
        let mut loads = Vec::new();
        for program in programs {
            loads.push(cost::empty_batch(statement, h).plus(cost::whole_segment(program, h)?));
        }
        let fits_network = |load: &Load| load.felts <= MAX_CALL && load.gas <= MAX_GAS;
        if !model.is_grouped() && loads.iter().all(fits_network) {
            return Ok(division);
        }
        let mut ends = Vec::new();
        for (program, whole) in programs.iter().zip(loads) {
            if fits_any_account(whole) {
                division.segments.push(Vec::new());
                continue;
            }
            let call = empty_call(statement, program, h);
            let fits = |part: &Part| fits_any_account(call.plus(part.load()));
            // Most layers can be cut where the previous one was, which saves the search.
            if ends.last() == Some(&item_count(program)) {
                let parts = cut(program, h, &ends)?;
                if parts
                    .iter()
                    .filter(|part| part.kind() == PartKind::Items)
                    .all(fits)
                {
                    division.segments.push(parts);
                    continue;
                }
            }
            ends = find_ends(program, h, &fits)?;
            division.segments.push(cut(program, h, &ends)?);
        }
        Ok(division)
    }

    /// Divides the items of every segment into `runs` equal runs, so that tests can divide small
    /// proofs. The result has another model key than [`Self::new`].
    ///
    /// # Errors
    /// As [`Self::new`].
    #[doc(hidden)]
    pub fn even(
        model: &Registered,
        programs: &[Program],
        runs: usize,
    ) -> Result<Self, ProgramError> {
        let divide = |program| {
            let runs = runs.max(1);
            let ends: Vec<usize> = (1..=runs)
                .map(|run| item_count(program) * run / runs)
                .collect();
            cut(program, model.opening().h as usize, &ends)
        };
        let segments = programs.iter().map(divide).collect::<Result<_, _>>()?;
        Ok(Self { segments })
    }

    /// Returns whether any segment is divided.
    #[must_use]
    pub fn has_parts(&self) -> bool {
        self.segments.iter().any(|parts| !parts.is_empty())
    }

    /// Returns the parts of a segment, or none if it is whole.
    pub(super) fn parts(&self, segment: usize) -> &[Part] {
        self.segments.get(segment).map_or(&[], Vec::as_slice)
    }

    /// Returns the code of each part of a segment, with its hashes.
    pub(super) fn encode(&self, segment: usize) -> Result<Vec<EncodedPart>, ProgramError> {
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
pub(super) struct EncodedPart {
    pub code: Vec<Felt>,
    /// The hash of the code and of `next`. The descriptor has that of the first part.
    pub hash: Felt,
    /// The hash of the next part, or zero.
    pub next: Felt,
}

const fn fits_any_account(call: Load) -> bool {
    call.felts <= max_call_felts(MAX_CARRIED) && call.gas <= SHARED_GAS
}

/// Returns the load of a `segment_parts` call without any part.
pub(super) fn empty_call(statement_felts: usize, program: &Program, h: usize) -> Load {
    let sizes = &program.sizes;
    let points = sizes.rho_len.max(sizes.tree_log) + sizes.product_vars + sizes.point_len;
    let context = CALL_NUMBERS
        + extension_felts(h)
        + extension_felts(SCALAR_CHALLENGES + points)
        + page_count(program, h);
    Load {
        felts: statement_felts + context,
        gas: cost::parts_call_gas(statement_felts, context),
    }
}

/// Returns the parts of a segment whose runs of items have these ends.
fn cut(program: &Program, h: usize, ends: &[usize]) -> Result<Vec<Part>, ProgramError> {
    let mut parts = vec![
        Part::product_rounds(program, h)?,
        Part::final_rounds(program, h)?,
    ];
    let mut start = 0;
    for &end in ends {
        parts.push(Part::items(program, h, start..end)?);
        start = end;
    }
    parts.push(Part::rows(program, h)?);
    Ok(parts)
}

/// Finds the end of each run of items by bisection. If not even one item fits, the run takes all
/// that are left, and is reported like any other oversized call.
fn find_ends(
    program: &Program,
    h: usize,
    fits: &dyn Fn(&Part) -> bool,
) -> Result<Vec<usize>, ProgramError> {
    let count = item_count(program);
    let mut ends = Vec::new();
    let mut start = 0;
    while start < count {
        let mut fitting = start;
        let mut too_long = count + 1;
        while fitting + 1 < too_long {
            let end = fitting.midpoint(too_long);
            if fits(&Part::items(program, h, start..end)?) {
                fitting = end;
            } else {
                too_long = end;
            }
        }
        start = if fitting == start { count } else { fitting };
        ends.push(start);
    }
    Ok(ends)
}
