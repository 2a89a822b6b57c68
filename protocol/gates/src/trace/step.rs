//! Records one *step* of a tree of proofs. A step covers consecutive layer groups, and verifies either
//! their bytes or the proofs of earlier steps that cover them.
//!
//! A step's output is one digest of all that its groups share with the others: the seed, the claim, their
//! roots of values, and their two outer boundaries. The step that covers all groups also derives the
//! seed, so its output is only the [claim](Statement::claim).

use super::gate_proof::with_reader;
use super::padded_head::{LengthProber, PaddedHead};
use super::statement::{SpanWires, StatementWires, has_types, sampled_prompts};
use super::token_use::{Prober, TokenUse};
use super::{Traced, TracedDigest, Tracer};
use crate::compressed::{DEFAULT_MODE, Statement};
use crate::{GateError, Key, Recording, Tape, Word};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::padded::{Class, announced_class};
use obelysk_protocol::field::ZERO;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Machine, Seed, Transcript, domain};
use obelysk_protocol::verifier::aggregate::{LazyStatement, SegmentBoundaries};
use obelysk_protocol::verifier::boundary::boundary_count;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::groups::{Group, GroupInstance, ProofLayout};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::seed::{Commitments, output_words};
use obelysk_protocol::verifier::statement_data::StatementData;
use obelysk_protocol::verifier::{VerifyError, soundness};
use std::ops::Range;

/// The evidence that a step verifies for some of its groups. The bytes are `None` while a key is derived.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Part<'a> {
    /// This many groups, with their bytes as they follow a proof's header.
    Groups(usize, Option<&'a [u8]>),
    /// This many groups, with the key of the step that covers them, and that step's proof.
    Proof(usize, &'a Key, Option<&'a [u8]>),
}

impl Part<'_> {
    const fn group_count(&self) -> usize {
        let (Self::Groups(count, _) | Self::Proof(count, ..)) = self;
        *count
    }
}

/// A recorded step.
#[derive(Debug)]
#[non_exhaustive]
pub struct Step {
    /// Its gates. They depend only on the model, the mode, the lengths and the parts' keys.
    pub recording: Recording,
    /// The security of the groups that it verifies itself, in bits. The caller must require a level.
    pub security_bits: f64,
}

/// The verifier of one model's proofs, for one mode, one length of prompts and answers, and one seed and
/// temperature of each sampled answer. For padded statements, a class takes the place of the lengths.
#[derive(Debug)]
pub struct RecordedVerifier<'a> {
    model: &'a Registered,
    /// A statement with these lengths, whose ids and output are 0, or the blank one of the class.
    blank: LazyStatement,
    layout: ProofLayout,
}

impl<'a> RecordedVerifier<'a> {
    /// Creates the verifier for all statements with the lengths of `input`.
    ///
    /// # Errors
    /// [`GateError::Unsupported`] for a model or a kind of statement that has no gates, and
    /// [`GateError::Circuit`] for lengths that the model does not accept.
    pub fn new(model: &'a Registered, input: &PublicInput, mode: u8) -> Result<Self, GateError> {
        let descriptor = &model.descriptor;
        let class = announced_class(input);
        let refusal = if !model.has_default_commitments() {
            Some(
                "it needs a model with layer groups, public weights and Blake2s, as the default registration has",
            )
        } else if model.security.is_stretched {
            Some("the result would have about 101 bits, fewer than this model is registered for")
        } else if descriptor.vocab() < 2 {
            Some("the model has only one token")
        } else if class.is_some() && descriptor.logit_fraction().is_none() {
            Some(
                "only the answers of an int16 decoder that can sample are padded, and this model has a key for each length: register a decoder with --weights int16, or give `chain key` --prompt-tokens",
            )
        } else if class.is_some() {
            (mode != DEFAULT_MODE).then_some("a padded proof needs the default mode")
        } else if descriptor.generates() && !input.output.is_empty() {
            Some(
                "it needs plain exact answers, without token lists or masks: use no tolerance, log-probabilities, top-k, top-p, penalty, bias or constraint, and a turn's own proof; an answer with choices needs --padded",
            )
        } else {
            None
        };
        if let Some(reason) = refusal {
            return Err(GateError::Unsupported(reason));
        }
        let blank = match class {
            Some(class) => class.blank().input(),
            None => PublicInput {
                ids: vec![0; input.ids.len()],
                sequences: input.sequences.clone(),
                output: vec![0; input.output.len()],
            },
        };
        Ok(Self {
            model,
            blank: LazyStatement::new::<Blake2s>(model, blank, mode)?,
            layout: model.layout(input.tokens()),
        })
    }

    /// Returns the number of layer groups.
    #[must_use]
    pub fn group_count(&self) -> usize {
        self.layout.groups().len()
    }

    /// Returns the class, if the statements are padded.
    pub(crate) fn class(&self) -> Option<Class> {
        announced_class(&self.blank.input)
    }

    /// Returns a header with these lengths whose values are all 0, for deriving keys.
    #[must_use]
    pub fn blank_header(&self) -> Header {
        let PublicInput {
            ids,
            sequences,
            output,
        } = self.blank.input.clone();
        Header {
            version: self.model.proof_version(),
            suite: Blake2s::ID,
            mode: self.blank.mode as u8,
            model_id: self.blank.model_id,
            ids,
            sequences,
            output,
            roots: vec![[0; 32]; self.group_count()],
            seed_nonce: 0,
            boundaries: vec![ZERO; boundary_count(self.model, &self.blank.input)],
        }
    }

    /// Records the step that verifies these parts, which begin at group `first`. A step that covers
    /// all groups ignores `seed`.
    ///
    /// A false proof is no error: it leaves [a gate unsatisfied](Recording::failed_gate).
    ///
    /// # Errors
    /// [`GateError`] if the header has other lengths or an invalid statement, the parts are not among the groups, their bytes
    /// are malformed, or the step has too many gates.
    pub fn record(
        &self,
        tape: Tape,
        header: &Header,
        seed: &Seed,
        first: usize,
        parts: &[Part<'_>],
    ) -> Result<Step, GateError> {
        let (tape, output, security_bits) = self.run(tape, header, seed, first, parts)?;
        Ok(Step {
            recording: tape.finish(output)?,
            security_bits,
        })
    }

    /// Like [`Self::record`], but returns the unfinished tape, its output, and the security in bits.
    pub(crate) fn run(
        &self,
        tape: Tape,
        header: &Header,
        seed: &Seed,
        first: usize,
        parts: &[Part<'_>],
    ) -> Result<(Tape, [Word; 8], f64), GateError> {
        self.check_lengths(header)?;
        // The wires would hold only the low bits of an id or an output that is too large.
        LazyStatement::new::<Blake2s>(self.model, header.input(), header.mode)?;
        let counts = parts.iter().map(Part::group_count);
        let groups = first..counts.clone().fold(first, usize::saturating_add);
        if counts.min().unwrap_or(0) == 0 || groups.end > self.group_count() {
            return Err(input_error("a step must cover some of the model's groups"));
        }
        let mut security_bits = f64::INFINITY;
        let (tape, output) = Tracer::run(tape, |tracer| {
            let shared = self.shared_wires(tracer, header, seed, &groups)?;
            let incoming = self.boundary(tracer, header, self.spans_before(first));
            let mut outgoing = incoming.clone();
            let mut next = first;
            for part in parts {
                let own = next..next + part.group_count();
                next = own.end;
                outgoing = match *part {
                    Part::Groups(_, bytes) => with_reader(bytes, |reader| {
                        own.into_iter().try_fold(outgoing, |before, index| {
                            let (after, bits) =
                                self.verify_group(&shared, index, before, reader)?;
                            security_bits = soundness::weaker(security_bits, bits);
                            Ok(after)
                        })
                    })?,
                    Part::Proof(_, key, bytes) => {
                        let after = self.boundary(tracer, header, self.spans_before(own.end));
                        let output = shared.step_digest(&own, &outgoing, &after);
                        let root = tracer.constant_digest(key.fixed_root());
                        tracer.verify_gates(key.shape(), root, output, bytes)?;
                        after
                    }
                };
            }
            Ok(match &shared.statement.padded {
                _ if groups.len() < self.group_count() => {
                    shared.step_digest(&groups, &incoming, &outgoing)
                }
                Some(padded) => padded.claim(&Statement::of(header).model_context()),
                None => shared.claim,
            })
        })?;
        Ok((tape, output, security_bits))
    }

    /// Computes the output of the step that covers these groups, for a header with the right lengths.
    pub(crate) fn output(&self, header: &Header, seed: &Seed, groups: &Range<usize>) -> Digest {
        let claim = Statement::of(header).claim();
        if groups.len() == self.group_count() {
            return claim;
        }
        let claim = match self.class() {
            Some(_) => {
                let words = [&header.ids[..], &output_words(&header.input())[2..]].concat();
                let bytes: Vec<u8> = words.into_iter().flat_map(u32::to_le_bytes).collect();
                Blake2s::hash(domain::PADDED, &bytes)
            }
            None => claim,
        };
        let [incoming, outgoing] = [groups.start, groups.end]
            .map(|group| self.boundary(Blake2s, header, self.spans_before(group)));
        let roots = &header.roots[groups.clone()];
        step_digest::<Blake2s>(seed, &claim, groups.start, roots, &incoming, &outgoing)
    }

    /// Checks the parts of a header that are constants of the gates.
    fn check_lengths(&self, header: &Header) -> Result<(), GateError> {
        let constants = |header: &Header| Header {
            ids: vec![0; header.ids.len()],
            output: vec![0; header.output.len()],
            roots: vec![[0; 32]; header.roots.len()],
            seed_nonce: 0,
            boundaries: vec![ZERO; header.boundaries.len()],
            ..header.clone()
        };
        let has_class = announced_class(&header.input()) == self.class();
        if has_class && constants(header) == constants(&self.blank_header()) {
            return Ok(());
        }
        Err(input_error("the proof has another model, mode or length"))
    }

    fn shared_wires<'s, 't>(
        &self,
        tracer: Tracer<'t>,
        header: &'s Header,
        seed: &Seed,
        groups: &Range<usize>,
    ) -> Result<SharedWires<'s, 't>, GateError> {
        let statement = StatementWires::new(tracer, &self.model.descriptor, &header.input());
        let own_roots = header.roots[groups.clone()].iter();
        let roots: Vec<_> = own_roots.map(|root| tracer.hint_digest(root)).collect();
        let seed = if groups.len() == self.group_count() {
            let output = statement.seed_words();
            Commitments::new(&statement.id_words, &output, &roots, header.seed_nonce)
                .seed::<Blake2s>(tracer, self.model, &self.blank)?
        } else {
            Seed(tracer.hint_digest(&seed.0))
        };
        Ok(SharedWires {
            header,
            claim: statement.digest(tracer, &Statement::of(header)),
            statement,
            seed,
            first_group: groups.start,
            roots,
        })
    }

    fn spans_before(&self, group: usize) -> usize {
        let earlier = &self.layout.groups()[..group];
        earlier.iter().map(|group| group.spans().len()).sum()
    }

    /// Makes hints of the boundary's values before a span. The model's two ends have none.
    fn boundary<M: Machine>(&self, machine: M, header: &Header, span: usize) -> Vec<M::Element> {
        let limbs = self
            .model
            .descriptor
            .boundary_columns(self.blank.input.tokens());
        let values = SegmentBoundaries::select(&header.boundaries, limbs, span).incoming;
        values.iter().map(|&value| machine.hint(value)).collect()
    }

    /// Records the verification of a group. Returns the boundary after it, and its security in bits.
    fn verify_group<'t>(
        &self,
        shared: &SharedWires<'_, 't>,
        index: usize,
        incoming: Vec<Traced<'t>>,
        reader: &mut Reader<'_>,
    ) -> Result<(Vec<Traced<'t>>, f64), GateError> {
        let tracer = Tracer::holding(&shared.claim);
        let group: &Group = &self.layout.groups()[index];
        let later_spans = self.spans_before(index) + 1..=self.spans_before(index + 1);
        let mut boundaries = vec![incoming];
        boundaries.extend(later_spans.map(|span| self.boundary(tracer, shared.header, span)));
        let mut spans = Vec::new();
        for span in group.spans() {
            let padded = shared.statement.padded.as_ref();
            spans.push(SpanWires {
                wires: &shared.statement,
                head: padded.filter(|_| self.is_head(span)).map(PaddedHead::new),
                token_use: self.token_use(span)?,
            });
        }
        let wires: Vec<&dyn StatementData<_>> = spans.iter().map(|span| span as _).collect();
        let root = shared.roots[index - shared.first_group];
        let security_bits = GroupInstance::<Tracer>::new(
            self.model,
            &self.blank,
            shared.seed,
            group,
            root,
            &boundaries,
        )?
        .with_wires(&wires)
        .verify(reader)?;
        Ok((boundaries.pop().unwrap_or_default(), security_bits))
    }

    fn is_head(&self, span: &Range<usize>) -> bool {
        span.end == self.model.segments(&self.blank.input).count()
    }

    pub(super) fn token_use(&self, span: &Range<usize>) -> Result<TokenUse, GateError> {
        let build = |input| {
            let mut statement = self.blank.clone();
            statement.input = input;
            Ok(statement.verified_circuit(self.model, span)?)
        };
        let descriptor = &self.model.descriptor;
        let prober = Prober {
            build: &|ids| {
                build(PublicInput {
                    ids,
                    ..self.blank.input.clone()
                })
            },
            length: self.blank.input.ids.len(),
            vocab: descriptor.vocab(),
            has_types: has_types(descriptor),
            sampled_prompts: &sampled_prompts(&self.blank.input),
        };
        let token_use = prober.token_use()?;
        if let Some((model, class)) = descriptor.int16().zip(self.class()) {
            let build = &build;
            let prober = LengthProber {
                model,
                class,
                build,
            };
            match self.is_head(span) {
                true => prober.check_head(&token_use)?,
                false => prober.check_unread()?,
            }
        }
        Ok(token_use)
    }
}

fn input_error(reason: &str) -> GateError {
    VerifyError::Input(reason.to_owned()).into()
}

/// The wires that all parts of a step read.
struct SharedWires<'a, 't> {
    header: &'a Header,
    statement: StatementWires<'t>,
    /// The claim, or the digest that inner steps have in its place.
    claim: TracedDigest<'t>,
    seed: Seed<TracedDigest<'t>>,
    first_group: usize,
    /// The root of values of each of the step's groups.
    roots: Vec<TracedDigest<'t>>,
}

impl<'t> SharedWires<'_, 't> {
    /// Returns the output of the step that covers these groups, between these boundaries.
    fn step_digest(
        &self,
        groups: &Range<usize>,
        incoming: &[Traced<'t>],
        outgoing: &[Traced<'t>],
    ) -> TracedDigest<'t> {
        let roots = &self.roots[groups.start - self.first_group..][..groups.len()];
        step_digest::<Tracer>(
            &self.seed,
            &self.claim,
            groups.start,
            roots,
            incoming,
            outgoing,
        )
    }
}

/// Returns the output of a step that covers the groups with these roots, from `first_group` on.
fn step_digest<M: Machine>(
    seed: &Seed<M::Digest>,
    claim: &M::Digest,
    first_group: usize,
    roots: &[M::Digest],
    incoming: &[M::Element],
    outgoing: &[M::Element],
) -> M::Digest {
    let mut transcript = Transcript::on(M::holding(claim), "obelysk step");
    transcript.absorb_digest("seed", &seed.0);
    transcript.absorb_digest("claim", claim);
    for (group, root) in (first_group..).zip(roots) {
        transcript.absorb_u64("group", group as u64);
        transcript.absorb_digest("root", root);
    }
    transcript.absorb_felts("boundary.in", incoming);
    transcript.absorb_felts("boundary.out", outgoing);
    transcript.digest()
}
