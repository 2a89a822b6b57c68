//! Verifies the groups of a proof: each span in its own fork, and then one opening of all claims of
//! the group (`docs/specification/layer-groups.md`, "Transcript").

use super::claims::{GroupClaims, no_claims};
use super::{Group, ProofLayout, SpanProof};
use crate::field::QM31;
use crate::transcript::{Digest, HashSuite, Machine, Seed, Transcript};
use crate::verifier::bytes::Reader;
use crate::verifier::continued::StateOracle;
use crate::verifier::continued::histogram::{HistogramProof, indexed_scores};
use crate::verifier::error::VerifyError;
use crate::verifier::instance::{ForkSeeds, SegmentBoundaries, SegmentInstance};
use crate::verifier::joint::{GroupOracles, TreeLayout};
use crate::verifier::opening::{OpeningProof, OpeningShape, QueryMachine, ReducedOracleOn};
use crate::verifier::proof::Header;
use crate::verifier::registered::Registered;
use crate::verifier::seed::absorb_closing;
use crate::verifier::source::{ProofSource, malformed};
use crate::verifier::span::SpanInstance;
use crate::verifier::statement::{LazyStatement, StatementView};
use crate::verifier::statement_data::StatementData;
use crate::verifier::{soundness, ungrouped};

/// The public values against which a group is verified.
pub struct GroupInstance<'a, M: Machine> {
    pub(in crate::verifier) model: &'a Registered,
    pub(in crate::verifier) statement: &'a LazyStatement,
    pub(in crate::verifier) seed: Seed<M::Digest>,
    pub(in crate::verifier) group: &'a Group,
    /// The root of the tree that holds the group's values.
    root: M::Digest,
    /// For each span, the values of its boundaries.
    pub(in crate::verifier) boundaries: Vec<SegmentBoundaries<'a, M::Element>>,
    /// For each span, the token ids and the output, if they are on wires.
    wires: &'a [&'a dyn StatementData<M::Element>],
}

impl<'a, S: HashSuite> GroupInstance<'a, S> {
    /// Returns all groups of a proof. The header must have been checked, which counts its roots.
    pub(in crate::verifier) fn all(
        model: &'a Registered,
        header: &'a Header,
        statement: &'a LazyStatement,
        seed: Seed,
        layout: &'a ProofLayout,
    ) -> Vec<Self> {
        let limbs = model.descriptor.boundary_columns(statement.input.tokens());
        // Neighbours read the same values of the header, so they cannot disagree about their boundary.
        let mut boundaries =
            (0..).map(|span| SegmentBoundaries::select(&header.boundaries, limbs, span));
        let instance = |group: &'a Group| Self {
            model,
            statement,
            seed,
            group,
            root: header.roots[group.index()],
            boundaries: boundaries.by_ref().take(group.spans().len()).collect(),
            wires: &[],
        };
        layout.groups().iter().map(instance).collect()
    }
}

impl<'a, M: QueryMachine> GroupInstance<'a, M> {
    /// Describes one group alone. `boundaries` are those of [its piece](super::GroupProof::boundaries).
    ///
    /// # Errors
    /// [`VerifyError::Input`] if the statement has no such group, or another number of boundaries.
    pub fn new(
        model: &'a Registered,
        statement: &'a LazyStatement,
        seed: Seed<M::Digest>,
        group: &'a Group,
        root: M::Digest,
        boundaries: &'a [Vec<M::Element>],
    ) -> Result<Self, VerifyError> {
        group.weight_root(model, statement)?;
        if boundaries.len() != group.spans().len() + 1 {
            let reason = "a group has one boundary more than it has spans";
            return Err(VerifyError::Input(reason.to_owned()));
        }
        let boundaries = boundaries.windows(2).map(|pair| SegmentBoundaries {
            incoming: &pair[0],
            outgoing: &pair[1],
        });
        Ok(Self {
            model,
            statement,
            seed,
            group,
            root,
            boundaries: boundaries.collect(),
            wires: &[],
        })
    }

    /// Takes the token ids and the output from `wires`, which has an entry for each span, instead of
    /// from the statement.
    #[must_use]
    pub fn with_wires(self, wires: &'a [&'a dyn StatementData<M::Element>]) -> Self {
        Self { wires, ..self }
    }

    /// Verifies a group with public weights, whose bytes come next in `reader`. Returns its security in
    /// bits.
    ///
    /// # Errors
    /// [`VerifyError`] if the weights are hidden, the proof is a continued one, the bytes are
    /// malformed, or a check is known to fail.
    ///
    /// # Soundness
    /// As [`Group::verify_piece`].
    pub fn verify(&self, reader: &mut Reader<'_>) -> Result<f64, VerifyError> {
        if self.model.has_hidden_weights() {
            return Err(VerifyError::Hiding);
        }
        // A recording machine would have the roots of the states as constants.
        if self.statement.link().is_some() {
            let reason = "a continued proof cannot be compressed";
            return Err(VerifyError::Input(reason.to_owned()));
        }
        let claims = &mut Vec::<ReducedOracleOn<M>>::new();
        verify_group(self, claims, reader).map(|(_, bits)| bits)
    }
}

/// Verifies the groups in order, and absorbs their closing digests into the main transcript.
/// Returns the proof's security in bits.
pub(in crate::verifier) fn verify_groups<S: HashSuite>(
    transcript: &mut Transcript<S>,
    groups: &[GroupInstance<'_, S>],
    parts: &mut dyn ProofSource,
) -> Result<f64, VerifyError> {
    let mut security_bits = f64::INFINITY;
    for instance in groups {
        let (closing, bits) = verify_group(instance, &mut *no_claims(instance.model), parts)?;
        absorb_closing(transcript, &closing);
        // A forger needs to win only one challenge, so the weakest one counts.
        security_bits = soundness::weaker(security_bits, bits);
    }
    Ok(security_bits)
}

/// Verifies a layer group. Returns its closing digest, and its security in bits.
fn verify_group<M: Machine>(
    instance: &GroupInstance<'_, M>,
    claims: &mut dyn GroupClaims<M>,
    parts: &mut dyn ProofSource<M::Element>,
) -> Result<(M::Digest, f64), VerifyError> {
    // A group is opened in a fork of its own, so that no group waits for another.
    let fork = &mut opening_fork::<M>(instance.model, &instance.seed, instance.group.index());
    // Each span reduces its lookups, products and constraints to claims on committed rows.
    let (oracles, span_bits) = verify_spans(fork, instance, claims, parts)?;
    // Until the claims are opened, nothing ties them to the roots.
    let opening_bits = verify_opening(fork, instance, TreeLayout::Group(&oracles), claims, parts)?;
    Ok((fork.digest(), soundness::weaker(span_bits, opening_bits)))
}

/// Returns the transcript in which a group is opened. The seed binds the registration, the
/// statement and every root.
#[must_use]
pub fn opening_fork<M: Machine>(
    model: &Registered,
    seed: &Seed<M::Digest>,
    group: usize,
) -> Transcript<M> {
    let mut transcript = Transcript::on(M::holding(&seed.0), "obelysk group");
    transcript.absorb_digest("seed", &seed.0);
    transcript.absorb_u64("group", group as u64);
    transcript.with_stretching(model.security.is_stretched)
}

/// Verifies each span in its own fork, and absorbs the forks' closing digests into `transcript`.
/// Returns the spans' oracles, and the security of their weakest challenge in bits.
pub(in crate::verifier) fn verify_spans<M: Machine>(
    transcript: &mut Transcript<M>,
    instance: &GroupInstance<'_, M>,
    claims: &mut dyn GroupClaims<M>,
    parts: &mut dyn ProofSource<M::Element>,
) -> Result<(GroupOracles, f64), VerifyError> {
    let GroupInstance {
        model,
        statement,
        group,
        ..
    } = *instance;
    let params = model.opening();
    let mut seeds = ForkSeeds::new(instance.seed);
    let mut security_bits = f64::INFINITY;
    let mut oracles = GroupOracles::of(model, model.segments(&statement.input));

    for (position, span) in group.spans().iter().enumerate() {
        // The verifier builds the circuit itself, so no proof can choose its own equations.
        let built = statement.cached_span(model, span)?;
        let circuit = &built.circuit;
        oracles.push_span(
            span.start,
            built.weight_rows.clone(),
            circuit.function_claims() > 0,
        );
        // In a link of a continued proof, the span also opens its layers' keys and values.
        let states = StateOracle::of_span(model, statement, span.clone());
        states.iter().for_each(|state| oracles.push_state(state));
        // With indexed scores, it opens their histogram too.
        let scores = indexed_scores(model, statement, span, circuit)?;
        if scores.is_some() {
            oracles.push_histogram();
        }
        let mut proof = parts.span(&|reader| {
            let histogram = scores.as_ref().map(|it| HistogramProof::read(reader, it));
            let histogram = histogram.transpose()?;
            let mut proof = SpanProof::read(reader, circuit, &params)?;
            let last_shape = (histogram.as_ref()).map(|it| it.oracle.shape(params.h as usize));
            let shapes = states.iter().map(StateOracle::shape).chain(last_shape);
            let link_shape = OpeningShape {
                params,
                oracles: shapes.collect(),
            };
            let link_rounds = OpeningProof::read_rows(reader, &link_shape)?.rows;
            proof.opening.rows.extend(link_rounds);
            proof.histogram = histogram;
            Ok(proof)
        })?;
        let own = SpanInstance {
            model,
            statement,
            seeds,
            segment: SegmentInstance::of_span(span.clone(), circuit, instance.root),
            boundaries: instance.boundaries[position],
            wires: instance.wires.get(position).copied(),
            scores: scores.as_ref(),
        };
        let in_span = |error| VerifyError::Segment {
            index: span.start,
            source: Box::new(error),
        };
        let closing = claims
            .add_span(&own, &mut proof, parts.is_encoded())
            .map_err(in_span)?;
        parts.retain(proof, own.boundaries);
        // The digest binds the span's roots, row counts and claims before the opening batches them.
        absorb_closing(transcript, &closing);
        // Every fork starts from the seed, whose grinding protects it. Only mode 0 changes that.
        seeds.start = ungrouped::next_start(statement.mode, seeds.start, closing);
        let grinding = model.security.seed_grinding_for(circuit);
        let grinding = ungrouped::cap_in_mode_0(model, statement.mode, grinding);
        let bits = soundness::minimum(&soundness::span_budget(model, circuit, grinding));
        security_bits = soundness::weaker(security_bits, bits);
    }
    Ok((oracles, security_bits))
}

/// Verifies the aggregated opening of the spans' claims. Returns its security in bits.
pub(in crate::verifier) fn verify_opening<M: Machine>(
    transcript: &mut Transcript<M>,
    instance: &GroupInstance<'_, M>,
    layout: TreeLayout,
    claims: &dyn GroupClaims<M>,
    parts: &mut dyn ProofSource<M::Element>,
) -> Result<f64, VerifyError> {
    let GroupInstance {
        model, statement, ..
    } = *instance;
    let params = model.opening();
    let opening = parts.opening(&|reader| claims.read_opening(reader, &params).map(Some))?;
    let opening = opening.ok_or(VerifyError::Count {
        step: "openings of all segments",
        found: 0,
        expected: 1,
    })?;
    claims.open(transcript, model, layout, &opening)?;
    let budget = soundness::opening_budget_of(model, statement.text());
    Ok(soundness::minimum(&budget))
}

/// The result of verifying a group's piece.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct VerifiedGroup {
    /// The closing digest of the group's fork.
    pub closing: Digest,
    /// The values of the boundary before the group.
    pub incoming: Vec<QM31>,
    /// The values of the boundary after it.
    pub outgoing: Vec<QM31>,
    /// The minimum over the group's challenges, in bits.
    pub security_bits: f64,
}

impl Group {
    /// Verifies this group's piece of a proof. It stops at the first fault, and its memory does not depend
    /// on any count in the piece.
    ///
    /// # Errors
    /// [`VerifyError`] if the piece is malformed or false, or the statement has no such group.
    ///
    /// # Soundness
    /// The seed must follow from this statement and from all groups' roots of values, of which `root`
    /// is this group's. The caller must still compare the boundaries with those of the neighbours, and
    /// require a security level.
    pub fn verify_piece<S: HashSuite>(
        &self,
        model: &Registered,
        statement: &LazyStatement,
        seed: &Seed,
        root: Digest,
        piece: &[u8],
    ) -> Result<VerifiedGroup, VerifyError> {
        model.check_suite::<S>()?;
        model.check_roots(self.weight_root(model, statement)?, root)?;
        let mut reader = Reader::new(piece);
        let values = self
            .read_boundaries(&mut reader, model, &statement.input)
            .map_err(malformed)?;
        let instance = GroupInstance::<S>::new(model, statement, *seed, self, root, &values)?;
        let (closing, security_bits) =
            verify_group(&instance, &mut *no_claims(model), &mut reader)?;
        if reader.remaining() > 0 {
            return Err(malformed(format!(
                "{} bytes follow the group",
                reader.remaining()
            )));
        }
        Ok(VerifiedGroup {
            closing,
            incoming: values.first().cloned().unwrap_or_default(),
            outgoing: values.last().cloned().unwrap_or_default(),
            security_bits,
        })
    }

    /// Returns the registered root of this group's weights, after checking that it is a group of the
    /// statement.
    fn weight_root(
        &self,
        model: &Registered,
        statement: &LazyStatement,
    ) -> Result<Digest, VerifyError> {
        let layout = model.layout_of(statement.text());
        let is_own_group = model.is_grouped() && layout.groups().get(self.index()) == Some(self);
        model
            .group_root(self.index())
            .filter(|_| is_own_group)
            .ok_or_else(|| {
                VerifyError::Input(format!(
                    "layer group {} is not one of this statement",
                    self.index()
                ))
            })
    }
}
