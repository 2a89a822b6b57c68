//! Plans the tree of gate proofs that compresses a model's proof, and records its steps.
//!
//! Each leaf verifies one layer group, or one [section](crate::tape::Sections) of that work, and each *join*
//! the proofs of two steps. A parent has its children's keys as constants, so the last key binds the model,
//! the mode and the lengths. If the root does not fit the standard shape, one more step *shrinks* its proof.

use super::limits::{check_class, checked_verifier, section_cells};
use super::{SECURITY_BITS, Statement};
use crate::circuit::Shape;
use crate::tape::{Division, Sections};
use crate::trace::{Part, RecordedVerifier, record_join_of_sections, record_shrink};
use crate::{GateError, Key, Recording, Tape, Word};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Blake2s, Digest, Seed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::read_pieces;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::seed::open_statement;
use std::fmt;
use std::ops::Range;

/// A step of a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TreeStep {
    /// The groups that it covers.
    pub groups: Range<usize>,
    /// The sections that it covers, if its group is divided.
    pub sections: Option<Range<usize>>,
    /// The earlier steps whose proofs it verifies. A leaf has none.
    pub children: Vec<usize>,
}

impl fmt::Display for TreeStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let group = self.groups.start;
        match (self.children.len(), self.sections.clone()) {
            (0, None) => write!(f, "compressing group {group}"),
            (0, Some(Range { start, .. })) => {
                write!(f, "compressing section {start} of group {group}")
            }
            (1, _) => f.write_str("shrinking the proof"),
            (_, None) => write!(f, "joining groups {group} to {}", self.groups.end - 1),
            (_, Some(Range { start, end })) => {
                write!(
                    f,
                    "joining sections {start} to {} of group {group}",
                    end - 1
                )
            }
        }
    }
}

/// The tree of one proof, or of all proofs with the same lengths.
#[derive(Debug)]
pub struct Tree<'a> {
    verifier: RecordedVerifier<'a>,
    header: Header,
    seed: Seed,
    /// The sections of each group. It is empty if the statement's groups are never divided.
    divisions: Vec<Division>,
    /// Children come before their parents. The last step is the one that shrinks.
    steps: Vec<TreeStep>,
}

/// Adds the steps that cover some groups, or some sections of one, and returns the index of their root.
/// `section_count` counts a group's sections.
fn plan(
    groups: Range<usize>,
    sections: Option<Range<usize>>,
    section_count: &dyn Fn(usize) -> usize,
    steps: &mut Vec<TreeStep>,
) -> usize {
    let halves = |all: &Range<usize>| {
        let middle = all.start + all.len().div_ceil(2);
        [all.start..middle, middle..all.end]
    };
    let all_sections = || Some(0..section_count(groups.start)).filter(|all| all.len() > 1);
    let sections = sections.or_else(all_sections).filter(|_| groups.len() == 1);
    let children = match &sections {
        None if groups.len() > 1 => halves(&groups)
            .map(|half| plan(half, None, section_count, steps))
            .to_vec(),
        Some(sections) if sections.len() > 1 => halves(sections)
            .map(|half| plan(groups.clone(), Some(half), section_count, steps))
            .to_vec(),
        _ => Vec::new(),
    };
    steps.push(TreeStep {
        groups,
        sections,
        children,
    });
    steps.len() - 1
}

impl<'a> Tree<'a> {
    /// Returns the tree from which the keys are derived for all statements with the lengths of `input`. For a
    /// long or sampled text this records every group, which takes seconds and gigabytes.
    ///
    /// # Errors
    /// As [`Statement::blank`] and [`Self::record`].
    pub fn of_lengths(
        model: &'a Registered,
        input: &PublicInput,
        mode: u8,
    ) -> Result<Self, GateError> {
        Self::blank(model, input, mode)?.divided(&[], |_| Ok(()))
    }

    /// Like [`Self::of_lengths`], for deriving keys with the least recording. Planning records each divided group, so
    /// `on_leaf` receives their sections, in the order of the steps.
    ///
    /// If `sibling` is a class with the same rows, only the last group is recorded, because no other depends on the
    /// checked rows. Also returns the number of first steps whose keys are the sibling's.
    ///
    /// # Errors
    /// As [`Self::of_lengths`].
    pub fn with_leaves(
        model: &'a Registered,
        input: &PublicInput,
        mode: u8,
        sibling: Option<&Self>,
        mut on_leaf: impl FnMut(&Recording),
    ) -> Result<(Self, usize), GateError> {
        let mut tree = Self::blank(model, input, mode)?;
        let rows = |tree: &Self| tree.verifier.class().map(|class| class.rows);
        if let Some(sibling) = sibling.filter(|it| rows(it).is_some() && rows(it) == rows(&tree)) {
            tree.divisions.clone_from(&sibling.divisions);
            tree.divisions.pop();
        }
        let shared_groups = tree.divisions.len();
        let tree = tree.divided(&[], |sections| sections.record_each(&mut on_leaf))?;
        let steps = tree.steps.iter();
        let shared = steps.take_while(|step| step.groups.end <= shared_groups);
        let count = shared.count();
        Ok((tree, count))
    }

    fn blank(model: &'a Registered, input: &PublicInput, mode: u8) -> Result<Self, GateError> {
        let verifier = checked_verifier(model, input, mode)?;
        Ok(Self {
            header: verifier.blank_header(),
            seed: Seed([0; 32]),
            verifier,
            divisions: Vec::new(),
            steps: Vec::new(),
        })
    }

    /// Returns words that identify the keys of [`Self::of_lengths`], without recording anything.
    ///
    /// # Errors
    /// As [`Statement::blank`].
    pub fn name_of(
        model: &'a Registered,
        input: &PublicInput,
        mode: u8,
    ) -> Result<Vec<u32>, GateError> {
        Ok(Self::blank(model, input, mode)?.name())
    }

    /// Returns words that identify this tree's keys.
    #[must_use]
    pub fn name(&self) -> Vec<u32> {
        let mut words = Statement::of(&self.verifier.blank_header()).claim_prefix();
        // The lengths of a class's blank statement give only its checked rows.
        words.extend(self.verifier.class().map(|class| class.rows));
        words
    }

    /// Checks a proof's equations, and returns its tree and the bytes of each group.
    ///
    /// # Errors
    /// As [`Self::of_lengths`], or if the proof is invalid.
    pub fn of_proof(
        model: &'a Registered,
        proof: &[u8],
    ) -> Result<(Self, Vec<Vec<u8>>), GateError> {
        let header = Header::read(&mut Reader::new(proof)).map_err(super::malformed)?;
        let tree = Self::unplanned(model, header)?;
        let (_, pieces) = read_pieces::<Blake2s>(model, proof)?;
        // A step takes the values of all boundaries from the header.
        let groups = pieces.into_iter().map(|mut piece| {
            piece.boundaries.clear();
            piece.write()
        });
        let groups: Vec<_> = groups.collect();
        Ok((tree.divided(&groups, |_| Ok(()))?, groups))
    }

    /// Returns the tree of the proof with this header, given its [`Self::divisions`].
    ///
    /// # Errors
    /// As [`Statement::blank`], or if the header or the divisions are malformed.
    pub fn of_header(
        model: &'a Registered,
        header: Header,
        divisions: &[u8],
    ) -> Result<Self, GateError> {
        let mut tree = Self::unplanned(model, header)?;
        let reader = &mut Reader::new(divisions);
        for _ in tree.groups_to_divide() {
            tree.divisions.push(Division::read(reader)?);
        }
        Ok(tree.planned())
    }

    fn unplanned(model: &'a Registered, header: Header) -> Result<Self, GateError> {
        let verifier = checked_verifier(model, &header.input(), header.mode)?;
        check_class(model, &header.input())?;
        let (_, _, seed) = open_statement::<Blake2s>(model, &header)?;
        Ok(Self {
            verifier,
            header,
            seed,
            divisions: Vec::new(),
            steps: Vec::new(),
        })
    }

    fn groups_to_divide(&self) -> Range<usize> {
        match section_cells(&self.header.input()) {
            Some(_) => self.divisions.len()..self.verifier.group_count(),
            None => 0..0,
        }
    }

    fn section_cells(&self) -> u64 {
        section_cells(&self.header.input()).unwrap_or(u64::MAX)
    }

    /// Finds each group's sections, from its bytes if there are any, and passes them on.
    fn divided(
        mut self,
        groups: &[Vec<u8>],
        mut on_group: impl FnMut(Sections) -> Result<(), GateError>,
    ) -> Result<Self, GateError> {
        for group in self.groups_to_divide() {
            let bytes = groups.get(group).map(Vec::as_slice);
            let sections = self.sections(group, bytes, self.section_cells())?;
            self.divisions.push(sections.division());
            on_group(sections)?;
        }
        Ok(self.planned())
    }

    /// Records the verification of a group, and divides it.
    pub(super) fn sections(
        &self,
        group: usize,
        bytes: Option<&[u8]>,
        max_cells: u64,
    ) -> Result<Sections, GateError> {
        let (tape, output) = self.run(Tape::divisible(), group, &[Part::Groups(1, bytes)])?;
        tape.divide(output, max_cells)
    }

    fn planned(mut self) -> Self {
        let groups = 0..self.verifier.group_count();
        let section_count = |group: usize| self.divisions.get(group).map_or(1, Division::count);
        let root = plan(groups.clone(), None, &section_count, &mut self.steps);
        self.steps.push(TreeStep {
            groups,
            sections: None,
            children: vec![root],
        });
        self
    }

    /// Returns the proof's header, or one whose values are all 0.
    #[must_use]
    pub const fn header(&self) -> &Header {
        &self.header
    }

    /// Encodes the sections of all groups, so that a node need not record any group but its own. There are no
    /// bytes if the statement's groups are never divided.
    #[must_use]
    pub fn divisions(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.divisions.iter().for_each(|it| it.write(&mut bytes));
        bytes
    }

    /// Returns the statement.
    #[must_use]
    pub fn statement(&self) -> Statement {
        Statement::of(&self.header)
    }

    /// Returns all steps, including the last one, which only some trees need.
    #[must_use]
    pub fn steps(&self) -> &[TreeStep] {
        &self.steps
    }

    /// Returns whether the steps with these keys end in a compressed proof.
    #[must_use]
    pub fn is_complete(&self, keys: &[Key]) -> bool {
        let has_root = (keys.len()..=keys.len() + 1).contains(&self.steps.len());
        has_root
            && keys
                .last()
                .is_some_and(|key| key.shape() == Shape::STANDARD)
    }

    /// Returns a step's output.
    #[must_use]
    pub fn output(&self, step: &TreeStep) -> Digest {
        match &step.sections {
            Some(sections) => self.divisions[step.groups.start].output(sections),
            None => self.verifier.output(&self.header, &self.seed, &step.groups),
        }
    }

    /// Records the step that follows those with `earlier_keys`. Its inputs are its group's bytes or its
    /// children's proofs. There are none while its key is derived.
    ///
    /// # Errors
    /// [`GateError`] if an input is malformed, or the step has too many gates or too little security.
    pub fn record(&self, earlier_keys: &[Key], inputs: &[&[u8]]) -> Result<Recording, GateError> {
        let index = earlier_keys.len();
        let step = self.steps.get(index).ok_or(GateError::TooLarge)?;
        let first = step.groups.start;
        let input = |index: usize| inputs.get(index).copied();
        let child = |index: usize| {
            let own = step.children[index];
            (&self.steps[own], &earlier_keys[own], input(index))
        };
        let finish = |parts: &[Part<'_>]| {
            let (tape, output) = self.run(Tape::default(), first, parts)?;
            tape.finish(output)
        };
        let recording = match (step.children.len(), &step.sections) {
            (0, sections) if !self.divisions.is_empty() => {
                let section = sections.as_ref().map_or(0, |own| own.start);
                self.sections(first, input(0), self.section_cells())?
                    .record(section)?
            }
            (0, _) => finish(&[Part::Groups(1, input(0))])?,
            (1, _) => record_shrink(child(0).1, &self.output(step), input(0))?,
            (_, Some(_)) => {
                let children = [0, 1].map(child).map(|(step, key, proof)| {
                    (step.sections.clone().unwrap_or_default(), key, proof)
                });
                record_join_of_sections(Tape::default(), &self.divisions[first], children)?
            }
            (_, None) => {
                let children = [0, 1].map(child);
                finish(
                    &children.map(|(step, key, proof)| Part::Proof(step.groups.len(), key, proof)),
                )?
            }
        };
        let is_root_or_shrink = index + 2 >= self.steps.len();
        Ok(match is_root_or_shrink {
            true => recording.padded_to(Shape::STANDARD),
            false => recording,
        })
    }

    /// Records the verification of parts that begin at group `first`.
    fn run(
        &self,
        tape: Tape,
        first: usize,
        parts: &[Part<'_>],
    ) -> Result<(Tape, [Word; 8]), GateError> {
        let (tape, output, security_bits) =
            (self.verifier).run(tape, &self.header, &self.seed, first, parts)?;
        // The registrar chose the queries and the grinding. A key must not vouch for too few.
        if security_bits >= SECURITY_BITS {
            return Ok((tape, output));
        }
        Err(VerifyError::Input(format!(
            "the proof has {:.0} bits of security, but compressing needs {SECURITY_BITS}: register the model with the default security",
            security_bits.floor()
        ))
        .into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_children_of_a_step_cover_its_groups_and_sections_in_order() {
        for count in 1..=40 {
            let section_count = |group: usize| 1 + (group + count) % 3 * 2;
            let leaves = |step: &TreeStep| {
                let of_group = |group| {
                    let sections = step.sections.clone().unwrap_or(0..section_count(group));
                    sections.map(move |section| (group, section))
                };
                Vec::from_iter(step.groups.clone().flat_map(of_group))
            };
            let mut steps = Vec::new();
            let root = plan(0..count, None, &section_count, &mut steps);
            let all = leaves(&steps[root]).len();
            assert_eq!(all, (0..count).map(section_count).sum::<usize>());
            assert_eq!(root, 2 * all - 2);
            for (index, step) in steps.iter().enumerate() {
                assert!(step.children.iter().all(|&child| child < index));
                let covered = step
                    .children
                    .iter()
                    .flat_map(|&child| leaves(&steps[child]));
                match step.children.len() {
                    0 => assert_eq!(leaves(step).len(), 1),
                    _ => assert_eq!(Vec::from_iter(covered), leaves(step)),
                }
            }
        }
    }
}
