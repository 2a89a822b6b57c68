//! Encodes the arguments of the `segment_parts` calls of one divided segment.

use super::super::parts::{ClaimStream, Division, PAGE_FELTS, page_count};
use super::{CallError, put_list};
use crate::calldata::ClaimsShape;
use crate::felts::{Felts, NONCES, put_extension};
use crate::{Felt, Program, ReadError, SegmentTrace, Session};
use obelysk_protocol::field::QM31;
use std::ops::Range;

const SHAPE_ERROR: ReadError = ReadError::Shape {
    what: "lengths in a segment",
};

/// The calldata of a divided segment.
pub(super) struct PartsCalldata {
    /// The challenges and the hashes of the pages, which every call repeats.
    context: Vec<Felt>,
    parts: Vec<Vec<Felt>>,
}

impl PartsCalldata {
    pub fn new(
        session: &Session,
        division: &Division,
        segment: usize,
        h: usize,
    ) -> Result<Self, CallError> {
        let program = &session.programs[segment];
        let trace = &session.segments[segment];
        let shape = ClaimsShape::of(program, h);
        let mut reader = Felts::new(&trace.data);
        let claims = reader.extension(shape.layout().columns.end)?;
        let nonces = reader.numbers(NONCES, shape.nonces)?;
        let mut rest: Vec<Felt> = nonces.into_iter().map(Felt::from).collect();
        rest.extend(&trace.data[reader.position()..]);

        let sources = ClaimStream::new(program, h).sources.into_iter();
        let ordered: Option<Vec<QM31>> = sources.map(|at| claims.get(at).copied()).collect();
        let mut pages = Vec::new();
        put_extension(&ordered.ok_or(SHAPE_ERROR)?, &mut pages);
        pages.resize(page_count(program, h) * PAGE_FELTS, Felt::ZERO);

        let mut packed = Vec::new();
        put_extension(&challenges(program, trace), &mut packed);
        let hashes: Vec<Felt> = pages.chunks(PAGE_FELTS).map(Program::hash).collect();
        let mut context = Vec::new();
        put_list(&packed, &mut context);
        put_list(&hashes, &mut context);

        let mut parts = Vec::new();
        for (part, encoded) in division
            .parts(segment)
            .iter()
            .zip(division.encode(segment)?)
        {
            let mut felts = vec![encoded.next];
            put_list(&encoded.code, &mut felts);
            put_list(&part.data(&pages, &rest).ok_or(SHAPE_ERROR)?, &mut felts);
            parts.push(felts);
        }
        Ok(Self { context, parts })
    }

    /// Appends the arguments after zeta, for a call with these parts.
    pub fn put(&self, parts: Range<usize>, out: &mut Vec<Felt>) {
        out.extend(&self.context);
        out.push(Felt::from(parts.len()));
        out.extend(self.parts[parts].iter().flatten());
    }
}

/// Returns the challenges that all parts assume, and the values that follow from the rounds.
fn challenges(program: &Program, segment: &SegmentTrace) -> Vec<QM31> {
    let trace = &segment.reading;
    let weights = segment
        .rows
        .first()
        .filter(|_| !program.matrices.is_empty());
    let (alpha, beta) = trace.alpha_beta;
    let scalars = [
        alpha,
        beta,
        trace.leaf.numerator,
        trace.leaf.denominator,
        trace.product[0],
        trace.last[0],
        trace.final_slope(program),
    ];
    [
        &scalars[..],
        &trace.points.rho,
        &trace.points.kappa,
        &trace.r,
        weights.map_or(&[], |oracle| &oracle.beta),
    ]
    .concat()
}
