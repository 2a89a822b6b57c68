//! Proves segments that have their own openings, as in modes 0 and 1 of proof format 2.

use super::{Pipeline, SegmentChannels, fork_start, prove_claims};
use crate::job::{self, Backend, JobError, SegmentClaims};
use obelysk_protocol::transcript::{HashSuite, Seed};
use obelysk_protocol::verifier::aggregate::{ForkSeeds, LazyStatement, next_start};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::opening::OpeningProof;

impl<S: HashSuite, B: Backend> Pipeline<'_, S, B> {
    /// Proves and opens each of this device's segments individually (modes 0 and 1).
    pub fn open(
        &mut self,
        statement: &LazyStatement,
        seed: &Seed,
        mode: Mode,
        starts: Vec<SegmentChannels<Seed>>,
    ) -> Result<Vec<(SegmentClaims, OpeningProof)>, JobError> {
        let backend = self.backend;
        let model = self.model;
        let mut opened = Vec::new();
        for (index, (previous, next)) in starts.into_iter().enumerate() {
            let next_span = self.next_span(index + 1);
            let assigned = &mut self.segments[index];
            let span = assigned.span.clone();
            let segment = span.start;
            let Some(start) = fork_start(
                mode,
                seed,
                segment - self.prover.group.segments().start,
                &previous,
            ) else {
                break;
            };
            let phases = &mut self.phases;
            let prove_and_open = || -> Result<_, JobError> {
                let committed =
                    assigned.take_or_recompute(backend, model, &statement.input, phases)?;
                let seeds = ForkSeeds::new(*seed).with_start(start);
                let (claims, fork) = prove_claims(
                    backend,
                    model,
                    statement,
                    seeds,
                    segment,
                    &committed,
                    None,
                    &mut || (),
                    phases,
                )?;
                let run_open = || job::open_in_fork(backend, model, &committed, fork);
                Ok((claims, phases.time("open", run_open)?))
            };
            let (claims, (opening, closing)) =
                model.preparing(backend, &statement.input, &span, next_span, prove_and_open)?;
            let _ = next.send(next_start(mode, start, closing));
            (self.prover.progress)(span.len());
            opened.push((claims, opening));
        }
        Ok(opened)
    }
}
